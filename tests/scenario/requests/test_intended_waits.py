"""The wait in the line for a `Lock` is no latency, but contention and a slow commit are."""

from itertools import count

import pytest

from tests.scenario.collection_calls import C
from tests.scenario.shared_waits import poll
from tests.scenario.transaction_calls import Steps, cluster
from zkv.client.namespaces import stored_key
from zkv.core import operations
from zkv.core.node.node import Node
from zkv.core.protocol.steps import Op, TransactionStep
from zkv.core.protocol.waits import ITEM
from zkv.core.shardmap import shard_of


@pytest.fixture
def bench(monkeypatch):
    step = Node.step

    def timed_step(node, frames, now_ms):
        sent = step(node, frames, now_ms)
        node.record_sent(now_ms)
        return sent

    monkeypatch.setattr(Node, "step", timed_step)
    return cluster()


@pytest.mark.parametrize("namespace", [None, "shop"])
@pytest.mark.parametrize("ending", ["turn", "turn and slow backup", "limit"])
@pytest.mark.parametrize(("prefix", "counted_ms"), [("zkv:line:", 0), ("account:", 100)])
def test_only_the_time_in_the_line_is_left_out(bench, namespace, ending, prefix, counted_ms):
    key = next(key for at in count() if shard_of(key := stored_key(namespace, f"{prefix}{at}:leader"), 2) == 0)
    first, step = Steps(bench, "a"), TransactionStep((), (), [Op(operations.DELETE, key)], 0, [], 0)
    assert first.send(operations.LOCK, "s", step).status == "OK"
    second = Steps(bench, "b").send(operations.LOCK, "s", step, operands=[100 if ending == "limit" else 300])
    bench.advance(100)
    held, commit_ms = bench.hold("B", "P"), 40 * ("slow" in ending)
    if ending != "limit":
        first.abort("s")
    bench.advance(commit_ms)
    bench.release(held)
    bench.advance(1)
    assert second.status == ("UNMET" if ending == "limit" else "OK")
    report = bench.node("P").state.stats.latency.report(bench.clock_ms("P"))
    slowest = next(row for row in report["slow"] if row["op"] == "lock")
    assert [slowest["took_ms"], report["requests"]["lock"][-1]] == pytest.approx([counted_ms + commit_ms] * 2, abs=2)
    assert [slowest["waited_ms"], report["waits"][-1]] == pytest.approx([counted_ms] * 2, abs=2)


def test_long_poll_leaves_no_arrival_that_would_displace_those_of_slow_requests(bench):
    assert poll(bench, 1, [[1, ITEM, C]]).status == "UNANSWERED"
    assert not bench.node("P").state.stats.latency.arrivals
