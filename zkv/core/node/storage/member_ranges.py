"""Define *range keys*. The delete of such a key deletes adjacent members of one generation (SAFETY 51).

A range key has the form of a member of a reserved generation, and holds the first and the last member of its range. Its
delete is therefore an ordinary row in batches, tails and the WAL, and takes effect at the same point of the shard's
history on every replica and in every replay.

Invariant: no table keeps the tombstone of a range key. Compaction or a backfill would repeat the delete at a later
point, by which it may have been rolled back.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from zkv.core.keys import anchor_of, is_member, member_prefix, split_member
from zkv.core.protocol import wire

_GENERATION: Final = 2**64 - 1
"""No version is this high."""
_ANCHOR_END: Final = _GENERATION.to_bytes(8)
_GENERATION_AT: Final = len(member_prefix(0, 0)) - len(_ANCHOR_END)


def range_key(shard: int, first: bytes, last: bytes) -> bytes:
    """Return the key for the members from `first` up to and including `last`."""
    assert first <= last and anchor_of(first) == anchor_of(last)
    return member_prefix(shard, _GENERATION) + wire.pack([first, last])


def bounds_of(key: bytes) -> tuple[bytes, bytes]:
    """Return the first member of a range, and the lowest key above its last one."""
    first, last = wire.unpack(split_member(key)[1])
    return first, last + b"\0"


def find_ranges(keys: Iterable[Any]) -> list[int]:
    """Return the indices of the range keys in a column."""
    return [
        index
        for index, key in enumerate(keys)
        if type(key) is bytes and key.startswith(_ANCHOR_END, _GENERATION_AT) and is_member(key)
    ]
