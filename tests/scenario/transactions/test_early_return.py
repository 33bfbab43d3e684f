"""Tests that a commit returns at its decision, and that the home finishes the participants (SAFETY 45 to 48)."""

import pytest

from tests.scenario.harness import S, T
from tests.scenario.parts import SHARDS
from tests.scenario.transaction_calls import (
    OLD,
    RESOLVED_MS,
    Runner,
    Steps,
    cluster,
    extend_both,
    leftovers,
    live_nodes,
    put,
    values,
    write_both,
)
from tests.scenario.transactions.support import LAYOUTS, at_call
from zkv.client.arguments import checked_version
from zkv.client.plans import One
from zkv.client.transactions.atomic import execute_atomically
from zkv.client.transactions.commit import without_false_versions
from zkv.client.waits.watch_requests import events_of
from zkv.core.limits import ABANDONED_MS
from zkv.core.node.locks.blockers import MAX_WAIT_MS
from zkv.core.node.storage import locks
from zkv.core.node.transactions.resolver import KEPT_RECORDS, RETRY_MS, SWEEP_MS
from zkv.core.operations import COMMIT, FINISH, GET, PREPARE, PUT
from zkv.core.protocol import wire
from zkv.core.protocol.steps import TransactionStep
from zkv.errors import TimedOut, UsageError


def open_transactions(bench, pid):
    return sum(map(len, bench.node(pid).state.storage.store.locks.by_shard.values()))


def batch(runner, *ops):
    """Execute (operation, key) pairs atomically, and return their versions."""
    plans = [One(op, key, None, value="new" if op == PUT else None) for op, key in ops]
    return [reply.version for reply in runner._run(execute_atomically(runner, plans, 5000.0)).replies]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_transaction_takes_three_steps_and_the_home_finishes_it_at_once(layout):
    bench = cluster(*LAYOUTS[layout])
    runner = Runner(bench)
    runner.transact(extend_both)
    assert runner.sent == [GET, PREPARE, PREPARE, COMMIT]
    assert [bench.held_by(pid, T)[1] for pid in LAYOUTS[layout][1]] == ["old+"] * len(LAYOUTS[layout][1])
    bench.advance(SWEEP_MS + 300)
    assert not leftovers(live_nodes(bench))


def test_records_of_finished_transactions_are_deleted_in_one_batch():
    bench = cluster()
    for name in "tuv":
        Steps(bench, name).run(3)
    assert (open_transactions(bench, "P"), open_transactions(bench, "Q")) == (3, 0)
    assert bench.node("P").resolver.report()["open_transactions"] == 0
    batches = bench.trace.count("P -> B BATCH")
    bench.advance(SWEEP_MS + 1)
    assert (open_transactions(bench, "B"), bench.trace.count("P -> B BATCH")) == (0, batches + 1)


def test_busy_home_keeps_few_records_and_deletes_them_together():
    bench = cluster()
    for number in range(3 * KEPT_RECORDS):
        Steps(bench, f"t{number}").run(3)
        assert open_transactions(bench, "P") == (number + 1) % (KEPT_RECORDS + 1)


def test_lost_message_to_the_participant_is_repeated_soon():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    bench.heal()
    bench.advance(3 * RETRY_MS)
    assert bench.held_by("C", T)[1] == "new"


@pytest.mark.parametrize(("dead", "change"), [("P", {"s": "B"}), ("Q", {"t": "C"})], ids=["home", "participant"])
def test_failover_after_the_decision_holds_the_locks_only_briefly(dead, change):
    bench = cluster()
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    bench.crash(dead)
    bench.heal()
    bench.change(dead=dead, **change)
    bench.advance(3 * RETRY_MS)
    assert bench.held_by("C", T)[1] == "new"


def test_rule_45_read_after_the_return_waits_for_the_participant():
    bench = cluster()
    messages = bench.hold(kind="RESOLVE")
    Runner(bench).transact(write_both)
    read = bench.get("Q", T)
    assert read.status == "UNANSWERED"
    bench.heal(messages)
    assert read.value == "new"


