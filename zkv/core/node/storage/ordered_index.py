"""Keep keys of each shard in order: the tuple keys for range reads, or the members of collections.

The index holds the keys that exist, without tombstones, so a range never has to skip deleted keys. Every replica
derives it from its tables, and it is neither replicated nor logged.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from heapq import nlargest
from itertools import islice, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from zkv.core.keys import END, partition_prefix
from zkv.core.node.storage.chores import Chores

if TYPE_CHECKING:
    from sortedcontainers import SortedList

KEY_BYTES: Final = 12
"""Memory of a key in the index: a pointer in a list that has spare capacity."""
PROBES: Final = 8
"""Evenly spaced keys of a shard that are probed for large partitions. A partition between two is missed."""
LARGEST: Final = 5
"""Number of large partitions that a node reports."""
MIN_RUN: Final = 32
"""So many adjacent keys are removed faster together than one by one."""


def _remove_all(keys: SortedList, removed: list[bytes]) -> None:
    """Remove keys, which are in ascending order. If they are adjacent, they are cut out of the sublists.

    SortedList has no public method for that: it deletes a slice key by key. The last key of each cut is left to
    `remove`, which updates the maximum of the sublist, and merges the sublist if it has become short. This uses private
    attributes, so setup.cfg allows only the minor version that is tested.
    """
    while removed:
        sublist = keys._lists[bisect_left(keys._maxes, removed[0])]
        first = bisect_left(sublist, removed[0])
        run = sublist[first : first + len(removed)]
        if run != removed[: len(run)]:
            break
        del sublist[first : first + len(run) - 1], removed[: len(run)]
        keys._len -= len(run) - 1
        keys._index.clear()  # the positions of the sublists, which are rebuilt on demand
        keys.remove(run[-1])
    for key in removed:
        keys.remove(key)


class OrderedIndex:
    """The keys of one kind at one node. A shard without such keys costs nothing."""

    __slots__ = ("_by_shard",)

    def __init__(self) -> None:
        self._by_shard: dict[int, SortedList] = {}

    def __contains__(self, shard: int) -> bool:
        """Return whether `shard` has a key here."""
        return bool(self._by_shard.get(shard))

    def count_in(self, shard: int) -> int:
        """Return the number of keys in one shard."""
        return len(self._by_shard.get(shard, ()))

    def count(self) -> int:
        """Return the number of keys in all shards."""
        return sum(map(len, self._by_shard.values()))

    def update(self, shard: int, key: bytes, *, exists: bool) -> int:
        """Add or remove a key, and return the change in the number of keys."""
        is_listed = key in self._by_shard.get(shard, ())
        if exists == is_listed:
            return 0
        return self.apply(shard, ((key, exists),))

    def apply(self, shard: int, changes: Sequence[tuple[bytes, bool]]) -> int:
        """Do what `update` does for each (key, exists). The caller knows that each is a change."""
        keys = self._by_shard.get(shard)
        growth = 0
        if keys is None:
            from sortedcontainers import SortedList  # imported on demand, because nodes must start quickly

            keys = self._by_shard[shard] = SortedList()
        if len(changes) >= MIN_RUN and not any(map(itemgetter(1), changes)):
            _remove_all(keys, sorted(map(itemgetter(0), changes)))
            return -len(changes)
        for key, exists in changes:
            if exists:
                keys.add(key)
                growth += 1
            else:
                keys.remove(key)
                growth -= 1
        return growth

    def remove_all(self, shard: int, keys: Iterable[bytes]) -> None:
        """Remove existing keys, which are in ascending order."""
        _remove_all(self._by_shard[shard], list(keys))

    def clear(self, shard: int, chores: Chores) -> int:
        """Remove the keys of a shard, and return their number. A chore frees their memory."""
        keys = self._by_shard.pop(shard, None)
        if keys is None:
            return 0
        chores.free(keys, keys.pop)
        return len(keys)

    def select(self, shard: int, low: bytes, high: bytes, limit: int, *, reverse: bool = False) -> list[bytes]:
        """Return the first `limit` keys from `low` up to but excluding `high`, or with `reverse` the last ones."""
        keys = self._by_shard.get(shard)
        return list(islice(keys.irange(low, high, (True, False), reverse), limit)) if keys else []

    def suffixes(self, shard: int, prefix: bytes, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Do what `select` does among the keys that begin with `prefix`. Neither bounds nor results include it."""
        keys = self._by_shard.get(shard)
        found = keys.irange(prefix + low, prefix + high, (True, False), reverse) if keys is not None else ()
        return list(map(bytes.removeprefix, islice(found, limit), repeat(prefix)))

    def position(self, shard: int, key: bytes) -> int:
        """Return the number of a shard's keys that are below `key`."""
        keys = self._by_shard.get(shard)
        return keys.bisect_left(key) if keys else 0

    def at(self, shard: int, position: int) -> bytes:
        """Return the key of a shard that has `position` keys below it."""
        key: bytes = self._by_shard[shard][position]
        return key

    def largest_partitions(self, shards: Iterable[int]) -> list[tuple[int, bytes]]:
        """Return (number of keys, stored prefix) of the largest partitions of `shards`, largest first."""
        sizes = []
        for keys in nlargest(LARGEST, filter(None, map(self._by_shard.get, shards)), key=len):
            prefixes = {partition_prefix(keys[len(keys) * probe // PROBES]) for probe in range(PROBES)}
            sizes += [(keys.bisect_left(prefix + END) - keys.bisect_left(prefix), prefix) for prefix in prefixes]
        return nlargest(LARGEST, sizes)
