"""Directed scenarios for mutations of backfills and retries (SAFETY 20-25)."""

from tests.scenario.harness import Bench, S
from zkv.core import operations
from zkv.core.client import routing


def test_learner_is_not_reported_while_its_chunks_are_lost():
    """P sends the whole backfill at once, and none of it reaches L."""
    bench = Bench(s="PB", t="BP", others="L")
    assert bench.put("P", S, "one").status == "OK"
    lost = bench.drop("P", "L", "BATCH")
    bench.change(s="PB+L")
    bench.advance(200)
    assert bench.held_by("L", S) is None
    assert not bench.filled
    bench.heal(lost)
    bench.advance(1000)
    assert bench.filled == {"s": {"L"}}


def test_acknowledged_write_survives_takeover_by_reported_learner():
    """L is reported and then misses a write. P and B die, and L takes over."""
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", S, "old")
    bench.change(s="PB+L")
    bench.advance(200)
    assert bench.filled == {"s": {"L"}}
    bench.drop("P", "L", "BATCH")
    write = bench.put("P", S, "new")
    bench.crash("P")
    bench.crash("B")
    bench.change(s="L", t="L", dead="PB")
    bench.advance(800)
    assert bench.get("L", S).value == ("new" if write.status == "OK" else "old")


def test_writes_of_one_call_keep_their_order_when_its_first_batch_is_lost(monkeypatch):
    """A call writes one key twice, in two batches. The first batch is lost and retried."""
    monkeypatch.setattr(routing, "BATCH_OPS", 1)
    bench = Bench(s="PB", t="PB")
    bench.client("x")
    bench.call("x", operations.PUT, [S], ["old"])
    bench.advance(50)
    requests = bench.hold("x", "P", "REQUEST")
    call = bench.call("x", bytes((operations.PUT,) * 2), [S, S], ["first", "second"])
    del requests.held[0]
    bench.heal(requests)
    bench.advance(3000)
    assert call.done
    assert call.failure is None
    assert bench.get("P", S, client="y").value == "second"
