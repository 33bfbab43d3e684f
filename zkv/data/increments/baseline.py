"""Holds the keys and versions of a link, and compares a shard with them.

A baseline takes the packed size of each key and 12 bytes. Only the shards that are being compared are unpacked.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain, compress, count, islice, repeat
from operator import ne
from typing import Any, Final, NamedTuple

from zkv.core.keys import is_member
from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.data.format import Entries
from zkv.data.increments.chains import LinkFile, staged
from zkv.data.increments.links import Link
from zkv.data.increments.rows import Changes, count_keys, select

NUMBERS_BYTES: Final = 16
"""What the version and the expiry of an entry take in a dump. The prefix of a member's key stands in for its own."""
DELETED_AT_ONCE: Final = 256
"""The number of deleted keys in one record, which keeps a record of the longest keys within the limit of a block."""
_ABSENT: Final = -1
"""The index of a key that the baseline lacks. It selects a last item, which is appended for that purpose."""


class ShardBaseline(NamedTuple):
    """The rows of one shard, without their values."""

    position: int
    packed_keys: Sequence[bytes] = ()
    """Lists in MessagePack."""
    versions: Sequence[int] = ()
    sizes: Sequence[int] = ()
    """About how many bytes each row takes in a dump."""
    keys: int = 0
    """The number of rows that are not members."""
    data_bytes: int = 0
    """The sum of `sizes`."""


EMPTY_SHARD: Final = ShardBaseline(0)


class Baseline(NamedTuple):
    """What an increment needs to know about its parent. It is never changed, so a failed backup leaves it valid."""

    link: Link
    shards: Sequence[ShardBaseline]


def baseline_of(files: Sequence[LinkFile]) -> Baseline | None:
    """Verify a chain, and return the baseline of its last link, or None if its dump cannot have increments.

    Raises BrokenChain, or ZkvError if the temporary file has no room.
    """
    with staged(files) as point:
        if not point.can_have_increments:
            return None
        shards = []
        for end in point.ends:
            comparison = Comparison(EMPTY_SHARD)
            for rows in point.rows(end.shard):
                comparison.changes_in(rows)
            shards.append(comparison.result(end.position))
        return Baseline(point.link, shards)


class Comparison:
    """Compares the present rows of a shard with its baseline, and builds the next baseline from them."""

    def __init__(self, old: ShardBaseline) -> None:
        self._unlisted: dict[Key, int] = dict(zip(chain.from_iterable(map(wire.unpack, old.packed_keys)), count()))
        """The old keys that no row has had so far, with their indices."""
        self._old_versions = array("Q", old.versions) + array("Q", [0])  # no row has this version
        self._old_sizes = array("I", old.sizes) + array("I", [0])
        self._packed_keys: list[bytes] = []
        self._versions = array("Q")
        self._sizes = array("I")
        self._keys = 0
        self._pack = wire.reusable_packer()

    def changes_in(self, rows: Entries) -> Changes | None:
        """Return those of the shard's next rows that have changed, or None if the node has omitted a needed value."""
        versions = wire.unpack_array("Q", rows.versions)
        places = list(map(self._unlisted.pop, rows.keys, repeat(_ABSENT)))
        changed = differing(versions, [self._old_versions[place] for place in places])
        changed_rows = select(rows, changed)
        if None in changed_rows.values:
            return None
        sizes = [self._old_sizes[place] for place in places]
        for at in changed:
            sizes[at] = self._size_of(rows.keys[at], rows.values[at])
        self._packed_keys.append(wire.pack(rows.keys))
        self._versions += versions
        self._sizes.extend(sizes)
        self._keys += count_keys(rows.keys)
        return Changes(changed_rows, bytes(places[at] == _ABSENT for at in changed))

    def _size_of(self, key: Key, value: Any) -> int:
        size = len(self._pack(key)) + len(self._pack(value))
        return size if is_member(key) else size + NUMBERS_BYTES

    def deletions(self, shard: int, attempt: int) -> Iterator[Changes]:
        """Yield the keys that only the baseline has. All rows must have been compared."""
        deleted = iter(self._unlisted)
        while keys := list(islice(deleted, DELETED_AT_ONCE)):
            zeros = bytes(8 * len(keys))
            yield Changes(Entries(shard, attempt, keys, zeros, [None] * len(keys), zeros), bytes(len(keys)))

    def result(self, position: int) -> ShardBaseline:
        """Return the baseline of the rows that have been compared."""
        return ShardBaseline(position, self._packed_keys, self._versions, self._sizes, self._keys, sum(self._sizes))


def differing(versions: Sequence[int], old_versions: Sequence[int]) -> list[int]:
    """Return the indices at which two columns differ. A lower version is a change too (SAFETY 49)."""
    return list(compress(count(), map(ne, versions, old_versions)))
