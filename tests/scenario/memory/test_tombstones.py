"""Tests that every replica drops its tombstones, neither too early nor too many in one step (SAFETY 10, 20)."""

from __future__ import annotations

import pytest

from tests.scenario.harness import Bench, S, T, enable_wal
from zkv.core.node.memory import tombstone_gc
from zkv.core.node.memory.tombstone_gc import CHECKED_PER_STEP, MAX_RECHECK_MS, REMOVED_AT_BACKUP_MS, REMOVED_MS
from zkv.core.node.node import Node
from zkv.core.node.storage.tombstones import BATCH_TOMBSTONES, PRESSURE_MS
from zkv.core.node.storage.wal_records import Entries
from zkv.core.node.wal import replayed_tombstones
from zkv.core.protocol import wire

HOUR_MS = 3_600_000


def counts(bench: Bench, pids: str) -> list[int]:
    return [bench.node(pid).state.storage.store.count() for pid in pids]


def restore_tombstones(bench: Bench, pid: str, count: int) -> None:
    """Give one node tombstones of `s` that no other node has, as the replay of its WAL does."""
    version, state = bench.node(pid).state.storage.store.positions[0], bench.node(pid).state
    keys = [f"gone{number}" for number in range(count)]
    state.storage.restore(Entries([0] * count, [version] * count, keys, [None] * count, None))


def under_pressure(pids: str, **how: str) -> Bench:
    """Return a cluster in which `T` exists, and the nodes `pids` use more than 80 % of their memory limit."""
    bench = Bench(**{"s": "PB", "t": "PB"} | how, tombstone_ms=HOUR_MS)
    bench.put("P", [S, T], ["x", "x" * 85_000])
    for pid in pids:
        bench.node(pid).state.storage.limit_bytes = 100_000
    return bench


@pytest.mark.parametrize("pid", "PB")
def test_replica_drops_tombstones_that_no_other_replica_has(pid: str) -> None:
    bench = Bench(s="PB", t="PB", tombstone_ms=1000)
    bench.put("P", S, 1)
    restore_tombstones(bench, pid, 10)
    bench.advance(900)
    assert counts(bench, pid) == [11], "they are kept for tombstone_ms"
    bench.advance(200)
    assert counts(bench, "PB") == [1, 1]


def test_backup_drops_tombstone_whose_drop_was_lost_with_the_primary() -> None:
    """P drops the tombstone of an expired entry. B hears of it and takes over, and C does not hear of it."""
    bench = Bench(s="PBC", t="PBC")
    bench.put("P", S, 1, ttls=[10])
    bench.advance(REMOVED_MS / 2)
    bench.drop("P", "C", "BATCH")
    bench.advance(2 * REMOVED_MS)
    assert counts(bench, "PBC") == [0, 0, 1]
    bench.fail_over("P", s="BC", t="BC")
    bench.advance(REMOVED_AT_BACKUP_MS)
    assert counts(bench, "BC") == [0, 0]


def test_backup_follows_drop_that_was_sent_under_an_older_map() -> None:
    bench = under_pressure("P")
    bench.delete("P", S)
    held = bench.hold("P", "B", "BATCH")
    bench.advance(2 * PRESSURE_MS)
    bench.change(t="PB")
    assert counts(bench, "PB") == [1, 2]
    bench.heal(held)
    assert counts(bench, "PB") == [1, 1]


def test_rule_10_backup_keeps_tombstone_until_it_is_committed() -> None:
    bench = Bench(s="PBC", t="PBC", tombstone_ms=0)
    bench.put("P", S, 1)
    held = bench.hold("P", "C", "BATCH")
    bench.delete("P", S)
    bench.advance(1000)
    assert bench.held_by("B", S) is not None
    bench.fail_over("P", s="CB", t="CB")
    bench.heal(held)
    bench.advance(1000)
    assert counts(bench, "BC") == [0, 0]


def test_tombstone_that_outlasts_a_backfill_is_dropped_when_it_ends() -> None:
    bench = Bench(s="PB", t="PB", others="L", tombstone_ms=5000)
    bench.put("P", S, 1)
    bench.delete("P", S)
    bench.change(s="PB+L")
    bench.advance(5500)
    assert counts(bench, "PBL") == [1, 1, 1]
    bench.change(s="PBL")
    bench.advance(MAX_RECHECK_MS + 50)
    assert counts(bench, "PBL") == [0, 0, 0]


