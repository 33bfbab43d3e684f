"""Tests of store defragmentation, the filter of used keys, and the scheduling of memory reclamation."""

import random
import sys
import tracemalloc
from itertools import count
from types import SimpleNamespace

import pytest
from msgpack import ExtType

from zkv.core.keys import pack_tuple
from zkv.core.node.memory.key_filter import BYTES_PER_ENTRY, EXACT_KEYS, KeyFilter
from zkv.core.node.storage.defragmentation import MOVED_KEYS, defragment
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.tombstones import Tombstones
from zkv.runtime.node import resident_memory
from zkv.runtime.node.resident_memory import MIB, Reclaimer

VALUES = (None, 7, 1.5, b"small", "small", b"x" * 999, "é" * 999, ExtType(3, b"y" * 999), b"z" * 70_000)


def test_defragment_between_random_changes_leaves_store_equal_to_twin():
    rng, versions = random.Random(1), count(1)
    store, twin = Store(3), Store(3)

    def change():
        number, version, value = rng.randrange(3000), next(versions), rng.choice(VALUES)
        key = f"key{number}" if number % 2 else b"key%d" % number
        expires_ms = 0 if value is None else rng.choice((0, 500, 400_000))
        for copy in (store, twin):
            copy.apply([number % 3], [key], [version], [value], [expires_ms])
            if version % 2:
                copy.drop_tombstone(number % 3, key, version)

    for _ in range(5000):
        change()
    for step, _ in enumerate(defragment(store)):
        for _ in range(20):
            change()
        if step == 2:
            store.clear(0)
            store.chores.finish()
            twin.clear(0)
            twin.chores.finish()
    assert (store.tables, store.bytes, store.expiry.count) == (twin.tables, twin.bytes, twin.expiry.count)
    assert set(store.expiry.take(10**6, 10**6)) == set(twin.expiry.take(10**6, 10**6)) != set()


@pytest.mark.parametrize("value", [b"small", b"x" * 999, "é" * 999, ExtType(3, b"y" * 999)], ids=type)
def test_defragment_of_entry_replaces_its_objects_everywhere(value):
    store = Store(1)
    store.apply([0], ["key"], [2**40], [value], [500])
    [(old_key, old_entry)] = store.tables[0].items()
    list(defragment(store))
    [(key, entry)] = store.tables[0].items()
    assert (key, entry) == (old_key, old_entry)
    assert key is not old_key
    assert entry is not old_entry
    assert isinstance(entry, bytes) or (entry[0] is not old_entry[0] and entry[1] is not value)
    assert next(store.expiry.soonest())[1] is key


def test_defragment_after_deletes_shrinks_table_in_bounded_steps():
    store, keys = Store(1), [f"key{number}" for number in range(20_000)]
    store.apply([0] * len(keys), keys, [1] * len(keys), [None] * len(keys))
    for key in keys[1000:]:
        store.drop_tombstone(0, key, 1)
    before = sys.getsizeof(store.tables[0])
    assert len(list(defragment(store))) > 1000 / MOVED_KEYS
    assert sys.getsizeof(store.tables[0]) < before / 10
    assert list(store.tables[0]) == keys[:1000]


@pytest.mark.extended
def test_defragment_moves_the_entries_of_a_large_partition():
    store, keys = Store(1), [pack_tuple(("events", number)) for number in range(40_000)]
    store.apply([0] * len(keys), keys, [1] * len(keys), [b"value"] * len(keys))
    entry = store.entry(0, keys[0])
    list(defragment(store))
    assert store.entry(0, keys[0]) == entry
    assert store.entry(0, keys[0]) is not entry


@pytest.mark.extended
def test_defragment_after_expiring_keys_are_removed_shrinks_timing_wheel():
    store, keys = Store(1), [f"key{number}" for number in range(20_000)]
    tracemalloc.start()
    try:
        store.apply([0] * len(keys), keys, [1] * len(keys), [1] * len(keys), [10**7] * len(keys))
        store.clear(0)
        store.chores.finish()
        before = tracemalloc.get_traced_memory()[0]
        list(defragment(store))
        assert tracemalloc.get_traced_memory()[0] < before / 10
    finally:
        tracemalloc.stop()


