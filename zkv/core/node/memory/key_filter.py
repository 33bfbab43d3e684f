"""Record which keys were used recently, for LRU eviction, in a few bytes per stored entry.

A set would keep every key object alive, which takes as much memory as a small entry. Only the newest keys are therefore
kept in a set, and the others are marked in a byte array at the position of their hash (a Bloom filter with one hash
function). A false positive spares a cold entry for one round of eviction. There are no false negatives.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from xxhash import xxh3_64_intdigest

from zkv.core.node.storage.timing_wheel import Key
from zkv.core.shardmap import hashes_modulo

EXACT_KEYS: Final = 4096
"""The filter is exact for up to this many keys."""
BYTES_PER_ENTRY: Final = 8


class KeyFilter:
    """An approximate set of keys."""

    __slots__ = ("_marked", "_marks", "_newest")

    def __init__(self) -> None:
        self._newest: set[Key] = set()
        self._marks = bytearray()
        self._marked = 0

    def __len__(self) -> int:
        """Return the approximate number of keys."""
        return self._marked + len(self._newest)

    def __contains__(self, key: Key) -> bool:
        if key in self._newest:
            return True
        # Unlike hash(), xxh3 is the same in every process, which keeps simulation runs deterministic.
        marks = self._marks
        data = key.encode() if isinstance(key, str) else key
        return bool(marks) and marks[xxh3_64_intdigest(data) % len(marks)] == 1

    @property
    def is_full(self) -> bool:
        """Whether the false-positive rate exceeds one quarter."""
        return 4 * self._marked > len(self._marks)

    def update(self, keys: Iterable[Key], entries: int) -> None:
        """Add keys. `entries` is the number of entries that the node stores, which determines the size of the
        filter.
        """
        self._newest.update(keys)
        if len(self._newest) <= EXACT_KEYS:
            return
        if not self._marks:
            self._marks = bytearray(BYTES_PER_ENTRY * max(entries, EXACT_KEYS) + 1)
        marks = self._marks
        size = len(self._marks)
        marked = self._marked
        for index in hashes_modulo([key.encode() if isinstance(key, str) else key for key in self._newest], size):
            if not marks[index]:
                marks[index] = 1
                marked += 1
        self._marked = marked
        self._newest = set()
