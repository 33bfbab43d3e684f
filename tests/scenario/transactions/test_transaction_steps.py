"""Tests that a step is atomic, validates its reads, and is executed once (SAFETY 24, 42, 43)."""

import pytest

from tests.scenario.harness import S2, Ask, S, T
from tests.scenario.replication.node_files import Log
from tests.scenario.transaction_calls import (
    NEW,
    OLD,
    RESOLVED_MS,
    ROW1,
    ROW2,
    ROW3,
    Steps,
    ask_range,
    cluster,
    delay_outcomes,
    leftovers,
    live_nodes,
    primary,
    put,
    read,
    read_range,
    values,
)
from zkv.core import operations
from zkv.core.keys import internal_key
from zkv.core.protocol import wire
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, StepResult, TransactionStep

# --- rule 42: a step is atomic ----------------------------------------------------------------------------------------

FAILING = {
    "UNMET": Op(operations.PUT_IF_PRESENT, S2, "v"),
    "WRONG_TYPE": Op(operations.INCR, S, 1),
    "TOO_LARGE": put(S2, "x" * 2000),
}


@pytest.mark.parametrize("status", FAILING)
@pytest.mark.parametrize("kind", ["atomic", "prepare"])
def test_rule_42_step_whose_second_write_fails_changes_nothing(kind, status):
    bench = cluster(value_limit_bytes=1024)
    ask = getattr(Steps(bench), kind)("s", put(S), FAILING[status])
    assert values(bench) == OLD
    assert (ask.status, ask.value[0]) == (status, 1)
    assert not leftovers(live_nodes(bench))


def test_rule_42_operation_sees_earlier_writes_of_its_step():
    bench = cluster()
    ask = Steps(bench).atomic("s", put(S2, 1), Op(operations.INCR, S2, 2), Op(operations.GET, S2))
    first, results = StepResult(*wire.unpack(ask.value))
    assert results == [[wire.OK, -1, None], [wire.OK, -2, 3], [wire.OK, -2, 3]]
    assert bench.held_by("B", S2) == (first + 1, 3, 0)


def test_rule_42_step_is_one_batch_and_one_wal_append():
    bench = cluster()
    log, batches = Log(bench, "B"), bench.hold("P", "B", "BATCH")
    Steps(bench).atomic("s", put(S), put(S2))
    bench.release(batches, 1)
    log.write()
    assert {S, S2} <= log.restart().state.storage.store.tables[0].keys()


def test_rule_42_prepare_is_not_acknowledged_before_the_backup_has_it():
    bench = cluster(ack="primary")
    batches = bench.hold("P", "B", "BATCH")
    ask = Steps(bench).send(operations.PREPARE, "s", TransactionStep((), (), [put(S)], 0, [1]), ack="primary")
    assert ask.status == "UNANSWERED", "B would take over without the locks"
    bench.heal(batches)
    assert ask.status == "OK"


def test_rule_42_repeated_finish_waits_for_the_commit_of_the_first():
    bench = cluster()
    delay_outcomes(bench)
    steps = Steps(bench).run(3)
    bench.hold("Q", "C", "BATCH")
    steps.finish("t")
    assert steps.finish("t").status == "UNANSWERED", "C still has the intent, and could give its writes other versions"


def test_rule_42_range_waits_for_the_commit_of_a_delete():
    bench = cluster()
    bench.put("P", ROW1, "row")
    batches = bench.hold("P", "B", "BATCH")
    bench.delete("P", ROW1)
    ask = ask_range(bench, client="r")
    assert ask.status == "UNANSWERED"
    bench.heal(batches)
    assert (ask.status, ask.value[0]) == ("OK", [])


def test_rule_42_adopted_step_is_whole_and_its_retry_gets_the_result():
    bench = cluster(s="PBD")
    bench.drop("P", "B", "BATCH")
    ask = Steps(bench).atomic("s", Op(operations.INCR, S2, 1), put(S))
    bench.fail_over("P", s="BD")
    bench.advance(50)
    retry = bench.again(ask, "B")
    assert bench.get("B", [S, S2]).results == ["new", 1]
    assert retry.value is not None
    assert StepResult(*wire.unpack(retry.value)).results == [[wire.OK, -1, 1], [wire.OK, -2, None]]


def test_rule_42_rows_of_a_step_do_not_stand_for_the_next_step_of_its_request():
    bench = cluster()
    steps = [packed(TransactionStep((), (), ops)) for ops in ([put(S), put(S2)], [put(ROW1)])]
    keys = [internal_key(0, name) for name in (b"1", b"2")]
    bench.op(operations.ATOMIC, "P", keys[:1], steps[:1], client="y", batch=1)
    both = Ask("y", 1, 0, operations.ATOMIC, keys, steps, None, bench.now_ms + 1000)
    assert bench.again(both, "P").status == "OK"
    assert bench.get("P", ROW1).value == "new"


# --- rule 43: reads are validated under locks -------------------------------------------------------------------------

