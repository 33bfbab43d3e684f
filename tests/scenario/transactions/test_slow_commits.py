"""Tests that a slow machine delays a commit across shards, but does not undo it again and again (SAFETY 47, 58)."""

import pytest

from tests.scenario.harness import LEASE_MS, S, T
from tests.scenario.transaction_calls import (
    NEW,
    OLD,
    RESOLVED_MS,
    Runner,
    Steps,
    cluster,
    leftovers,
    live_nodes,
    values,
    write_both,
)
from zkv.client.transactions.contention.contender import cleanup_timeout_s
from zkv.client.transactions.contention.key_queues import LAPSE_MS
from zkv.client.transactions.step_sender import CLEANUP_S
from zkv.core import cluster_version, operations
from zkv.core.limits import ABANDONED_MS, GRACE_MS
from zkv.errors import TimedOut

TIMEOUT_MS = 100_000.0


class LateReplies(Runner):
    """Gets each reply after 700 ms, so that the two steps after a record's PREPARE outlast `ABANDONED_MS`."""

    def submit(self, call):
        replies = self.bench.hold(receiver="c", kind="REPLY")
        super().submit(call)
        self.bench.advance(700)
        self.bench.heal(replies)


def pausing_runner(bench, pause_ms):
    """Return a runner that gets its replies at once, but pauses before each COMMIT."""
    runner = Runner(bench)
    runner.before = lambda op: bench.advance(pause_ms) if op == operations.COMMIT else None
    return runner


def commits(runner, function):
    try:
        runner.transact(function, TIMEOUT_MS)
    except TimedOut:
        return False
    return True


def test_rule_47_commit_after_slow_replies_succeeds_in_its_first_attempt():
    bench = cluster()
    runner = LateReplies(bench)
    assert commits(runner, lambda tx: (tx.mget([S, T]), write_both(tx)))
    assert runner.sent.count(operations.COMMIT) == 1
    assert values(bench) == NEW


@pytest.mark.parametrize("pause_ms", [1500, 12_000])
def test_rule_47_commit_that_was_too_slow_gets_more_time_in_its_next_attempt(pause_ms):
    bench = cluster()
    runner = pausing_runner(bench, pause_ms)
    assert commits(runner, write_both)
    assert runner.sent.count(operations.COMMIT) == 2
    assert values(bench) == NEW


def test_slow_commit_asks_the_previous_release_for_no_more_time_than_it_accepts():
    runner = Runner(cluster())
    assert runner.shared.longest_grace_ms > GRACE_MS
    runner.core.state.cluster_version = cluster_version.PREVIOUS
    assert runner.shared.longest_grace_ms == GRACE_MS


def test_rule_47_slow_replies_keep_the_keys_of_a_dead_client_locked_only_for_a_bounded_time():
    class Died(BaseException):
        pass

    def die(op):
        if op == operations.COMMIT:
            bench.crash("c")
            raise Died

    bench = cluster()
    runner = Runner(bench)
    runner.core.state.delay.record(60_000.0, runner.clock_ms())
    runner.before = die
    runner._clean_up = lambda steps: None
    with pytest.raises(Died):
        runner.transact(write_both)
    bench.advance(ABANDONED_MS + GRACE_MS + RESOLVED_MS)
    assert values(bench) == OLD
    assert not leftovers(live_nodes(bench))


def test_rule_47_transaction_is_resolved_by_primaries_without_leases():
    bench = cluster()
    grants = bench.hold(kind="GRANT")
    bench.advance(2 * LEASE_MS)
    lost = bench.drop(kind="RESOLVE")
    Steps(bench).run(2)
    bench.advance(ABANDONED_MS + 200)  # the home aborts, and no later batch confirms its shard
    bench.heal(lost)
    for _ in range(8):
        expired = len(grants.held)
        bench.advance(LEASE_MS + 50)
        bench.release(grants, most=expired)
        assert not bench.serves("P", "s")
    assert not leftovers(live_nodes(bench))


def test_rule_58_turn_and_abort_allow_for_slow_replies():
    bench = cluster()
    runner = LateReplies(bench)
    runner.transact(lambda tx: tx.get(S))
    shared = runner.shared
    ticket = shared.queues.new_ticket()
    assert ticket.try_take((), [S])
    assert ticket.lapses_ms > shared.clock() + LAPSE_MS + 700
    assert cleanup_timeout_s(shared, shared.clock() + TIMEOUT_MS) > CLEANUP_S + 0.7
    assert cleanup_timeout_s(shared, shared.clock()) < CLEANUP_S, "the caller's own deadline is not extended"