@pytest.mark.parametrize("slice_size", [1, 2])
def test_smallest_slices_drop_postponed_tombstones_behind_one_that_is_needed(monkeypatch, slice_size: int) -> None:
    monkeypatch.setattr(tombstone_gc, "CHECKED_PER_STEP", slice_size)
    bench = Bench(s="PB", t="PB", others="L", tombstone_ms=1000)
    bench.put("P", [S, T], [1, 1])
    bench.delete("P", S)
    bench.delete("P", T)
    bench.change(s="PB+L", t="PB+L")
    bench.advance(1500)
    assert counts(bench, "PBL") == [2, 2, 2]
    bench.change(t="PBL")
    bench.advance(MAX_RECHECK_MS + 100)
    assert counts(bench, "PBL") == [1, 1, 1]
    bench.change(s="PBL")
    bench.advance(MAX_RECHECK_MS + 100)
    assert counts(bench, "PBL") == [0, 0, 0]


def test_postponed_tombstone_of_cleared_copy_does_not_hold_up_later_ones() -> None:
    """Only B has a delete, which never commits. B leaves the shard and returns."""
    bench = Bench(s="PBC", t="PBC", tombstone_ms=0)
    bench.put("P", S, 1)
    bench.drop("P", "C", "BATCH")
    bench.delete("P", S)
    bench.advance(500)
    tombstones = bench.node("B").state.storage.tombstones
    assert tombstones.postponed
    bench.crash("P")
    for replicas in ("C", "C+B", "CB"):
        bench.change(s=replicas, t=replicas, dead="P")
        bench.advance(1000)
    assert bench.held_by("B", S)[1] == 1
    assert (tombstones.postponed, tombstones.rechecks) == ({}, [])


def test_primary_under_pressure_drops_committed_tombstone_at_once_on_all_replicas() -> None:
    bench = under_pressure("P")
    bench.advance(10)
    bench.delete("P", S)
    bench.advance(2 * PRESSURE_MS)
    assert counts(bench, "PB") == [1, 1]


def test_primary_under_pressure_drops_tombstone_soon_after_a_late_commit() -> None:
    bench = under_pressure("P")
    held = bench.hold("B", "P", "ACK")
    bench.delete("P", S)
    bench.advance(10)
    assert counts(bench, "PB") == [2, 2]
    bench.heal(held)
    bench.advance(10)
    assert counts(bench, "PB") == [1, 1]


def test_backup_under_pressure_does_not_wait_for_its_primary() -> None:
    bench = under_pressure("B")
    bench.delete("P", S)
    bench.advance(1000)
    assert counts(bench, "PB") == [2, 1]


@pytest.mark.parametrize("is_postponed", [False, True])
@pytest.mark.parametrize("cause", ["replay", "eviction"])
def test_step_drops_a_bounded_number_of_tombstones(cause: str, is_postponed: bool) -> None:
    bench, total = Bench(s="PB", t="PB", tombstone_ms=0), 3 * CHECKED_PER_STEP
    if is_postponed:
        bench.hold("B", "P", "ACK")
    bench.put("P", S, 1)
    node = bench.node("P")
    if cause == "replay":
        restore_tombstones(bench, "P", total)
    else:
        node.primary.remove([(0, f"gone{number}") for number in range(total)], wire.EVICT_EVENT)
    if is_postponed:
        bench.advance(4 * REMOVED_MS)
        assert counts(bench, "P") == [total + 1]
        bench.heal()
    seen = counts(bench, "P")
    for _ in range(1200):
        bench.advance(0.5)
        seen += counts(bench, "P")
    assert seen[-1] == 1
    assert max(map(int.__sub__, [total + 1, *seen], seen)) < CHECKED_PER_STEP + BATCH_TOMBSTONES


@pytest.mark.parametrize(("kept_bytes", "limit_bytes"), [(100_000, 0), (10**9, 100_000)])
def test_replay_keeps_only_the_newest_tombstones_that_fit(monkeypatch, kept_bytes: int, limit_bytes: int) -> None:
    monkeypatch.setattr(replayed_tombstones, "KEPT_BYTES", kept_bytes)
    bench = Bench(s="P", t="P", tombstone_ms=HOUR_MS)
    wal = bench.node("P").wal
    enable_wal(bench.node("P"))
    appends = [wal.segment_header()]
    for batch in range(50):
        keys = [f"{batch}:{number}" for number in range(100)]
        bench.put("P", keys, [0] * 100)
        bench.delete("P", keys[1:])
        appends.append(wal.take_append().body)
    restarted, sizes = Node("R", 2**40, "tcp://r:1", disk=True, memory_limit_bytes=limit_bytes), []

    def written():
        for offset, body in enumerate(appends):
            yield 1, offset, body
            sizes.append(restarted.state.storage.used_bytes)

    restarted.wal.recover(written(), 0.0)
    store = restarted.state.storage.store
    entries = store.unpacked(0) | store.unpacked(1)
    assert max(sizes) < 200_000 < bench.node("P").state.storage.used_bytes / 3
    assert {key for key, entry in entries.items() if entry[1] is not None} == {f"{batch}:0" for batch in range(50)}
    assert ("0:1" in entries, "49:1" in entries) == (False, True)
