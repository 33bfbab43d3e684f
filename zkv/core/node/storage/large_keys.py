"""Remember the keys of the largest entries, at the cost of one comparison for most writes.

The owner adds each key whose size exceeds `floor`. Sizes are not stored but looked up when they are needed, so deletes
and overwrites cost nothing. A key may be forgotten while more than `KEPT` / 2 larger ones exist. If those are deleted
later, only its next write or a `census` finds it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from operator import itemgetter
from typing import Any, Final

KEPT: Final = 512
"""Number of keys that remain after `trim`. Up to twice as many are held in between."""


class LargeKeys:
    """The largest keys of one kind in all of a node's shards, so that they are also known after a takeover."""

    __slots__ = ("_least", "_shards", "_size_of", "floor")

    def __init__(self, size_of: Callable[[int, Any], int], least: int = 0) -> None:
        """`size_of(shard, key)` returns the current size of a key. Sizes up to `least` are ignored."""
        self._size_of = size_of
        self._least = least
        self._shards: dict[Any, int] = {}
        self.floor = least
        """The size that a key must exceed to be added. Read-only for other classes."""

    def add(self, shard: int, key: Any) -> None:
        """Remember a key whose size exceeds `floor`."""
        self._shards[key] = shard
        if len(self._shards) >= 2 * KEPT:
            self.trim()

    def add_columns(self, shards: Sequence[int], keys: Sequence[Any], sizes: Sequence[int]) -> None:
        """Remember those keys whose sizes exceed `floor`."""
        floor = self.floor
        if max(sizes) > floor:
            rows: Iterable[tuple[Any, int]] = zip(keys, shards, strict=True)
            if min(sizes) <= floor:
                rows = compress(rows, map(floor.__lt__, sizes))
            self._shards.update(rows)
            if len(self._shards) >= 2 * KEPT:
                self.trim()

    def ranked(self) -> list[tuple[int, int, Any]]:
        """Return (size, shard, key) of the remembered keys that are still large, largest first."""
        size_of = self._size_of
        least = self._least
        measured = [(size_of(shard, key), shard, key) for key, shard in self._shards.items()]
        rows = [(size, shard, key) for size, shard, key in measured if size > least]
        return sorted(rows, key=itemgetter(0), reverse=True)

    def trim(self) -> None:
        """Keep only the largest keys, and adjust `floor` to their current sizes."""
        rows = self.ranked()[:KEPT]
        self._shards = {key: shard for _, shard, key in rows}
        self.floor = rows[-1][0] if 2 * len(rows) > KEPT else self._least

    def review(self) -> None:
        """Raise `floor` if there are enough keys for that, or lower it if those that have raised it are gone."""
        if self.floor > self._least or 2 * len(self._shards) > KEPT:
            self.trim()