def test_tombstone_queue_after_deletes_takes_few_bytes_per_key():
    tombstones, numbers = Tombstones(60_000), range(2**40, 2**40 + 20_000)
    tracemalloc.start()
    try:
        tombstones.add_deleted(0.0, [0] * len(numbers), list(numbers), [f"key{number}" for number in numbers])
        assert tracemalloc.get_traced_memory()[0] < 40 * len(numbers)
    finally:
        tracemalloc.stop()


def test_key_filter_with_many_keys_forgets_none_and_keeps_few_objects():
    used, keys = KeyFilter(), [f"key{number}" for number in range(30_000)]
    references = sys.getrefcount(keys[0])
    for first in range(0, len(keys), 500):
        used.update(keys[first : first + 500], len(keys))
    assert all(key in used for key in keys)
    assert sum(f"other{number}" in used for number in range(10_000)) < 10_000 / BYTES_PER_ENTRY
    remaining = sys.getrefcount(keys[0])
    assert remaining == references
    assert 0.9 * len(keys) < len(used) <= len(keys)
    assert not used.is_full


def test_key_filter_with_few_keys_is_exact_and_with_too_many_is_full():
    used = KeyFilter()
    used.update((f"key{number}" for number in range(EXACT_KEYS)), 1)
    assert not any(f"other{number}" in used for number in range(10_000))
    assert not used.is_full
    used.update((f"more{number}" for number in range(4 * EXACT_KEYS)), 1)
    assert used.is_full


@pytest.fixture
def node(monkeypatch):
    """Return a fake node whose resident memory and time the test controls, and which counts defragmentations."""
    state = SimpleNamespace(rss=30 * MIB, ms=0.0, passes=0, trimmed=0)

    def move_entries():
        state.passes += 1
        yield 0

    def trim_heap():
        state.rss, state.trimmed = state.rss - state.trimmed, 0

    def step(*, after_ms=100):
        state.ms += after_ms
        reclaimer.step(state.heap, state.ms)
        return state.passes

    monkeypatch.setattr(resident_memory, "trim_heap", trim_heap)
    monkeypatch.setattr(resident_memory, "disable_huge_pages", lambda: None)
    monkeypatch.setattr(resident_memory, "Pools", lambda: SimpleNamespace(release=lambda _: ()))
    state.changes = 0
    state.heap = SimpleNamespace(
        used_bytes=0, limit_bytes=0, history_bytes=0, defragment=move_entries, change_count=lambda: state.changes
    )
    state.heap.pace = SimpleNamespace(allowed_ms=lambda most_ms: most_ms, end=lambda _: None)
    reclaimer = Reclaimer(lambda: state.rss, lambda: state.ms)
    state.step = step
    return state


def test_reclaimer_when_growth_is_entries_does_nothing(node):
    node.rss, node.heap.used_bytes, node.trimmed = 1100 * MIB, 1000 * MIB, MIB
    assert (node.step(), node.rss) == (0, 1100 * MIB)


def test_reclaimer_when_trimming_suffices_does_not_defragment(node):
    node.rss, node.trimmed = 130 * MIB, 100 * MIB
    assert (node.step(), node.rss) == (0, 30 * MIB)


def test_reclaimer_with_waste_that_stays_retries_only_after_growth_or_changes(node):
    node.rss = 130 * MIB
    assert node.step() == 1
    assert node.step(after_ms=10**6) == 1
    node.rss += 10 * MIB
    assert node.step() == 2
    node.changes += 1
    assert node.step() == 2
    assert node.step(after_ms=resident_memory.RETRY_MS) == 3


@pytest.mark.parametrize(("limit_bytes", "waits"), [(0, True), (1000 * MIB, True), (60 * MIB, False)])
def test_reclaimer_waits_while_entries_shrink_unless_the_process_is_too_large(node, monkeypatch, limit_bytes, waits):
    monkeypatch.setattr(resident_memory, "map_large_blocks", lambda: None)
    node.rss, node.heap.used_bytes, node.heap.limit_bytes = 130 * MIB, 100 * MIB, limit_bytes
    for _ in range(50):
        node.step()
        node.heap.used_bytes -= MIB
    assert (node.passes == 0) == waits
    for change in [MIB, -MIB] * 10:  # a size that only varies does not prolong the wait
        node.heap.used_bytes += change
        node.step()
    assert node.passes
