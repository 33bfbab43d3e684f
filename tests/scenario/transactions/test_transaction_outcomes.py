"""Tests that the home's record decides, and that nodes resolve what a client leaves (SAFETY 43, 46, 47)."""

import pytest

from tests.scenario.harness import LEASE_MS, LONG_MS, S, T
from tests.scenario.transaction_calls import (
    NEW,
    OLD,
    RESOLVED_MS,
    Steps,
    cluster,
    delay_outcomes,
    leftovers,
    live_nodes,
    primary,
    put,
    values,
)
from tests.scenario.transactions.support import LAYOUTS
from zkv.core.limits import ABANDONED_MS
from zkv.core.node.locks.blockers import MAX_WAIT_MS
from zkv.core.node.transactions.resolver import RETRY_MAX_MS, RETRY_MS


def outcome_after(steps):
    return NEW if steps >= 3 else OLD


# --- a client that stops ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loses_outcomes", [False, True], ids=["reported", "lost"])
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("stop", range(1, 6))
def test_nodes_resolve_a_transaction_whose_client_stops(stop, layout, loses_outcomes):
    bench = cluster(*LAYOUTS[layout])
    if loses_outcomes:
        bench.drop(kind="RESOLVE")
    Steps(bench).run(stop)
    bench.heal()
    bench.advance(RESOLVED_MS)
    assert values(bench) == outcome_after(stop)
    assert not leftovers(live_nodes(bench))


@pytest.mark.extended
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("stop", range(1, 5))
def test_idle_nodes_resolve_a_transaction_whose_client_stops(stop, layout):
    bench = cluster(*LAYOUTS[layout])
    bench.drop(kind="RESOLVE")
    Steps(bench).run(stop)
    bench.advance(LONG_MS)
    bench.beacon(rest_ms=60_000)
    bench.advance(2 * LEASE_MS)
    bench.heal()
    bench.advance(5 * RETRY_MAX_MS)
    assert not any(node.state.storage.store.locks.by_shard for node in live_nodes(bench))
    assert values(bench) == outcome_after(stop)


def test_nodes_release_the_locks_of_a_client_that_stops_before_it_prepares():
    bench = cluster()
    steps = Steps(bench)
    steps.lock("s", put(S))
    steps.lock("t", put(T))
    bench.advance(RESOLVED_MS)
    assert values(bench) == OLD
    assert not leftovers(live_nodes(bench))


def test_renewed_record_keeps_its_older_intents():
    bench = cluster()
    steps = Steps(bench)
    steps.lock("s", put(S))
    steps.lock("t", put(T))
    for _ in range(4):
        bench.advance(ABANDONED_MS - 100)
        assert steps.lock("s", put(S)).status == "OK"
    assert bench.put("Q", T, "other", timeout_ms=10).status != "OK"
    steps.run()
    assert values(bench) == NEW


def test_lost_and_late_resolve_messages_do_not_change_the_outcome():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    bench.advance(10_000)
    assert values(bench) == ["new", "UNANSWERED"]
    bench.heal()
    bench.advance(4 * RETRY_MAX_MS)
    assert values(bench) == NEW
    bench.put("Q", T, "later")
    for frame in bench.lost:
        bench.replay(frame)
    assert values(bench) == ["new", "later"]
    assert not leftovers(live_nodes(bench))


# --- a change of replicas between two steps ---------------------------------------------------------------------------


def take_over(bench):
    bench.crash("P")
    bench.crash("Q")
    bench.change(s="B", t="C", dead="PQ")
    bench.advance(50)


def move_by_backfill(bench, s="L", t="K"):
    for pid in sorted({s, t}):
        bench.start(pid)
    bench.change(s=f"PB+{s}", t=f"QC+{t}")
    bench.advance(200)
    assert bench.filled == {"s": {s}, "t": {t}}
    bench.change(s=f"{s}B", t=f"{t}C")
    bench.advance(50)


def move_to_one_node(bench):
    """The home then finishes the participant without a message."""
    move_by_backfill(bench, s="L", t="L")


