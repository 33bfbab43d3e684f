"""Every read of a transaction is validated as it was seen, and only a function that has read runs again (SAFETY 43)."""

from contextlib import suppress

import pytest

from tests.scenario.collection_calls import C, call
from tests.scenario.harness import T2, S, T
from tests.scenario.transaction_calls import Runner, Steps, cluster, put, values
from zkv.core.operations import ABORT, LOCK, PREPARE
from zkv.errors import WrongType


def first_item(tx):
    with suppress(IndexError):
        return tx.deque(C).popleft()


READS = {
    "pop": first_item,
    "length": lambda tx: len(tx.deque(C)),
    "after a write": lambda tx: (tx.deque(C).append("own"), tx.deque(C).pop(), len(tx.deque(C)))[2],
}


@pytest.mark.extended
@pytest.mark.parametrize("ending", ["writes", "returns", "raises"])
@pytest.mark.parametrize("read", READS)
def test_rule_43_collection_that_is_filled_and_emptied_between_reads_conflicts(read, ending):
    bench, runs = cluster(), []

    def function(tx):
        seen = [READS[read](tx)]
        if not runs:
            call(bench, "deque.push", ["a", "b"], False, None)
        seen.append(READS[read](tx))
        if not runs:
            call(bench, "deque.clear")
        runs.append(seen)
        if ending == "raises":
            raise LookupError
        if ending == "writes":
            tx.put(T, "new")

    with suppress(LookupError):
        Runner(bench).transact(function)
    seen = runs[-1]
    assert seen == [seen[0]] * 2
    assert len(runs) == 2


def test_rule_43_missing_key_that_is_then_read_as_a_collection_conflicts():
    bench, runs = cluster(), []

    def function(tx):
        runs.append(exists := tx.exists(C))
        if len(runs) == 1:
            call(bench, "hash.update", [(b"f", 1)])
        length = len(tx.hash(C))
        if len(runs) == 1:
            call(bench, "hash.clear")
        return exists, length

    assert Runner(bench).transact(function) == (False, 0)


def test_rule_43_caught_error_of_a_call_is_validated_like_its_result():
    bench, runs = cluster(), []

    def function(tx):
        runs.append(len(tx.hash(C)))
        if len(runs) == 1:
            bench.put("P", C, "no hash")
        try:
            return len(tx.hash(C))
        except WrongType:
            bench.delete("P", C)
            return "wrong type"

    assert Runner(bench).transact(function) == 0


def test_function_that_has_read_nothing_runs_once_despite_conflicts():
    bench, runs = cluster(), []
    rival = Steps(bench, "u", home="t")
    rival.prepare("t", put(T))
    runner = Runner(bench)
    runner.after = lambda op: runner.sent.count(ABORT) == 2 and rival.abort("t")

    def function(tx):
        runs.append(1)
        tx.put(S, "new")
        tx.put(T, "new")
        tx.deque(C).append("item")
        return len(runs)

    assert runner.transact(function) == 1
    assert LOCK in runner.sent
    assert values(bench) == ["new", "new"]
    assert call(bench, "deque.page", None, None, 1)[0] == ["item"]


def test_function_that_has_read_only_an_empty_range_runs_again_after_an_insert():
    bench = cluster()
    runner, other = Runner(bench), Runner(bench)

    def function(tx):
        count = len(tx.range((S,)))
        if PREPARE not in runner.sent:
            other.transact(lambda tx: tx.put((S, 1), "row"))
        tx.put(T2, count)
        return count

    assert runner.transact(function) == 1
