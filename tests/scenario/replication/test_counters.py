"""Tests of version counter exhaustion: a primary requests new epochs in time, and restarts its counter under them."""

from __future__ import annotations

from dataclasses import replace

from tests.scenario.harness import S2, Bench, S, T
from zkv.core import operations
from zkv.core.epochs import COUNTER_LIMIT, COUNTER_RENEW_AT, ORIGIN_MS
from zkv.core.protocol import wire


def test_primary_renews_epoch_when_counter_is_exhausted() -> None:
    bench = Bench(s="PB+L", t="BP", others="L")
    bench.put("P", S, "one")
    bench.node("P").primary.counter = COUNTER_LIMIT - 2
    two = bench.put("P", S, "two")
    bench.advance(100)
    three = bench.put("P", S, "three")
    assert bench.get("P", S).results == ["three"]
    assert three.version > two.version
    assert three.version & wire.COUNTER_MASK < COUNTER_RENEW_AT, "the counter has restarted"
    epochs = [shard.epoch for shard in bench.map.shards]
    bench.advance(3000)
    assert [shard.epoch for shard in bench.map.shards] == epochs, "P has not requested further epochs"


def test_exhausted_counter_blocks_only_writes_until_renewal() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "one")
    asked = bench.drop("P", "M", "RENEW")
    bench.node("P").primary.counter = COUNTER_LIMIT - 1
    assert bench.put("P", [S, S2], ["two", "two"]).statuses == ["OK", "OK"]
    assert bench.put("P", S, "three").status == "NOT_READY"
    assert bench.op(operations.INCR, "P", [S2], [1]).status == "NOT_READY"
    assert bench.get("P", S).value == "two"
    assert bench.put("B", T, "other").status == "OK"
    bench.heal(asked)
    bench.advance(1100)
    assert bench.put("P", S, "three").status == "OK"


def test_maximum_version_from_faulty_primary_does_not_block_next_epoch() -> None:
    """A faulty P sends the highest version of its epoch. All versions of the next epoch are still higher."""
    bench = Bench(s="PB", t="BP")
    batches = bench.hold("P", "B", "BATCH")
    bench.put("P", S, "one")
    assert batches.held is not None
    (frame,) = batches.held
    begins = wire.HEADER.size + wire.STREAM.size
    part = wire.decode_body(frame.data, begins)[0]
    part[6] = wire.pack_u64([2 * wire.COUNTER_MASK + 1])
    batches.held[:] = [replace(frame, data=frame.data[:begins] + wire.pack([part]))]
    bench.heal(batches)
    held = bench.held_by("B", S)
    assert held is not None
    assert held[0] == 2 * wire.COUNTER_MASK + 1
    assert bench.put("P", S, "two").status == "OK"
    bench.fail_over("P", s="B", t="B")
    bench.advance(50)
    assert bench.put("B", S, "three").status == "OK"
    assert bench.get("B", S).value == "three"


def test_later_cluster_has_higher_versions_although_its_first_exchange_of_time_was_slow() -> None:
    def first_version(formed_ms: int) -> int:
        bench = Bench(s="P", t="P", form=False, timeless=True)
        clock, now_ms = bench.node("P").state.clock, bench.clock_ms("P")
        clock.forget(now_ms - 2000)  # otherwise the exchange at the node's start would count as the newer one
        clock.record_echo(formed_ms, now_ms - 2000, now_ms, bench.settings.round_trip_ms)
        assert not clock.at(now_ms)
        bench.tell("P")
        return bench.put("P", S, "one").version

    assert first_version(ORIGIN_MS + 5000) < first_version(ORIGIN_MS + 8000)