@pytest.mark.parametrize("change", [take_over, move_by_backfill])
@pytest.mark.parametrize("stop", range(1, 5))
def test_rule_43_locks_follow_the_shard_between_any_two_steps(stop, change):
    bench = cluster()
    delay_outcomes(bench)
    steps = Steps(bench).run(stop)
    change(bench)
    for shard, key, is_locked in (("s", S, stop < 3), ("t", T, 2 <= stop < 4)):
        ask = bench.touch(primary(bench, shard), key, 0, timeout_ms=60)
        bench.advance(20)
        assert ask.status == ("BUSY" if is_locked else "OK")
    steps.run(start=stop)
    assert values(bench) == NEW


@pytest.mark.parametrize("change", [take_over, move_by_backfill, move_to_one_node])
@pytest.mark.parametrize("stop", range(1, 6))
def test_new_primaries_resolve_a_transaction_whose_client_stops(stop, change):
    bench = cluster(tombstone_ms=1000)
    Steps(bench).run(stop)
    change(bench)
    bench.advance(2 * RESOLVED_MS)
    assert values(bench) == outcome_after(stop)
    assert not leftovers(live_nodes(bench))


def test_rule_43_node_that_returns_to_a_shard_has_none_of_its_former_locks():
    bench = cluster(s="PBD")
    steps = Steps(bench).run(2)
    bench.change(s="PB")
    bench.advance(50)
    steps.run(start=2)
    bench.advance(300)
    bench.change(s="PB+D")
    bench.advance(200)
    bench.change(s="DPB")
    bench.advance(50)
    assert not leftovers([bench.node("D")])
    assert values(bench) == NEW


# --- rule 46: the home's record decides -------------------------------------------------------------------------------


@pytest.mark.parametrize("step", ["lock", "prepare"])
def test_rule_46_deleted_record_does_not_return(step):
    bench = cluster()
    steps = Steps(bench)
    steps.lock("s", put(S))
    bench.advance(RESOLVED_MS)
    assert getattr(steps, step)("s", put(S)).status == "CONFLICT"


def test_rule_46_commit_after_an_abort_fails():
    bench = cluster()
    steps = Steps(bench).run(2)
    bench.advance(RESOLVED_MS)
    assert steps.commit().status == "CONFLICT"
    assert values(bench) == OLD


def test_rule_46_commit_requires_the_last_version_of_a_prepared_record():
    bench = cluster()
    steps = Steps(bench)
    locked = steps.lock("s", put(S))
    assert steps.commit().status == "CONFLICT", "the record is not prepared"
    steps.run(2)
    steps.version = locked.version
    assert steps.commit().status == "CONFLICT", "the version is not the last"


def test_rule_46_committed_record_is_not_aborted_or_replaced():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    steps = Steps(bench).run(2)
    steps.version = steps.commit().version + 1
    steps.abort("s")
    steps.lock("s", put(S))
    bench.heal()
    bench.advance(2 * RESOLVED_MS)
    assert values(bench) == NEW


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("shards", ["s", "t", "st", "ts"])
@pytest.mark.parametrize("stop", [2, 3, 4])
def test_rule_46_abort_at_any_moment_leaves_all_writes_or_none(stop, shards, layout):
    bench = cluster(*LAYOUTS[layout])
    outcomes = delay_outcomes(bench)
    steps = Steps(bench).run(stop)
    for shard in shards:
        assert steps.abort(shard).status == "OK"
    if stop == 2 and steps.commit().status == "OK":
        steps.run(start=3)
    bench.heal(outcomes)
    bench.advance(RESOLVED_MS)
    assert values(bench) == (OLD if stop == 2 and "s" in shards else NEW)
    assert not leftovers(live_nodes(bench))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(("shards", "delay_ms"), [("st", 5), ("ts", 2 * RETRY_MS)])
def test_aborted_participant_releases_its_locks_long_before_the_intent_is_old(shards, delay_ms, layout):
    bench = cluster(*LAYOUTS[layout])
    steps = Steps(bench).run(2)
    for shard in shards:
        steps.abort(shard)
    bench.advance(delay_ms)
    assert not any(node.state.storage.store.locks.by_shard for node in live_nodes(bench))


