"""Cache the most recent deltas of the shard map, encoded, for processes that are a few versions behind.

Many processes learn of a new map from a frame header before the manager's broadcast arrives, and pull the map from the
frame's sender (SAFETY 4). This happens at every change, while they are serving. The reply therefore contains only the
deltas, unless the whole map is smaller.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from zkv.core.shardmap import Delta, ShardMap

SHARD_BYTES: Final = 24
"""Approximate size of a shard's entry in an encoded map."""


class DeltaCache:
    """The deltas that led to the current map, newest last. Their total size does not exceed that of the map."""

    __slots__ = ("_bytes", "_deltas")

    def __init__(self) -> None:
        self._deltas: deque[tuple[int, bytes]] = deque()
        """(base version, encoded body) of consecutive deltas."""
        self._bytes = 0

    def add(self, delta: Delta, packed: bytes, map: ShardMap) -> None:
        """Add `delta`, which has just produced `map`. `packed` is its encoded body."""
        self._deltas.append((delta.base, packed))
        self._bytes += len(packed)
        while self._bytes > SHARD_BYTES * len(map.shards) and self._deltas:
            self._bytes -= len(self._deltas.popleft()[1])

    def clear(self) -> None:
        """Drop all deltas, because a whole map has replaced the previous one."""
        self._deltas.clear()
        self._bytes = 0

    def since(self, version: int) -> list[bytes]:
        """Return the encoded deltas from map `version` to the current map, in order.

        Return an empty list if one of them is missing, or if `version` is 0 (no map).
        """
        if not version or not self._deltas or version < self._deltas[0][0]:
            return []
        return [packed for base, packed in self._deltas if base >= version]
