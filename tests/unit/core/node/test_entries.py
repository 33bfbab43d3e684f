"""Tests of the stored form of entries: one bytes object for a small value, and a tuple for a large one."""

from __future__ import annotations

import sys
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgpack import ExtType

from zkv.core.node.entries.stored import (
    ABSENT,
    MAX_PACKED_BYTES,
    Entry,
    columns_of,
    expires_ms_of,
    is_live,
    is_tombstone,
    live_versions_of,
    pack_entries,
    pack_entry,
    packed_values,
    size_of_all_stored,
    size_of_stored,
    unpack_entry,
    version_of,
    versions_of,
)
from zkv.core.protocol import wire

LONG = MAX_PACKED_BYTES + 40
NUMBERS = st.integers(0, 2**64 - 1)
TEXTS = st.text("abc", max_size=LONG) | st.text(max_size=LONG)
SIZED = st.binary(max_size=LONG) | TEXTS | st.builds(ExtType, st.integers(0, 127), st.binary(max_size=LONG))
VALUES = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | SIZED
ROWS = (
    st.lists(st.tuples(NUMBERS, VALUES, NUMBERS), max_size=12)
    | st.lists(st.tuples(NUMBERS, st.binary(max_size=LONG), NUMBERS), max_size=12)
    | st.lists(st.tuples(NUMBERS, st.text("abй", max_size=LONG), NUMBERS), max_size=12)
)


@given(NUMBERS, VALUES, NUMBERS)
def test_unpack_entry_is_inverse_of_pack_entry(version: int, value: Any, expires_ms: int) -> None:
    entry = pack_entry(version, value, expires_ms)
    found = unpack_entry(entry)
    assert found == (version, value, expires_ms)
    assert type(found[1]) is type(value)
    assert (version_of(entry), expires_ms_of(entry)) == (version, expires_ms)
    assert is_tombstone(entry) == (value is None)


@given(ROWS)
def test_column_functions_match_single_entry_functions(rows: list[Entry]) -> None:
    versions, values, expiries = ([row[column] for row in rows] for column in range(3))
    entries = pack_entries(versions, values, expiries)
    assert entries == [pack_entry(*row) for row in rows], "the stored form depends only on the contents"
    assert pack_entries(versions, values, None) == [pack_entry(version, value, 0) for version, value, _ in rows]
    assert list(map(list, columns_of(entries))) == [versions, values, expiries]
    assert list(versions_of(entries)) == versions
    for cluster_ms in (0, *expiries):
        live_versions = [version_of(entry) if is_live(entry, cluster_ms) else 0 for entry in entries]
        assert live_versions_of(entries, cluster_ms) == live_versions
    assert wire.unpack(packed_values(entries)) == values
    assert size_of_all_stored(entries) == sum(map(size_of_stored, entries))


@pytest.mark.parametrize(
    "value", [b"", b"x" * (MAX_PACKED_BYTES - 2), "", "x" * (MAX_PACKED_BYTES - 2), None, True, 7, 2**64 - 1, 0.5]
)
def test_small_value_is_packed_into_one_object(value: Any) -> None:
    entry = pack_entry(2**50, value, 0)
    assert type(entry) is bytes
    assert size_of_stored(entry) == sys.getsizeof(entry)


@pytest.mark.parametrize(
    "value",
    [
        b"x" * (MAX_PACKED_BYTES - 1),
        "x" * (MAX_PACKED_BYTES - 1),
        "й" * (MAX_PACKED_BYTES // 2),
        ExtType(1, b"x" * 300),
    ],
)
def test_large_value_is_not_copied(value: Any) -> None:
    entry = pack_entry(2**50, value, 0)
    assert unpack_entry(entry)[1] is value
    assert unpack_entry(pack_entries([1], [value], None)[0])[1] is value


def test_packed_values_is_plain_messagepack() -> None:
    values = [b"bytes", "text", None, 5, "long" * 100, ExtType(3, b"tag")]
    entries = pack_entries(range(1, 7), values, None)
    assert msgpack.unpackb(packed_values(entries)) == values
    assert packed_values([]) == msgpack.packb([])


def test_is_live_is_false_for_absent_and_expired_entries() -> None:
    assert unpack_entry(ABSENT) == (0, None, 0)
    assert not is_live(None, 0)
    assert not is_live(ABSENT, 0)
    for value in ("v", "v" * 300):
        assert is_live(pack_entry(1, value, 0), 10**6)
        assert is_live(pack_entry(1, value, 500), 499)
        assert not is_live(pack_entry(1, value, 500), 500)
