"""The rule for room on a disk, and the states of a node's WAL (SAFETY 71).

Every process applies the same thresholds to the free space of the file system, so processes that share a disk need no
coordination. What must continue on a disk without any free space has a reserve (`zkv.runtime.files.reserve`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

MIB: Final = 1024 * 1024

FULL: Final = "full"
"""The WAL is up to date, but the node refuses ordinary writes (`zkv.core.node.memory.disk_budget`)."""
PAUSED: Final = "paused"
"""The newest records wait in memory for room. The WAL has every committed write."""
HUNG: Final = "hung"
"""The newest records wait in memory, because the disk does not answer. The WAL has every committed write."""
WAITING: Final = frozenset((PAUSED, HUNG))
"""The states in which a node holds up its shards, until its disk works again or the manager suspends it."""

AMPLE_FACTOR: Final = 16
"""Backfills are not limited while this multiple of `Thresholds.writes_bytes` is free."""


class Room(NamedTuple):
    """What the free space of a disk allows a node to do."""

    is_short: bool = False
    """Whether the node must give up what it can do without."""
    is_full: bool = False
    """Whether it refuses ordinary writes."""
    backfill_bytes: int | None = None
    """How much it may receive in backfills, or None for any amount."""
    delays_deletes: bool = False
    """Whether even deletes wait while compaction is making room."""


class Thresholds(NamedTuple):
    """The space that each use of the disk must leave, from the first to give way to the last."""

    copies_bytes: int
    """For data that exists elsewhere too: backups, stale copies, and the overwritten entries in a WAL."""
    writes_bytes: int
    """For the ordinary writes of clients. Below this, the disk counts as full."""
    backfills_bytes: int
    """For backfills, so that a node that was full can get all its data back, and for the writes of workers."""
    deletes_bytes: int
    """For deletes, as long as compaction is making room. Otherwise they may use everything."""

    def room(self, free_bytes: int, reserved_bytes: int) -> Room:
        """Apply the rule. The last two thresholds count what is left of the node's reserve for appends as free."""
        usable_bytes = free_bytes + reserved_bytes
        is_ample = free_bytes >= AMPLE_FACTOR * self.writes_bytes
        return Room(
            is_short=free_bytes < self.copies_bytes,
            is_full=free_bytes < self.writes_bytes,
            backfill_bytes=None if is_ample else max(0, usable_bytes - self.backfills_bytes),
            delays_deletes=usable_bytes < self.deletes_bytes,
        )


LEAVE_FREE: Final = Thresholds(
    copies_bytes=80 * MIB, writes_bytes=64 * MIB, backfills_bytes=5 * MIB, deletes_bytes=4 * MIB
)
