"""The errors of a commit reach the caller only if a serial order has them, and none is lost (SAFETY 43)."""

from contextlib import suppress

import pytest

from tests.scenario.harness import S2, T2, S, T
from tests.scenario.transaction_calls import OLD, Runner, Steps, cluster, extend_both, values
from tests.scenario.transactions.support import Layout
from zkv.client.plans import One
from zkv.client.transactions.atomic import Expectation, execute_atomically
from zkv.core.keys import split_internal
from zkv.core.limits import ABANDONED_MS
from zkv.core.node.collections.collection import Collection
from zkv.core.node.execution import room
from zkv.core.node.execution.staging import Failed
from zkv.core.node.storage.wal_buffer import DiskStatus
from zkv.core.operations import ABORT, ATOMIC, COMMIT, GET, INCR, LOCK, PREPARE
from zkv.core.protocol import wire
from zkv.errors import ConditionFailed, OutOfMemory, ShardUnavailable, TimedOut, UsageError, WrongType

either_home = pytest.mark.parametrize(
    ("flag", "data"), [(("s", S2), ("t", T2)), (("t", T2), ("s", S2))], ids=["participant rejects", "home rejects"]
)


def outcome_of(runner, function):
    try:
        return runner.transact(function)
    except WrongType:
        return "wrong type"


@either_home
def test_rule_43_rejection_of_a_stale_run_is_not_raised(flag, data):
    layout = Layout(flag, data)
    layout.runner.after = lambda op: op == GET and layout.runs == 1 and layout.migrate()
    assert outcome_of(layout.runner, layout.add) == "skipped"
    layout.check_nothing_is_left()


@either_home
def test_rejection_of_a_valid_run_is_raised_without_running_it_again(flag, data):
    layout = Layout(flag, data)
    layout.put_value()
    assert (outcome_of(layout.runner, layout.add), layout.runs) == ("wrong type", 1)
    assert COMMIT not in layout.runner.sent
    layout.check_nothing_is_left()


def test_rule_43_rejection_is_not_raised_if_a_missing_key_existed_only_at_that_moment():
    layout = Layout(("t", T2), ("s", S2))
    changes = {GET: layout.migrate, PREPARE: layout.migrate_back}
    layout.runner.after = lambda op: changes.pop(op, lambda: None)()
    assert outcome_of(layout.runner, layout.add) == "added"


@pytest.mark.extended
@either_home
@pytest.mark.parametrize("call", range(2, 8))
def test_rule_43_rejection_is_not_raised_after_the_locks_were_lost(flag, data, call):
    """The client stalls before one of its calls, while the flag is set. No moment justifies a later rejection."""
    layout = Layout(flag, data)
    layout.put_value()

    def stall(op):
        if len(layout.runner.sent) == call and op != ABORT:
            layout.bench.advance(2 * ABANDONED_MS)
            stalls.append(layout.migrate())

    layout.runner.before, stalls = stall, []
    assert outcome_of(layout.runner, layout.add) == ("skipped" if stalls else "wrong type")


@either_home
def test_rejection_is_raised_although_another_client_keeps_changing_a_read_key(flag, data):
    layout = Layout(flag, data)
    layout.put_value()
    busy, at = (S, "P") if flag[0] == "s" else (T, "Q")
    layout.runner.after = lambda op: op in (GET, ABORT) and layout.bench.put(at, busy, "other", timeout_ms=10)
    assert outcome_of(layout.runner, lambda tx: (tx.get(busy), tx.deque(layout.data).append(1))) == "wrong type"
    assert LOCK in layout.runner.sent


@pytest.mark.parametrize(("expected", "incremented"), [(S2, T), (T2, S)], ids=["participant rejects", "home rejects"])
@pytest.mark.parametrize(("version", "error"), [(0, WrongType), (1, ConditionFailed)])
def test_atomic_pipeline_reports_an_unmet_expectation_before_a_rejection(expected, incremented, version, error):
    runner = Runner(cluster())
    plans = [Expectation(expected, version), One(INCR, incremented, lambda *_: None, value=1)]
    with pytest.raises(error):
        runner._run(execute_atomically(runner, plans, 5000.0))


def test_rejection_needs_no_further_step_if_its_shard_has_all_reads():
    runner = Runner(cluster())
    assert outcome_of(runner, lambda tx: (tx.get(S2), tx.deque(S).append(1))) == "wrong type"
    assert outcome_of(runner, lambda tx: (tx.get(S2), tx.deque(S).append(1), tx.put(T, "new"))) == "wrong type"
    assert runner.sent == [GET, ATOMIC, GET, PREPARE]


def test_rule_43_lack_of_room_for_a_stale_run_is_not_raised():
    bench = cluster()
    runner = Runner(bench)

    def repair(tx):
        if tx.get(S) != tx.get(T):
            bench.node("P").state.wal.disk = DiskStatus(is_full=True, refuses_writes=True)
            tx.put(S2, "repaired")

    runner.after = lambda _: len(runner.sent) == 1 and Steps(bench).run()
    assert runner.transact(repair) is None


