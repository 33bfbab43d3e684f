"""A table with very many keys is split into parts, so that Python never resizes all of it at once."""

from __future__ import annotations

import random
import sys

import pytest

from zkv.core.namespaces import prefix_of
from zkv.core.node.storage import ledger, split_dict, timing_wheel
from zkv.core.node.storage.defragmentation import defragment
from zkv.core.node.storage.split_dict import PARTS, SplitDict
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.tables import base_of


def test_split_dict_behaves_like_a_dict():
    rng, split, plain = random.Random(1), SplitDict(), {}
    for number in range(5000):
        key = rng.choice((str, lambda text: text.encode()))(f"kéy{rng.randrange(600)}")
        if rng.random() < 0.6:
            split[key] = plain[key] = number
        else:
            assert split.pop(key, None) == plain.pop(key, None)
        assert (split.get(key), key in split, len(split)) == (plain.get(key), key in plain, len(plain))
    assert list(split.items()) == list(zip(split, split.values(), strict=True))
    assert list(reversed(split)) == list(split)[::-1]
    assert dict(split.popitem() for _ in plain) == plain
    assert not split
    with pytest.raises(KeyError):
        split.popitem()


def test_parts_are_resized_at_different_times():
    split, most = SplitDict(), 0
    for first in range(0, 90_000, 1000):
        sizes = list(map(sys.getsizeof, split._parts))
        split.update((f"key:{number:012d}", 0) for number in range(first, first + 1000))
        if first >= 40_000:
            most = max(most, sum(sys.getsizeof(part) != size for part, size in zip(split._parts, sizes, strict=True)))
    assert 0 < most <= PARTS // 10


def test_each_round_of_rotation_visits_every_key_once():
    split = SplitDict()
    split.update((f"key{number}", 0) for number in range(3000))
    for _ in range(2):
        assert sorted(key for _ in range(300) for key in split.rotate(10)) == sorted(split)


def test_store_splits_a_large_table_and_joins_it_when_it_has_shrunk(monkeypatch):
    monkeypatch.setattr(split_dict, "SPLIT_KEYS", 500)
    store, keys = Store(2), [f"key{number}" for number in range(1000)]
    store.apply([1] * 1000, keys, range(1, 1001), ["v"] * 1000)
    entries, size = store.unpacked(1), store.bytes
    for _ in range(2):
        store.copier.split_large()
    store.chores.finish()
    assert [type(table) for table in store.tables] == [dict, SplitDict]
    assert (store.unpacked(1), store.bytes) == (entries, size)
    assert store.entries([1, 0], keys[:2]) == [store.entry(1, keys[0]), store.entry(0, keys[1])]
    list(defragment(store))
    assert type(store.tables[1]) is SplitDict
    assert store.unpacked(1) == entries

    store.apply([1] * 900, keys[:900], range(1001, 1901), [None] * 900)
    for version, key in enumerate(keys[:900], 1001):
        store.drop_tombstone(1, key, version)
    list(defragment(store))
    store.copier.split_large()
    assert type(base_of(store.tables[1])) is dict
    assert (store.count(), store.copier.split) == (100, set())


def test_cleared_split_table_is_freed(monkeypatch):
    monkeypatch.setattr(split_dict, "SPLIT_KEYS", 500)
    store = Store(1)
    store.apply([0] * 1000, [f"key{number}" for number in range(1000)], range(1, 1001), ["v"] * 1000)
    store.copier.split_large()
    store.chores.finish()
    store.clear(0)
    store.chores.finish()
    assert (store.bytes, len(store.cleared)) == (0, 0)


def test_split_slot_of_the_timing_wheel_returns_and_parks_every_key(monkeypatch):
    monkeypatch.setattr(timing_wheel, "SPLIT_AT_ONCE_KEYS", 50)
    keys, wheel = [f"key{number}" for number in range(300)], timing_wheel.TimingWheel(lambda shard, key: 500_000)
    for key in keys:
        wheel.add(0, key, 500_000)
    wheel.remove(0, keys.pop(), 500_000)
    for shard, key in wheel.take(600_000, 1000):
        wheel.park(shard, key)
    assert type(wheel._parked[0]) is SplitDict
    wheel.remove(0, keys.pop(), 500_000)
    wheel.unpark(0)
    assert sorted(key for _, key in wheel.take(600_001, 1000)) == sorted(keys)


def test_split_list_of_a_namespace_stays_exact(monkeypatch):
    monkeypatch.setattr(ledger, "SPLIT_AT_ONCE_KEYS", 500)
    store, keys = Store(1), [f"{prefix_of('{shop}')}{number}" for number in range(2000)]
    store.ledger.track(["{shop}"])
    store.apply([0] * 2000, keys, range(1, 2001), ["v"] * 2000)
    assert type(store.ledger.keys_in("{shop}", 0)) is SplitDict
    assert {key for _ in range(200) for key in store.ledger.rotate("{shop}", 0, 10)} == set(keys)
    store.apply([0] * 2000, keys, range(2001, 4001), [None] * 2000)
    assert not store.ledger.accounts["{shop}"].bytes
    for version, key in enumerate(keys, 2001):
        store.drop_tombstone(0, key, version)
    assert store.bytes == 0
