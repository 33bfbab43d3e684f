"""Holds the keys and versions of a link, and compares a shard with them.

A baseline takes the packed size of each key and 12 bytes. Only the shards that are being compared are unpacked.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import compress, count, islice, repeat
from operator import ne
from typing import Final, NamedTuple

from zkv.core.keys import any_special, is_member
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


class ShardBaseline(NamedTuple):
    """The rows of one shard, without their values."""

    position: int
    packed_keys: bytes = wire.pack([])
    """A list in MessagePack."""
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
    """Compares the present rows of a shard with its baseline, and builds the next baseline from them.

    Each present row must be passed either to `keep` or to `changes_in`. Then call `deletions` and `result`.
    """

    def __init__(self, old: ShardBaseline) -> None:
        self._old = old
        self._unkept = set(old.versions)
        """The old versions that `keep` has not seen."""
        self.since = old.position if len(self._unkept) == len(old.versions) else 0
        """The position up to which a version identifies its row. It is 0 if rows share a version."""
        self._added_keys: list[Key] = []
        self._versions = array("Q", old.versions)
        self._sizes = array("I", old.sizes)
        """These two columns have the present rows of the old keys, followed by those of the added keys."""

    @cached_property
    def _old_keys(self) -> list[Key]:
        keys: list[Key] = wire.unpack(self._old.packed_keys)
        return keys

    @cached_property
    def _unsent(self) -> dict[Key, int]:
        """The old keys that `changes_in` has not seen, with their indices.

        It omits the rows that were kept before its first use, since those are not sent. In a small shard, most were.
        """
        places = compress(count(), map(self._unkept.__contains__, self._old.versions))
        keys = self._old_keys
        return {keys[place]: place for place in places}

    def keep(self, packed_versions: bytes) -> bool:
        """Record that the rows with these versions are unchanged. Return False if the baseline lacks one of them."""
        versions = wire.unpack_u64(packed_versions)
        expected = len(self._unkept) - len(versions)
        self._unkept.difference_update(versions)
        return len(self._unkept) == expected

    def changes_in(self, rows: Entries) -> Changes:
        """Return those of some rows that differ from the baseline."""
        versions = wire.unpack_array("Q", rows.versions)
        places = list(map(self._unsent.pop, rows.keys, repeat(None)))
        old_versions = [0 if place is None else self._old.versions[place] for place in places]  # no row has version 0
        changed = differing(versions, old_versions)
        changed_rows = select(rows, changed)
        for at, size in zip(changed, _sizes_of(changed_rows), strict=True):
            place = places[at]
            if place is None:
                self._added_keys.append(rows.keys[at])
                self._versions.append(versions[at])
                self._sizes.append(size)
            else:
                self._versions[place] = versions[at]
                self._sizes[place] = size
        return Changes(changed_rows, bytes([places[at] is None for at in changed]))

    def deletions(self, shard: int, attempt: int) -> Iterator[Changes]:
        """Yield the keys that only the baseline has."""
        deleted = map(self._old_keys.__getitem__, self._deleted_places())
        while keys := list(islice(deleted, DELETED_AT_ONCE)):
            zeros = bytes(8 * len(keys))
            yield Changes(Entries(shard, attempt, keys, zeros, [None] * len(keys), zeros), bytes(len(keys)))

    def result(self, position: int) -> ShardBaseline:
        """Return the baseline of the present rows."""
        versions = self._versions
        sizes = self._sizes
        deleted = self._deleted_places()
        if not self._added_keys and not deleted:
            return self._old._replace(position=position, versions=versions, sizes=sizes, data_bytes=sum(sizes))
        keys = self._old_keys + self._added_keys
        if deleted:
            remain = [True] * len(keys)
            for place in deleted:
                remain[place] = False
            keys = list(compress(keys, remain))
            versions = array("Q", list(compress(versions, remain)))
            sizes = array("I", list(compress(sizes, remain)))
        return ShardBaseline(position, wire.pack(keys), versions, sizes, count_keys(keys), sum(sizes))

    def _deleted_places(self) -> list[int]:
        """Return the indices of the old keys that were neither kept nor sent."""
        return [place for place in self._unsent.values() if self._old.versions[place] in self._unkept]


def _sizes_of(rows: Entries) -> list[int]:
    """Return about how many bytes each row takes in a dump."""
    pack = wire.reusable_packer()
    sizes = [len(pack(key)) + len(pack(value)) for key, value in zip(rows.keys, rows.values, strict=True)]
    if not any_special(rows.keys):
        return [size + NUMBERS_BYTES for size in sizes]
    return [size if is_member(key) else size + NUMBERS_BYTES for key, size in zip(rows.keys, sizes, strict=True)]


def differing(versions: Sequence[int], old_versions: Sequence[int]) -> list[int]:
    """Return the indices at which two columns differ. A lower version is a change too (SAFETY 49)."""
    return list(compress(count(), map(ne, versions, old_versions)))
