"""Tests of the store's entries, positions and memory accounting (SAFETY 10, 16, 17)."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgpack import ExtType

from zkv.core.node.entries.sizes import ENTRY_BYTES, EXPIRY_BYTES, size_of
from zkv.core.node.entries.stored import expires_ms_of, size_of_stored, version_of
from zkv.core.node.storage.store import Store
from zkv.core.protocol.messages import Row


def recount(store: Store) -> int:
    """Return the memory of all entries, counted one at a time."""
    return sum(
        ENTRY_BYTES + size_of(key) + size_of_stored(entry) + (EXPIRY_BYTES if expires_ms_of(entry) else 0)
        for table in store.tables
        for key, entry in table.items()
    )


def check(store: Store) -> None:
    """Assert that the byte count is exact and that the timing wheel holds exactly the entries with a TTL."""
    assert store.bytes == recount(store)
    expiring = {
        (shard, key) for shard, table in enumerate(store.tables) for key, entry in table.items() if expires_ms_of(entry)
    }
    assert store.expiry.count == len(expiring)
    assert sorted(map(repr, store.expiry.soonest())) == sorted(map(repr, expiring))


def test_apply_sets_entries_and_positions() -> None:
    store = Store(2)
    store.apply([0, 1, 0], ["a", "b", b"a"], [1, 2, 3], ["x", None, 5])
    assert store.unpacked(0) == {"a": (1, "x", 0), b"a": (3, 5, 0)}
    assert store.unpacked(1) == {"b": (2, None, 0)}
    assert (store.positions[0], store.positions[1]) == (3, 2)
    assert store.committed[0] == 0
    assert store.count() == 3


def test_apply_keeps_last_write_of_key_in_batch() -> None:
    store = Store(1)
    store.apply([0, 0], ["a", "a"], [1, 2], ["old", "new"])
    assert store.unpacked(0) == {"a": (2, "new", 0)}


def test_adopt_skips_rows_up_to_position() -> None:
    store = Store(1)
    store.apply([0, 0], ["a", "b"], [3, 4], ["new", "b"])
    rows = [Row(2, "a", "old", 1, 1, 0), Row(4, "b", "other", 1, 1, 0), Row(5, "c", None, 1, 1, 1)]
    assert store.adopt(0, rows) == rows[2:]
    assert store.unpacked(0) == {"a": (3, "new", 0), "b": (4, "b", 0), "c": (5, None, 0)}
    assert store.positions[0] == 5


def test_drop_tombstone_spares_rewritten_key() -> None:
    store = Store(1)
    store.apply([0, 0], ["a", "b"], [1, 2], [None, None])
    store.apply([0], ["b"], [3], ["again"])
    store.drop_tombstone(0, "a", 1)
    store.drop_tombstone(0, "b", 2)
    store.drop_tombstone(0, "c", 1)
    assert store.unpacked(0) == {"b": (3, "again", 0)}
    assert store.positions[0] == 3


def test_clear_empties_only_its_shard() -> None:
    store = Store(2)
    store.apply([0, 1], ["a", "b"], [1, 2], ["x", "y"])
    store.committed[0] = 1
    store.clear(0)
    store.chores.finish()
    assert not store.tables[0]
    assert store.unpacked(1) == {"b": (2, "y", 0)}
    assert (store.positions[0], store.committed[0]) == (0, 0)


entries = st.lists(st.tuples(st.sampled_from("abc"), st.none() | st.integers(0, 9)), max_size=20)


@given(entries, st.data())
def test_adopting_overlapping_tails_yields_full_history(
    history: list[tuple[str, int | None]], data: st.DataObject
) -> None:
    """One replica applies everything at once, and the other adopts tails that overlap arbitrarily."""
    rows = [Row(version, key, value, 1, version, 0) for version, (key, value) in enumerate(history, start=1)]
    whole, late = Store(1), Store(1)
    whole.adopt(0, rows)
    reach = 0
    while reach < len(rows):
        start = data.draw(st.integers(0, reach))
        reach = data.draw(st.integers(reach + 1, len(rows)))
        late.adopt(0, rows[start:reach])
    assert late.tables == whole.tables
    assert late.positions == whole.positions


# --- memory accounting ------------------------------------------------------------------------------------------------

KEYS: list[Any] = ["a", "b", "c", "\u043a\u043b\u044e\u0447", b"a", b"b"]
"""A str key and a bytes key with the same text are distinct."""
VALUES: list[Any] = [
    None,
    None,
    "",
    "text",
    "\u0442\u0435\u043a\u0441\u0442",
    b"",
    b"bytes" * 20,
    0,
    2**63,
    -1,
    0.5,
    True,
    ExtType(5, b"ext"),
]


Columns = tuple[list[int], list[Any], list[Any], list[int] | None]


def some_columns(rng: random.Random, shards: int, versions: range) -> Columns:
    """Return random shards, keys, values and expiries for a batch. Keys may repeat."""
    indices = [rng.randrange(len(KEYS)) for _ in versions]
    values = [rng.choice(VALUES) for _ in versions]
    expiries = [rng.choice((0, 0, 1000, 10**6, 2**40)) if value is not None else 0 for value in values]
    keys = [KEYS[index] for index in indices]
    return [index % shards for index in indices], keys, values, expiries if any(expiries) else None


@pytest.mark.parametrize("seed", range(20))
def test_accounting_is_exact_after_random_operations(seed: int) -> None:
    rng = random.Random(seed)
    shards = 3
    store = Store(shards)
    version = 0
    taken: list[tuple[int, Any]] = []
    for _ in range(300):
        versions = range(version + 1, version + rng.randrange(2, 9))
        version = versions[-1]
        columns = some_columns(rng, shards, versions)
        kind = rng.choice(("apply", "apply", "apply", "adopt", "backfill", "drop", "clear", "due"))
        if kind == "apply":
            store.apply(columns[0], columns[1], list(versions), columns[2], columns[3])
        elif kind in ("adopt", "backfill"):
            shard = rng.randrange(shards)
            rows = [
                (version, key, value, until)
                for at, version, key, value, until in zip(
                    columns[0], versions, columns[1], columns[2], columns[3] or [0] * 9, strict=False
                )
                if at == shard
            ]
            if kind == "adopt":
                old = version - rng.randrange(50)
                tail = [Row(min(old, at), key, value, 1, 1, 0, None, until) for at, key, value, until in rows]
                store.adopt(shard, tail)
            elif rows:
                ats, keys, values, untils = zip(*rows, strict=True)
                store.apply_chunk(shard, keys, [max(0, at - rng.randrange(30)) for at in ats], values, untils)
        elif kind == "drop":
            for shard, table in enumerate(store.tables):
                for key, entry in list(table.items()):
                    store.drop_tombstone(shard, key, version_of(entry) - rng.randrange(2))
        elif kind == "clear":
            store.clear(rng.randrange(shards))
            store.chores.finish()
        else:
            for shard, key in store.expiry.take(rng.choice((1000, 10**6)), 3):
                store.expiry.park(shard, key)
                taken.append((shard, key))
        for shard in {shard for shard, _ in taken}:
            store.expiry.unpark(shard)
        taken.clear()
        check(store)
    for shard in range(shards):
        store.clear(shard)
        store.chores.finish()
    check(store)
    assert store.bytes == 0


def test_repeated_key_in_batch_is_counted_once() -> None:
    store = Store(1)
    store.apply([0] * 4, ["k"] * 4, [1, 2, 3, 4], ["long" * 50, None, "x", "y"], [0, 0, 5000, 9000])
    check(store)
    assert list(store.expiry.soonest()) == [(0, "k")]
    assert store.unpacked(0) == {"k": (4, "y", 9000)}
    store.apply([0], ["k"], [5], ["z"])
    check(store)
    assert store.expiry.count == 0


def test_accounting_survives_key_in_two_shards() -> None:
    """A client with a wrong hash function can cause this. Only its own keys may be affected."""
    store = Store(2)
    store.apply([0, 1], ["k", "k"], [1, 2], ["v", "w"], [5000, 5001])
    store.apply([0], ["k"], [3], ["v"])
    assert store.bytes == recount(store)
    assert store.expiry.count == 1
    for now_ms in (4000, 5000, 10_000, 10**6):
        for shard, key in store.expiry.take(now_ms, 10):
            store.expiry.park(shard, key)
    for shard in (0, 1):
        store.expiry.unpark(shard)
        store.clear(shard)
        store.chores.finish()
    assert store.bytes == store.expiry.count == 0


def test_adopted_and_backfilled_entries_expire() -> None:
    store = Store(1)
    store.adopt(0, [Row(3, "a", "v", 1, 1, 0, None, 7000), Row(4, "b", "v", 1, 1, 1, None, 0)])
    store.apply_chunk(0, ["c", "a"], [1, 2], ["v", "old"], [8000, 9000])
    assert store.unpacked(0) == {"a": (3, "v", 7000), "b": (4, "v", 0), "c": (1, "v", 8000)}
    check(store)
    assert store.expiry.take(8015, 10) == [(0, "a"), (0, "c")]


@pytest.mark.extended
@given(entries, st.data())
def test_backfill_interleaved_with_writes_converges_to_primary(
    history: list[tuple[str, int | None]], data: st.DataObject
) -> None:
    """A chunk holds the entries as they were when it was built. Later writes may arrive before or after it."""
    primary, learner = Store(1), Store(1)
    for version, (key, value) in enumerate(history, start=1):
        until = [] if value is None else [version * 1000 * (value % 2)]
        primary.apply([0], [key], [version], [value], until or None)
        if data.draw(st.booleans()) and primary.tables[0]:
            chunk = data.draw(st.sets(st.sampled_from(sorted(primary.tables[0]))))
            rows = [(key, *primary.unpacked(0)[key]) for key in sorted(chunk)]
            if rows:
                keys, versions, values, untils = zip(*rows, strict=True)
                learner.apply_chunk(0, keys, versions, values, untils)
        learner.apply([0], [key], [version], [value], until or None)
    rows = [(key, *entry) for key, entry in primary.unpacked(0).items()]
    if rows:
        keys, versions, values, untils = zip(*rows, strict=True)
        learner.apply_chunk(0, keys, versions, values, untils)
    assert learner.tables == primary.tables
    check(learner)
    check(primary)