def test_watch_that_starts_after_the_return_does_not_report_the_transaction():
    bench = cluster()
    messages = bench.hold(kind="RESOLVE")
    Runner(bench).transact(write_both)
    watch = bench.watch("Q", {"t": wire.NOW})
    bench.heal(messages)
    bench.advance(1)
    assert watch.version >= bench.held_by("Q", T)[0]
    assert bench.held_by("Q", T)[1] == "new"


def test_watch_starts_although_the_home_of_a_prepared_write_is_silent():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    watch = bench.watch("Q", {"t": wire.NOW})
    bench.advance(MAX_WAIT_MS + 1)
    assert watch.status == "OK"


def catch_up(bench, token):
    """Ask for the events of shard t as a mirror does for `wait_for`. This ack level is WATCH_NO_WAIT."""
    return bench.watch("Q", {"t": token}, ack="primary")


@pytest.mark.parametrize("is_applied", [False, True], ids=["prepared", "applied"])
def test_rule_45_mirror_that_catches_up_after_the_return_gets_the_writes(is_applied):
    bench = cluster()
    token = bench.watch("Q", {"t": wire.NOW}).version
    assert catch_up(bench, token).status == "OK"
    messages = bench.hold(kind="RESOLVE")
    Runner(bench).transact(write_both)
    batches = bench.hold("Q", "C", "BATCH")
    if is_applied:
        bench.heal(messages)
    events = catch_up(bench, token)
    if not is_applied:
        bench.heal(messages)
    assert events.status == "UNANSWERED"
    bench.heal(batches)
    assert [event[2:] for event in events_of(events.value)] == [(T, "new")]


def test_mirror_is_not_told_that_it_has_caught_up_while_the_home_is_silent():
    bench = cluster()
    token = bench.watch("Q", {"t": wire.NOW}).version
    bench.drop(kind="RESOLVE")
    Steps(bench).run(3)
    events = catch_up(bench, token)
    bench.advance(MAX_WAIT_MS + 1)
    assert events.status == "BUSY"


# --- the client's next transaction ------------------------------------------------------------------------------------


def test_transaction_does_not_conflict_with_the_previous_one_of_its_client():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    runner, runs = Runner(bench), []

    def overwrite(tx):
        runs.append(tx.get(S))
        tx.put(S, len(runs))
        tx.put(T, len(runs))

    for _ in range(3):
        runner.transact(overwrite)
    assert runs == ["old", 1, 2]
    assert runner.sent == [GET, PREPARE, PREPARE, COMMIT] * 3
    bench.heal()
    bench.advance(RESOLVED_MS)
    assert values(bench) == [3, 3]
    assert not leftovers(live_nodes(bench))


def test_rule_48_prepare_does_not_name_a_transaction_whose_commit_failed():
    bench = cluster()
    bench.drop(kind="RESOLVE")
    runner = Runner(bench)
    runner.before = at_call(runner, 3, lambda: bench.advance(RESOLVED_MS))  # the home aborts it
    with pytest.raises(TimedOut):
        runner.transact(write_both, timeout_ms=RESOLVED_MS)
    runner.before = lambda op: op == COMMIT and bench.advance(RESOLVED_MS)
    with pytest.raises(TimedOut):
        runner.transact(write_both, timeout_ms=RESOLVED_MS)
    bench.heal()
    bench.advance(2 * RESOLVED_MS)
    assert values(bench) == OLD


@pytest.mark.parametrize(("shard", "named"), [("s", b"t"), ("t", b"u")], ids=["a record", "itself"])
def test_prepare_that_names_no_earlier_intent_finishes_nothing(shard, named):
    bench = cluster()
    Steps(bench).run(1)
    other = Steps(bench, "u")
    other.lock("t", put(T))
    step = TransactionStep((), (), (), SHARDS["s"], [SHARDS["t"]] * (shard == "s"), 0, named)
    assert other.send(PREPARE, shard, step).status == "OK"
    assert not any(node.resolver.decisions.unreported or node.state.stats.commits for node in live_nodes(bench))
    bench.advance(RESOLVED_MS)
    assert values(bench) == OLD


# --- the versions of atomic batches -----------------------------------------------------------------------------------


