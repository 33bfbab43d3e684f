"""Calls on collections are atomic and take effect once, and a job has one claim at a time (SAFETY 50, 52, 53)."""

import pytest

from tests.scenario.collection_calls import (
    C,
    all_members,
    call,
    evaluation,
    op,
    result,
    results_of_series,
    send,
    send_series,
)
from tests.scenario.harness import S3, S
from tests.scenario.transaction_calls import Runner, Steps, cluster, put, read, values
from zkv.client.collections.deques import DequeOperations
from zkv.core import operations
from zkv.core.node.storage import sessions
from zkv.core.protocol import wire
from zkv.core.protocol.collections import ALONE

POP = "deque.pop", True
JOB = b"id"
HIDE_MS = 100


def push(bench, *items, **how):
    return send(bench, "deque.push", items, False, None, **how)


def items(bench):
    return call(bench, "deque.page", None, None, 1)[0]


def test_rule_50_change_of_a_score_fails_the_validation_of_a_reader():
    bench = cluster()
    call(bench, "sorted.update", [(b"a", 1), (b"b", 2)])
    seen = read(bench, C)
    call(bench, "sorted.update", [(b"a", 3)])
    assert Steps(bench).atomic("s", put(S), reads=[seen]).status == "CONFLICT"


def test_rule_50_lock_on_the_header_covers_the_members():
    bench = cluster()
    push(bench, 1, 2)
    steps = Steps(bench)
    assert steps.prepare("s", op(*POP)).status == "OK"
    pop = send(bench, *POP)
    bench.advance(400)
    assert pop.status in ("UNANSWERED", "BUSY")
    steps.commit()
    assert result(bench.again(pop, "P")) == 2


def test_rule_50_empty_pop_is_reported_like_a_failed_condition():
    """A client accepts OK from any attempt, but UNMET only from its latest."""
    bench = cluster()
    pop = send(bench, *POP)
    assert (pop.status, result(pop)) == ("UNMET", None)


def test_rule_50_call_is_acknowledged_after_its_commit_whatever_the_client_asks():
    bench = cluster()
    bench.hold("P", "B", "BATCH")
    asks = [push(bench, 1, ack="primary"), send(bench, "deque.length"), send(bench, "deque.replace", 5, 1)]
    assert {ask.status for ask in asks} == {"UNANSWERED"}
    bench.heal()
    assert list(map(result, asks)) == [1, 1, False]


def test_rule_50_failed_call_and_evaluation_change_nothing():
    bench = cluster(value_limit_bytes=1024)
    assert push(bench, 1, "x" * 2000).status == "TOO_LARGE"
    calls = evaluation(("deque.push", [1, 2], False, None), POP)
    assert result(bench.op(operations.EVALUATE, "P", [C], [calls])) == 1
    assert not all_members(bench)


def test_rule_50_failed_operation_of_a_series_changes_nothing():
    bench = cluster(value_limit_bytes=1024)
    updates = [(b"a", 1)], [(b"b", 2), (b"c", "x" * 2000)], [(b"d", 3)]
    series = send_series(bench, *(("hash.update", items) for items in updates))
    assert call(bench, "hash.length") == 2
    assert results_of_series(series) == [1, wire.TOO_LARGE, 1]
    assert call(bench, "hash.page", b"", True) == [[b"a", b"d"], [1, 3], False]


def test_rule_50_interleaved_pops_of_one_transaction_get_different_items():
    bench = cluster()
    push(bench, 1, 2, 3)
    runner, popped = Runner(bench), []

    def function(tx):
        def other_task(_):
            runner.after = lambda op: None
            popped.append(runner._run(DequeOperations.popleft.plan(tx.deque(C))))

        runner.after = other_task
        popped.append(tx.deque(C).popleft())

    runner.transact(function)
    assert (popped, items(bench)) == ([1, 2], [3])


@pytest.mark.parametrize("successor", ["P", "B", "L"])
def test_rule_52_retried_pop_gets_its_item_although_other_results_were_dropped(monkeypatch, successor):
    monkeypatch.setattr(sessions, "RESULTS_BYTES", 4000)
    bench = cluster(others="L")
    push(bench, "a" * 500, "b")
    pop = send(bench, *POP)
    for _ in range(10):
        bench.op(operations.GETSET, "P", [S3], ["x" * 1000], client="y")
    if successor == "L":
        bench.change(s="PB+L")
        bench.advance(200)
        bench.change(s="PBL")
    if successor != "P":
        bench.fail_over("P", s="LB" if successor == "L" else "B")
        bench.advance(1000)
    assert result(bench.again(pop, successor)) == "a" * 500
    assert items(bench) == ["b"]


