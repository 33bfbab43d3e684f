"""Space out the slices in which a primary deletes members, so that clients' writes queue behind few of them."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.debts import Debt

INTERVAL_MS: Final = 2.0
BUSY_INTERVAL_MS: Final = 16.0
"""The interval after a slice for a group that had `BUSY_BATCHES` uncommitted batches. Waiting until it has fewer would
starve the cleanup, because busy writers always have some.
"""
BUSY_BATCHES: Final = 2


class SliceTimer:
    """Decides when one kind of cleanup runs its next slice."""

    def __init__(self, primary: Primary, debt: Debt) -> None:
        self._primary = primary
        self._debt = debt
        self.due_ms = -inf
        """The earliest time of the next slice, unless the debt is overdue. Read-only for other classes."""

    @property
    def is_due(self) -> bool:
        """Whether this step may run a slice."""
        return self._debt.is_overdue or self._primary.state.now_ms >= self.due_ms

    def begin(self, shards: Iterable[int]) -> None:
        """Record that a slice is about to write to these shards."""
        groups = map(self._primary.group_of.__getitem__, shards)
        is_busy = any(group is not None and len(group.pending) >= BUSY_BATCHES for group in groups)
        self.due_ms = self._primary.state.now_ms + (BUSY_INTERVAL_MS if is_busy else INTERVAL_MS)


def accepts_writes(primary: Primary, shard: int) -> bool:
    """Return whether the streams to a shard's replicas have room. If not, the writes of clients are refused too."""
    group = primary.group_of[shard]
    return group is not None and not primary.has_full_stream(group)
