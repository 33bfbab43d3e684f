"""Tests that a backup applies the parts of a batch, and the batches that have waited, in order (SAFETY 7, 41)."""

from tests.scenario.harness import Bench, S, T
from zkv.core import operations
from zkv.core.node.peers import flow_control
from zkv.core.node.storage.suffixes import MIN_BASE_BYTES

LONG = "x" * MIN_BASE_BYTES


def test_appends_and_a_put_of_several_clients_in_one_batch_give_the_backup_the_same_value():
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, LONG)
    bench.pause("P")
    bench.op(operations.APPEND, "P", [S], ["a"])
    bench.put("P", S, LONG + "b", client="y")
    last = bench.op(operations.APPEND, "P", [S], ["c"], client="z")
    bench.resume("P")
    assert bench.node("B").state.counters["suffixes applied"] == 2
    assert bench.held_by("B", S) == (last.version, LONG + "bc", 0)


def test_small_batch_does_not_overtake_a_large_one_that_waits_for_the_send_window():
    bench = Bench(s="PB", t="PB")
    bench.node("P").state.peers.stream_to(bench.boot("B")).window.limit_bytes = flow_control.MIN_BYTES
    batches = bench.hold("P", "B", "BATCH")
    writes = [bench.put("P", [S, T], [value] * 2) for value in ("first", "x" * flow_control.MIN_BYTES, "last")]
    assert len(batches.held) == 1
    bench.heal()
    assert [write.status for write in writes] == ["OK"] * 3
    assert bench.held_by("B", S)[1] == "last"
