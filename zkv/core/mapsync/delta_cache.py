"""Keeps the newest changes of the shard map, packed, for processes that are a few versions behind.

Many processes learn of a new map from the header of a frame, before the manager's broadcast arrives, and pull the map
from the frame's sender (SAFETY 4). This happens at every change, in the middle of their work. So the answer contains
only the entries that changed, and the whole map only where that is shorter.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from zkv.core.shardmap import Delta, ShardMap

SHARD_BYTES: Final = 24
"""About the size of a shard's entry in a whole map."""


class DeltaCache:
    """The deltas that led to the present map, newest last. Together they are no longer than the map."""

    __slots__ = ("_bytes", "_deltas")

    def __init__(self) -> None:
        self._deltas: deque[tuple[int, bytes]] = deque()
        """(version it starts from, packed body), without gaps."""
        self._bytes = 0

    def add(self, delta: Delta, packed: bytes, map: ShardMap) -> None:
        """Add `delta`, which has just led to `map`. `packed` is its body as sent."""
        self._deltas.append((delta.base, packed))
        self._bytes += len(packed)
        while self._bytes > SHARD_BYTES * len(map.shards) and self._deltas:
            self._bytes -= len(self._deltas.popleft()[1])

    def clear(self) -> None:
        """Drop all deltas, because a whole map has replaced the former one."""
        self._deltas.clear()
        self._bytes = 0

    def since(self, version: int) -> list[bytes]:
        """Return the bodies that lead from map `version` to the present one, in order. Return none if one of them is
        missing, or if `version` is 0 (no map)."""
        if not version or not self._deltas or version < self._deltas[0][0]:
            return []
        return [packed for base, packed in self._deltas if base >= version]
