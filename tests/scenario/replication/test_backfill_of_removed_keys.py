"""A backfill passes over keys that were removed after it had listed them, a limited number in each step."""

from tests.scenario.harness import Bench
from zkv.core.node.replication import backfill, backfill_batches
from zkv.core.shardmap import shard_of

KEYS = [f"k{number}" for number in range(200) if shard_of(f"k{number}", 2) == 0]


def start_backfill(monkeypatch):
    """Return a cluster whose backfill has listed the keys, and the fault that stops it. Only the last key stays."""
    monkeypatch.setattr(backfill_batches, "CHUNK_ENTRIES", 2)
    monkeypatch.setattr(backfill, "WINDOW_CHUNKS", 1)
    bench = Bench(s="PB", t="PB", others="L")
    bench.put("P", KEYS, ["v"] * len(KEYS), ttls=[100] * (len(KEYS) - 1) + [0])
    acks = bench.hold("L", "P", "ACK")
    bench.change(s="PB+L", t="PB+L")
    for _ in range(20):
        if bench.node("L").state.storage.store.count():
            break
        bench.release(acks, 1)
        bench.advance(1)
    assert 0 < bench.node("L").state.storage.store.count() < 10
    bench.advance(400)
    assert bench.node("P").state.storage.store.count() == 1
    return bench, acks


def test_backfill_continues_after_a_long_run_of_removed_keys(monkeypatch):
    bench, acks = start_backfill(monkeypatch)
    (running,) = bench.node("P").backfills.running.values()
    bench.heal(acks)
    assert not running.all_sent
    bench.advance(300)
    assert bench.filled == {"s": {"L"}, "t": {"L"}}
    assert bench.held_by("L", KEYS[-1])[1] == "v"


def test_backfill_continues_if_the_keys_that_waited_for_the_disk_are_removed(monkeypatch):
    bench, acks = start_backfill(monkeypatch)
    (running,) = bench.node("P").backfills.running.values()
    running.pending_keys = [next(running.keys)]
    bench.heal(acks)
    bench.advance(300)
    assert bench.filled == {"s": {"L"}, "t": {"L"}}
    assert bench.held_by("L", KEYS[-1])[1] == "v"
