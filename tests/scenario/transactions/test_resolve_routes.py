"""Transactions end although their nodes cannot reach each other, and are not aborted while they wait (SAFETY 47)."""

from contextlib import suppress

import pytest

from tests.scenario.harness import S, T
from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.transaction_calls import (
    NEW,
    OLD,
    RESOLVED_MS,
    Steps,
    cluster,
    leftovers,
    live_nodes,
    put,
    read,
    values,
    write_both,
)
from tests.scenario.transactions.support import ManagedRunner, Stopped, at_call, has_locks
from zkv.core.limits import ABANDONED_MS
from zkv.core.node.memory.budgets import Budgets, Refusal
from zkv.core.node.memory.memory_limit import WAITS_FOR_ROOM
from zkv.core.node.transactions.resolver import RETRY_MS
from zkv.core.protocol import wire


def partitioned_pair():
    """Return a cluster with a real manager, in which the primaries of S and T cannot reach each other."""
    managed = ManagedCluster(nodes=2, replicas=1, shards=2, scatter_width=1)
    managed.form()
    runner = ManagedRunner(managed)
    first, second = (process.pid for process in managed.nodes.values())
    managed.network.partition((first, second), hold=False)
    managed.network.partition((second, first), hold=False)
    return managed, runner


def test_rule_47_manager_relays_a_commit():
    managed, runner = partitioned_pair()
    runner.transact(write_both)
    assert list(managed.get(runner.process, [S, T], timeout_ms=4 * RETRY_MS).values()) == NEW
    managed.advance(RESOLVED_MS)
    assert not has_locks(managed)


def test_manager_relays_the_abort_of_a_transaction_whose_client_has_stopped():
    managed, runner = partitioned_pair()

    def stop():
        raise Stopped

    runner.after = at_call(runner, 2, stop)
    with suppress(Stopped):
        runner.transact(write_both)
    assert has_locks(managed)
    managed.advance(RESOLVED_MS)
    assert not has_locks(managed)
    assert list(managed.get(runner.process, [S, T]).values()) == OLD


@pytest.mark.parametrize(("steps", "outcome"), [(2, OLD), (3, NEW)])
def test_another_member_relays_the_outcome_without_a_manager(steps, outcome):
    bench = cluster()
    bench.drop("P", "Q")
    bench.drop("Q", "P")
    Steps(bench).run(steps)
    bench.advance(RESOLVED_MS)
    assert values(bench) == outcome
    assert not leftovers(live_nodes(bench))


@pytest.mark.parametrize("waiting", ["participant", "home"])
def test_rule_47_transaction_is_not_aborted_while_a_step_waits_for_room(monkeypatch, waiting):
    bench = cluster(memory_limit_bytes=10**6)
    steps = Steps(bench)
    steps.lock("s", put(S))
    script = steps.script()
    if waiting == "participant":
        script.pop(0)()
    with monkeypatch.context() as full:
        full.setattr(Budgets, "admit", lambda self, *_: Refusal(wire.BUSY, self.memory))
        for _ in range(6):
            ask = script[0]()
            assert (ask.status, ask.value) == ("BUSY", WAITS_FOR_ROOM)
            bench.advance(ABANDONED_MS / 2)
    assert {step().status for step in script} == {"OK"}
    assert values(bench) == NEW


def test_transaction_is_aborted_once_its_waiting_step_is_no_longer_repeated(monkeypatch):
    bench = cluster(memory_limit_bytes=10**6)
    steps = Steps(bench).run(1)
    monkeypatch.setattr(Budgets, "admit", lambda self, *_: Refusal(wire.BUSY, self.memory))
    assert steps.prepare("t", put(T)).status == "BUSY"
    bench.advance(RESOLVED_MS)
    assert values(bench) == OLD


@pytest.mark.parametrize(("holder", "status"), [("t", "NO_ROOM"), ("u", "CONFLICT")])
def test_rule_47_step_does_not_wait_for_the_eviction_of_locked_entries(holder, status):
    bench = cluster("P", "P", memory_limit_bytes=10_000, eviction="lru")
    bench.delete("P", T)
    assert bench.put("P", S, "x" * 7000).status == "OK"
    assert Steps(bench, holder).prepare("s", reads=[read(bench, S)]).status == "OK"
    assert Steps(bench).prepare("t", put(T, "x" * 4000)).status == status
