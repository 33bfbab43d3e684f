"""Apply the rules of `budget` to a disk that the runtime reports as full (SAFETY 71).

No ordinary write fits, and evictions would not help. Workers may use the space that is left for backfills, so deletes
still come last. A pop frees nothing at once, and its caller may have to record the item. A pop is therefore admitted
only while its items, and those of earlier pops that are not recorded yet, fit into the first half of the room for
workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from zkv.core.limits import HALF_EXCESS, MIB
from zkv.core.node.memory.budget import Budget, Demand
from zkv.core.node.memory.growth import size_in_memory
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key

WORKER_BYTES: Final = 4 * MIB
"""The end of the space for backfills that counts as the room for workers. They use whatever precedes it as well."""
RECORD_MS: Final = 5000.0
"""How long after the last pop its callers are expected to record their items."""


class DiskBudget(Budget):
    """The disk of one node. It is asked only while it is full."""

    max_bytes = 0
    worker_bytes = WORKER_BYTES

    def __init__(self, state: NodeState) -> None:
        super().__init__(state)
        self._unrecorded_bytes = 0
        """The size of the popped items, minus what workers have written since."""
        self._popped_ms = -inf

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

    def fits(self, growth: int, demand: Demand) -> bool:
        """Return whether a write is admitted, and count the items that workers have yet to record."""
        if self.state.now_ms - self._popped_ms > RECORD_MS:
            self._unrecorded_bytes = 0
        if not super().fits(growth + self._owed_bytes(demand), demand):
            return False
        if demand.pops:
            self._unrecorded_bytes += max(0, growth)
            self._popped_ms = self.state.now_ms
        else:
            self._unrecorded_bytes = max(0, self._unrecorded_bytes - max(0, growth))
        return True

    def _owed_bytes(self, demand: Demand) -> int:
        """Return the space that a pop must leave for the records of earlier ones. All replicas may share this disk."""
        return self.state.settings.replicas * self._unrecorded_bytes if demand.pops else 0

    def _lacking_bytes(self, growth: int, holder: bytes | None = None) -> float:
        return growth

    def _excess_for(self, demand: Demand) -> float:
        if not demand.pops:
            return demand.excess
        if demand.adds_data and not demand.excess:
            return 0  # a pop does not excuse the other writes of its transaction
        return HALF_EXCESS
