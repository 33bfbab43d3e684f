"""Apply the rules of `budget` to a disk that the runtime reports as full (SAFETY 71).

No ordinary write fits, and evictions would not help. Workers may use the space that is left for backfills, so deletes
still come last. A pop frees nothing at once, and its caller may have to record the item. A pop is therefore admitted
only while its items fit into the first half of the room for workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from zkv.core.limits import HALF_EXCESS, MIB
from zkv.core.node.memory.budget import Budget, Demand
from zkv.core.node.memory.growth import size_in_memory
from zkv.core.node.storage.locks import Key

WORKER_BYTES: Final = 4 * MIB
"""The end of the space for backfills that counts as the room for workers. They use whatever precedes it as well."""


class DiskBudget(Budget):
    """The disk of one node. It is asked only while it is full."""

    max_bytes = 0
    worker_bytes = WORKER_BYTES

    @property
    def details(self) -> list[int]:
        """An empty list, by which a client recognises a full disk."""
        return []

    def growth(self, shard: int, key: Key, old: Sequence[Any], new: Sequence[Any]) -> int:
        """Return the size of the new entry. The old one remains on the disk until compaction."""
        return size_in_memory(key, *new)

    def has_spare_room(self, growth: int) -> bool:
        """Return False, because a full disk takes no optional data."""
        return False

    def borrowed_bytes(self, growth: int, holder: bytes | None = None) -> float:
        """Return how much of the room for workers would be in use after a write. That is negative before it begins."""
        left_bytes = self.state.wal.backfill_bytes
        return -inf if left_bytes is None else growth + self.worker_bytes - left_bytes

    def _lacking_bytes(self, growth: int, holder: bytes | None = None) -> float:
        return growth

    def _excess_for(self, demand: Demand) -> float:
        if not demand.pops:
            return demand.excess
        if demand.adds_data and not demand.excess:
            return 0  # a pop does not excuse the other writes of its transaction
        return HALF_EXCESS