@pytest.mark.parametrize("successor", ["P", "L"])
def test_rule_52_retried_pop_gets_its_item_although_its_batch_had_lost_results_before(monkeypatch, successor):
    monkeypatch.setattr(sessions, "RESULTS_BYTES", 4000)
    bench = cluster(others="L")
    push(bench, "a", "b")
    bench.put("P", S3, "x" * 5000)
    earlier = bench.op(operations.GETSET, "P", [S3], ["y"], indices=[0])
    pop = send(bench, *POP, batch=earlier.batch, indices=[1])
    pop = bench.again(pop, "P")  # the first attempt has the number of the earlier one, and counts as its duplicate
    if successor == "L":
        bench.change(s="PB+L")
        bench.advance(200)
        bench.change(s="PBL")
        bench.fail_over("P", s="LB")
        bench.advance(1000)
    assert result(bench.again(pop, successor)) == "a"
    assert bench.again(earlier, successor).status == "OVERTAKEN"
    assert items(bench) == ["b"]


@pytest.mark.parametrize("pipeline", ["plain", "atomic"])
def test_rule_52_retried_pipeline_gets_its_popped_item_although_other_results_were_dropped(monkeypatch, pipeline):
    monkeypatch.setattr(sessions, "RESULTS_BYTES", 4000)
    bench = cluster()
    push(bench, "a" * 500, "b")
    calls = POP, ("deque.push", ["c"], False, None)
    if pipeline == "plain":
        first = send_series(bench, *calls)
    else:
        first = Steps(bench).atomic("s", *(op(*queued)._replace(operand=ALONE) for queued in calls))
    for _ in range(10):
        bench.op(operations.GETSET, "P", [S3], ["x" * 1000], client="y")
    retry = bench.again(first, "P")
    assert (retry.status, retry.value) == ("OK", first.value)
    assert results_of_series(retry) == ["a" * 500, 2]


def test_rule_52_pops_are_refused_until_their_results_are_released(monkeypatch):
    monkeypatch.setattr(sessions, "RESULTS_BYTES", 4000)
    bench = cluster()
    push(bench, *["x" * 3000] * 3)
    pops = [send(bench, *POP) for _ in range(3)]
    assert [pop.status for pop in pops] == ["OK", "OK", "BUSY"]
    assert pops[-1].value == sessions.TOO_MANY_POPPED
    bench.put("P", S3, 1, watermark=pops[-1].batch)
    assert call(bench, *POP) == "x" * 3000


def put_job(bench):
    assert send(bench, "queue.put", [(JOB, "work", 0, 0, 0, False)]).status == "OK"


def take(bench):
    """Take the job, and return its id and claim."""
    ((name, claim, *_),) = call(bench, "queue.take_with_causes", 1, HIDE_MS, None)
    return name, claim


def test_rule_53_only_the_latest_claim_completes_a_job_in_a_transaction():
    bench = cluster()
    put_job(bench)
    paused = take(bench)
    assert call(bench, "queue.take_with_causes", 1, HIDE_MS, None) == []
    bench.advance(2 * HIDE_MS)
    latest = take(bench)
    effect = put(S, "+")._replace(op=operations.APPEND)
    statuses = [Steps(bench).atomic("s", effect, op("queue.done", [job], True)).status for job in (paused, latest)]
    assert statuses == ["UNMET", "OK"]
    assert values(bench)[0] == "old+"
    assert not all_members(bench)


@pytest.mark.parametrize("verb", ["release", "revive"])
def test_rule_53_claim_ends_when_its_job_is_put_back(verb):
    bench = cluster()
    put_job(bench)
    claim = take(bench)
    arguments = ("queue.release_with_cause", [claim], 0, False, b"") if verb == "release" else ("queue.revive", [claim])
    assert call(bench, *arguments) == [True]
    assert call(bench, "queue.extend", [claim], HIDE_MS, False) == [False]
    assert call(bench, "queue.done", [claim], False) == [False]
    assert call(bench, "queue.counts") == [1, 0, 0, 0]


def test_rule_53_claim_does_not_fit_a_job_of_a_later_generation():
    bench = cluster()
    put_job(bench)
    old = take(bench)
    bench.delete("P", C)
    put_job(bench)
    take(bench)
    assert call(bench, "queue.done", [old], False) == [False]