def test_atomic_batch_gets_the_versions_of_a_participant_that_the_home_has_finished():
    bench = cluster()
    runner = Runner(bench)
    versions = batch(runner, (PUT, S), (PUT, T), (PUT, T))
    assert runner.sent == [PREPARE, PREPARE, COMMIT, FINISH]
    assert versions == [bench.held_by("P", S)[0], bench.held_by("Q", T)[0] - 1, bench.held_by("Q", T)[0]]


def test_atomic_batch_gets_its_versions_from_the_participants_new_primary():
    bench = cluster()
    runner = Runner(bench)
    runner.after = lambda op: op == COMMIT and (bench.crash("Q"), bench.change(t="C", dead="Q"))
    assert batch(runner, (PUT, S), (PUT, T))[1] == bench.held_by("C", T)[0]


def test_atomic_batch_does_not_wait_for_a_participant_in_which_it_only_reads():
    runner = Runner(cluster())
    assert all(batch(runner, (PUT, S), (GET, T)))
    assert FINISH not in runner.sent


def test_rule_42_finish_reports_a_version_only_when_it_is_committed():
    bench = cluster()
    steps = Steps(bench).run(2)
    batches = bench.hold("Q", "C", "BATCH")
    steps.commit()
    finish = steps.finish("t")
    assert finish.status == "UNANSWERED"
    bench.heal(batches)
    assert finish.value == bench.held_by("C", T)[0]


def test_client_that_is_paused_after_its_commit_gets_its_versions():
    bench = cluster()
    runner = Runner(bench)
    runner.after = lambda op: op == COMMIT and bench.advance(3 * ABANDONED_MS)
    assert batch(runner, (PUT, S), (PUT, T))[1] == bench.held_by("Q", T)[0]


@pytest.mark.parametrize("cause", ["forgotten", "silent"])
def test_rule_42_write_whose_version_is_not_told_reports_one_between_the_old_and_the_new(cause, monkeypatch):
    monkeypatch.setattr(locks, "LASTING_FINISHED", 0)
    bench = cluster()
    runner, old = Runner(bench), bench.held_by("Q", T)[0]
    runner.after = lambda op: (
        op == COMMIT and (bench.crash("Q") if cause == "silent" else bench.advance(3 * ABANDONED_MS))
    )
    reported = batch(runner, (PUT, S), (PUT, T))[1]
    assert old < reported < bench.held_by("C", T)[0]


def test_application_gets_no_false_version_from_a_silent_participant():
    bench = cluster()
    runner = Runner(bench)
    runner.after = lambda op: op == COMMIT and bench.crash("Q")
    plans = [One(PUT, key, None, value="new") for key in (S, T)]
    replies = without_false_versions(runner._run(execute_atomically(runner, plans, 5000.0)).replies)
    assert [reply.version for reply in replies] == [bench.held_by("P", S)[0], -1]
    with pytest.raises(UsageError, match="read the key again"):
        checked_version(-1)


def test_busy_node_keeps_the_versions_of_finished_intents_for_a_bounded_time(monkeypatch):
    monkeypatch.setattr(locks, "LASTING_FINISHED", 0)
    bench = cluster()
    steps = Steps(bench).run(3)
    bench.advance(ABANDONED_MS - 10)
    assert steps.finish("t").value == bench.held_by("Q", T)[0]
    bench.advance(2 * ABANDONED_MS)
    assert steps.finish("t").value is None


def test_finished_intents_are_bounded_and_leave_with_their_shard(monkeypatch):
    monkeypatch.setattr(locks, "MAX_FINISHED", 2)
    finished = locks.FinishedIntents()
    for number in range(1, 6):
        finished.add(number % 2, b"%d" % number, number)
    finished.clear(0)
    assert [finished.first_version(number % 2, b"%d" % number) for number in range(1, 6)] == [None, None, 3, None, 5]


def test_home_finishes_at_once_after_a_restart_of_the_manager():
    bench = cluster()
    runner = Runner(bench)
    bench.manager_boot += 1
    for pid in "PBQC":
        bench.welcome(pid)
    runner.transact(extend_both)
    assert (runner.sent[-1], bench.held_by("Q", T)[1]) == (COMMIT, "old+")