CHANGES = {
    "overwritten": (S, lambda bench: bench.put("P", S, "other")),
    "deleted": (S, lambda bench: bench.delete("P", S)),
    "created": (S2, lambda bench: bench.put("P", S2, "other")),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kind", ["atomic", "prepare"])
def test_rule_43_stale_read_fails_the_step(kind, change):
    bench, (key, write) = cluster(), CHANGES[change]
    seen = read(bench, key)
    write(bench)
    assert getattr(Steps(bench), kind)("s", put(ROW1), reads=[seen]).status == "CONFLICT"
    assert getattr(Steps(bench), kind)("s", put(ROW1), reads=[read(bench, key)]).status == "OK"


RANGE_CHANGES = {
    "appended": lambda bench: bench.put("P", ROW3, "row"),
    "overwritten": lambda bench: bench.put("P", ROW2, "row"),
    "deleted": lambda bench: bench.delete("P", ROW1),
}


@pytest.mark.parametrize("change", RANGE_CHANGES)
def test_rule_43_changed_range_fails_the_step(change):
    bench = cluster()
    bench.put("P", [ROW1, ROW2], ["row", "row"])
    seen = read_range(bench)
    RANGE_CHANGES[change](bench)
    assert Steps(bench).atomic("s", put(S), ranges=[seen]).status == "CONFLICT"
    assert Steps(bench).atomic("s", put(S), ranges=[read_range(bench)]).status == "OK"


def test_rule_43_write_skew_is_refused():
    bench = cluster()
    of_s, of_t = read(bench, S), read(bench, T, "Q")
    first, second = Steps(bench, "t"), Steps(bench, "u", home="t")
    assert first.prepare("s", put(S), reads=[of_s]).status == "OK"
    assert second.prepare("t", put(T), reads=[of_t]).status == "OK"
    assert first.prepare("t", reads=[of_t]).status == "CONFLICT"
    assert second.prepare("s", reads=[of_s]).status == "CONFLICT"


@pytest.mark.parametrize("second", ["read", "range", "write"])
@pytest.mark.parametrize("first", ["read", "range", "write"])
def test_rule_43_only_readers_share_a_lock(first, second):
    bench = cluster()
    reads, ranges = [read(bench, ROW1)], [read_range(bench)]

    def prepare(name, use):
        ops = [put(ROW1)] if use == "write" else []
        return Steps(bench, name).prepare("s", *ops, reads=reads * (use == "read"), ranges=ranges * (use == "range"))

    assert prepare("t", first).status == "OK"
    assert prepare("u", second).status == ("CONFLICT" if "write" in (first, second) else "OK")


# --- retries and duplicates -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("takeover", [False, True])
@pytest.mark.parametrize("index", range(4))
def test_retry_of_each_step_gets_the_original_result(index, takeover):
    bench = cluster()
    steps = Steps(bench).run(index)
    ask = steps.script()[index]()
    if takeover:
        bench.change(s="BP", t="CQ")
        bench.advance(50)
    retry = bench.again(ask, primary(bench, "stst"[index]))
    assert (retry.status, retry.version, retry.value) == ("OK", ask.version, ask.value)
    steps.run(start=index + 1)
    assert values(bench) == NEW


@pytest.mark.parametrize("stop", [2, 5], ids=["aborted", "committed"])
def test_late_duplicates_and_retries_of_all_steps_change_nothing(stop):
    bench = cluster()
    steps, requests, frames, asks = Steps(bench), bench.hold("t", kind="REQUEST"), [], []
    for step in steps.script()[:stop]:
        asks.append(step())
        frames += requests.held
        bench.release(requests)
        steps.version = asks[0].version
    bench.heal()
    bench.advance(RESOLVED_MS)
    assert values(bench) == (NEW if stop == 5 else OLD)
    bench.put("P", S, "later")
    bench.put("Q", T, "later")
    for frame, ask in zip(frames, asks, strict=True):
        bench.replay(frame)
        bench.again(ask, frame.receiver)
        assert not leftovers(live_nodes(bench))
    assert values(bench) == ["later", "later"]


def test_duplicate_of_a_failed_step_is_not_executed_when_it_could_succeed():
    bench = cluster()
    requests = bench.hold("t", kind="REQUEST")
    ask = Steps(bench).atomic("s", Op(operations.PUT_IF_ABSENT, S, "new"))
    (frame,) = requests.held
    bench.heal()
    assert ask.status == "UNMET"
    bench.delete("P", S)
    bench.replay(frame)
    assert values(bench)[0] is None


def test_retry_of_atomic_step_that_changed_nothing_is_not_executed_again():
    bench = cluster()
    ask = Steps(bench).atomic("s", Op(operations.DELETE, S2))
    bench.put("P", S2, "later")
    assert bench.again(ask, "P").value == ask.value
    assert bench.get("P", S2).value == "later"


def test_retry_of_lock_gets_the_version_of_its_record():
    bench = cluster()
    steps = Steps(bench)
    ask = steps.lock("s", put(S))
    assert bench.again(ask, "P").version == ask.version
    steps.run()
    assert values(bench) == NEW
