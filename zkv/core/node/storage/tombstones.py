"""Track tombstones by age, so that `tombstone_gc` can drop the old ones (SAFETY 10, 20, 21).

A delete leaves a *tombstone*, a version without a value, so that an older entry cannot reappear under its key.
Tombstones are queued as the columns in which they arrived, oldest first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart

DROPPED_AT_ONCE: Final = 512
"""Minimum number of tombstones checked per drop. This is about half a millisecond of work."""


class TombstoneBatch(NamedTuple):
    """Tombstones that were created together."""

    at_ms: float
    columns: bytes
    """Shards, versions and keys as MessagePack. As objects they would take nearly as much memory as the tombstones."""

    @classmethod
    def of(cls, at_ms: float, *columns: Sequence[Any]) -> TombstoneBatch:
        """Return a batch with the given columns packed."""
        return cls(at_ms, wire.pack(list(map(list, columns))))


class Tombstones:
    """The tombstones of one node."""

    def __init__(self, keep_ms: float) -> None:
        """Create empty queues. `keep_ms` is how long the tombstones of client deletes are kept."""
        self.keep_ms = keep_ms
        self.deleted: deque[TombstoneBatch] = deque()
        """The tombstones of client deletes."""
        self.removed: deque[TombstoneBatch] = deque()
        """The tombstones of the entries that this node has expired or evicted as a primary."""
        self.removed_at_backup: deque[TombstoneBatch] = deque()
        """The tombstones of the entries that other primaries have expired or evicted."""

    def add_deleted(self, now_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any]) -> None:
        """Queue the tombstones of client deletes."""
        for first in range(0, len(keys), DROPPED_AT_ONCE):
            last = first + DROPPED_AT_ONCE
            self.deleted.append(TombstoneBatch.of(now_ms, shards[first:last], versions[first:last], keys[first:last]))

    def add_removed(self, now_ms: float, part: WritesPart, *, here: bool) -> None:
        """Queue the tombstones of expired or evicted entries. `here` means that this node is their primary."""
        batch = TombstoneBatch.of(now_ms, part.shards, part.versions, part.keys)
        (self.removed if here else self.removed_at_backup).append(batch)