def test_participant_that_only_locks_is_released_without_its_home():
    bench = cluster()
    steps = Steps(bench)
    steps.lock("s", put(S))
    steps.lock("t", put(T))
    bench.drop(kind="RESOLVE")
    steps.abort("t")
    assert bench.put("Q", T, "other").status == "OK"


def test_rule_46_finish_does_not_apply_a_record_that_is_not_committed():
    bench = cluster()
    Steps(bench).run(2).finish("s")
    bench.advance(RESOLVED_MS)
    assert values(bench) == OLD


def test_rule_46_committed_record_stays_until_its_participant_has_finished():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    bench.advance(3 * RESOLVED_MS)
    bench.heal()
    bench.advance(RESOLVED_MS)
    assert values(bench) == NEW


def test_rule_46_participant_keeps_its_intent_while_the_home_is_silent():
    bench = cluster()
    steps = Steps(bench).run(2)
    bench.drop(kind="RESOLVE")
    steps.commit()
    bench.advance(20_000)
    ask = bench.get("Q", T)
    bench.advance(MAX_WAIT_MS + 1)
    assert ask.status == "BUSY"


def test_rule_46_query_about_an_open_record_gets_no_outcome():
    bench = cluster()
    steps = Steps(bench)
    steps.lock("s", put(S))
    steps.prepare("t", put(T))
    bench.advance(ABANDONED_MS - 100)
    steps.prepare("s", put(S))
    bench.advance(300)
    assert "Q -> P RESOLVE" in bench.trace
    assert bench.held_by("Q", T)[1] == "old"
    steps.run(start=2)
    assert values(bench) == NEW


# --- rule 47: nodes report only committed outcomes --------------------------------------------------------------------


def fail_over(bench, **shards):
    """Crash the primary of one shard with the batches that it could not send, and let the nodes resolve."""
    (shard,) = shards
    bench.crash(dead := primary(bench, shard))
    bench.change(dead=dead, **shards)
    bench.heal()
    bench.advance(2 * RESOLVED_MS)


def test_rule_47_home_does_not_report_a_commit_that_its_backup_lacks():
    bench = cluster()
    steps = Steps(bench).run(2)
    bench.drop("P", "B", "BATCH")
    assert steps.commit().status == "UNANSWERED"
    bench.advance(RESOLVED_MS)
    fail_over(bench, s="B")
    assert values(bench) == OLD


def test_rule_47_home_does_not_report_an_abort_that_its_backup_lacks():
    bench = cluster()
    Steps(bench).run(2)
    batches = bench.hold("P", "B", "BATCH")
    bench.advance(RESOLVED_MS)
    assert leftovers([bench.node("Q")]), "B could take over and execute a COMMIT"
    bench.heal(batches)
    bench.advance(RESOLVED_MS)
    assert not leftovers(live_nodes(bench))


def test_rule_47_participant_does_not_report_a_finish_that_its_backup_lacks():
    bench = cluster()
    steps = Steps(bench).run(2)
    bench.drop("Q", "C", "BATCH")
    steps.commit()
    bench.advance(RESOLVED_MS)
    fail_over(bench, t="C")
    assert values(bench) == NEW


def test_rule_47_deposed_home_does_not_report_a_record_as_missing():
    bench = cluster(s="PB", t="QC")
    bench.drop("P", "B")
    bench.drop("B", "P")
    bench.decide(s="B")
    bench.tell("B")
    bench.advance(1000)
    steps = Steps(bench).run(2)
    bench.drop("B", "Q")
    bench.drop("B", "C")  # or C would relay the outcome, and with it the new map
    steps.commit()
    bench.advance(RESOLVED_MS)
    assert "Q -> P RESOLVE" in bench.trace, "Q still takes P for the home's primary"
    bench.heal()
    bench.tell("P", "Q", "C")
    bench.advance(RESOLVED_MS)
    assert values(bench) == NEW