def test_lack_of_room_is_raised_although_a_read_key_changes_after_each_failed_commit(monkeypatch):
    bench, admit_intent = cluster(), room.admit_intent
    runner, refusals = Runner(bench), []

    def admit_only_reads(memory, key, intent, *others):
        if intent.written_keys:
            refusals.append(key)
            raise Failed(wire.NO_ROOM, [0, [1, 1]])
        return admit_intent(memory, key, intent, *others)

    def change(op):
        if refusals and op != ABORT:
            refusals.clear()
            bench.put("Q", T, "other", timeout_ms=10)

    monkeypatch.setattr(room, "admit_intent", admit_only_reads)
    runner.before = change
    with pytest.raises(OutOfMemory):
        runner.transact(extend_both)


def test_lack_of_room_is_raised_although_each_attempt_meets_the_intents_of_the_one_before(monkeypatch):
    admit_intent, lingering = room.admit_intent, set()

    def admit_one_transaction(memory, key, intent, *others):
        transaction = split_internal(key)[1]
        if lingering - {transaction}:
            lingering.clear()
            raise Failed(wire.CONFLICT)
        lingering.add(transaction)
        if intent.written_keys:
            raise Failed(wire.NO_ROOM, [0, [1, 1]])
        return admit_intent(memory, key, intent, *others)

    def read_missing_keys_and_write(tx):
        assert (tx.get(S2), tx.get(T2)) == (None, None)
        tx.put(S, "new")

    monkeypatch.setattr(room, "admit_intent", admit_one_transaction)
    with pytest.raises(OutOfMemory):
        Runner(cluster()).transact(read_missing_keys_and_write)


@pytest.mark.parametrize("error", [TimedOut, ShardUnavailable])
def test_rule_43_error_of_an_outage_is_not_raised_for_a_state_that_never_existed(error):
    bench = cluster()
    runner = Runner(bench)
    runner.after = lambda _: len(runner.sent) == 1 and Steps(bench).run()

    def check(tx):
        if tx.get(S) != tx.get(T):
            raise error("the function's own")

    runner.transact(check)
    with pytest.raises(error, match="own"):
        runner.transact(lambda tx: (tx.put(S, "other"), check(tx)))


# --- calls that the commit evaluates at another time ------------------------------------------------------------------


@pytest.fixture
def clock(monkeypatch):
    """The cluster time as the calls on collections see it, in a list that the test changes."""
    now_ms = [1000]
    monkeypatch.setattr(Collection, "now_ms", property(lambda _: now_ms[0]))
    return now_ms


def entries_of(runner):
    return runner.transact(lambda tx: [tuple(entry) for entry in tx.stream(S2).read()])


@pytest.mark.parametrize("sequence", ["0", "*"])
def test_rule_43_commit_fails_if_it_cannot_add_an_entry_with_the_id_that_was_returned(clock, sequence):
    runner, is_committed = Runner(cluster()), False

    def publish(tx):
        tx.stream(S2).add("order")
        assert tx.stream(S2).add("invoice", id=f"1500-{sequence}") == "1500-0"
        tx.put(T, "new")
        clock[0] = 1500

    with suppress(UsageError):
        runner.transact(publish)
        is_committed = True
    assert not is_committed
    assert (entries_of(runner), values(runner.bench)) == ([], OLD)


def test_explicit_id_is_committed_after_an_assigned_one_that_is_still_lower(clock):
    runner = Runner(cluster())

    def publish(tx):
        tx.stream(S2).add_many(["order", "invoice"], ids=[None, "1500-*"])
        clock[0] = 1499

    runner.transact(publish)
    assert entries_of(runner) == [("1499-0", "order"), ("1500-0", "invoice")]


def test_entry_that_was_refused_is_not_added_when_the_clock_goes_back(clock):
    runner = Runner(cluster())

    def publish(tx):
        tx.stream(S2).add("order")
        with pytest.raises(UsageError):
            tx.stream(S2).add("invoice", id="999-0")
        clock[0] = 990

    runner.transact(publish)
    assert entries_of(runner) == [("990-0", "order")]


def test_cancel_runs_again_if_its_job_is_taken_at_the_time_of_the_commit(clock):
    runner = Runner(cluster())
    name = runner.transact(lambda tx: tx.queue("jobs").put("job"))
    runner.transact(
        lambda tx: tx._run(tx._call_collection(tx.queue("jobs")._key, ("queue.take_with_causes", 1, 100, None)))
    )
    clock[0], results = 1101, []

    def cancel(tx):
        results.append(tx.queue("jobs").cancel(name))
        clock[0] = 1099

    runner.transact(cancel)
    assert results == [True, False]
