"""Deleting many keys and dropping their tombstones as columns has the same result as doing so one by one."""

import random
from itertools import count

import pytest

from zkv.core.namespaces import prefix_of
from zkv.core.node.storage.split_dict import SplitDict
from zkv.core.node.storage.store import Store

KEYS = {
    "text": lambda number: f"key{number}",
    "bytes": lambda number: b"key%d" % number,
    "mixed": lambda number: (f"é{number}", b"\xff%d" % number, f"zkv:queue:q:job:{number}")[number % 3],
    "namespaces": lambda number: prefix_of("ab"[number % 2]) + str(number),
}
SHARDS = {"scattered": lambda number: number % 4, "runs": lambda number: number // 25, "split": lambda number: 0}


def summary(store, rows):
    for shard in range(4):
        store.expiry.unpark(shard)
    return (
        [store.unpacked(shard) for shard in range(4)],
        (store.bytes, store.positions, store.tombstone_bytes, store.key_counts.by_shard),
        (store.expiry.count, set(store.expiry.soonest()), store.ledger.accounts["a"].bytes),
        [store.dropped.newest(*row) for row in rows],
    )


@pytest.mark.parametrize("values", [["v"], ["v", "large" * 100]], ids=["small", "large"])
@pytest.mark.parametrize("layout", SHARDS)
@pytest.mark.parametrize("kind", KEYS)
def test_columns_and_single_keys_leave_the_same_store(kind, layout, values):
    rows = [(SHARDS[layout](number), KEYS[kind](number)) for number in range(100)]
    bulk, single, versions = Store(4), Store(4), count(101)
    for store in (bulk, single):
        rng = random.Random(1)
        store.ledger.track(["a"])
        if layout == "split":
            store.tables[0] = SplitDict()
            store.copier.split.add(0)
        for version, (shard, key) in enumerate(rows, 1):
            store.apply([shard], [key], [version], [rng.choice(values)], [rng.choice((0, 5, 500, 10**7, 10**11))])
        store.expiry.park_all(store.expiry.take(100, 10))
    deletes = []
    for chosen in (rows[:60], rows[55:70], rows[70:80] * 2):  # existing, partly deleted and repeated keys
        shards, keys = zip(*chosen, strict=True)
        numbers = [next(versions) for _ in chosen]
        bulk.apply(shards, keys, numbers, [None] * len(keys))
        for shard, version, key in zip(shards, numbers, keys, strict=True):
            single.apply([shard], [key], [version], [None])
            deletes.append((shard, version, key))
        assert summary(bulk, rows) == summary(single, rows)
    bulk.drop_tombstones(*zip(*deletes, *deletes[:3], strict=True))
    for shard, version, key in deletes:
        single.drop_tombstone(shard, key, version)
    assert summary(bulk, rows) == summary(single, rows)
    assert (bulk.count(), bulk.tombstone_bytes) == (20, {})
