"""The rule for room on a disk: what gives way as the free space falls (SAFETY 71).

Every process applies the same thresholds to the free space of the file system, so processes that share a disk need no
coordination. What must continue on a disk without any free space has a reserve (`zkv.runtime.files.reserve`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

MIB: Final = 1024 * 1024


class Thresholds(NamedTuple):
    """The free space that each use of the disk must leave, from the first to give way to the last."""

    copies_bytes: int
    """For data that exists elsewhere too: backups, stale copies, and the overwritten entries in a WAL."""
    writes_bytes: int
    """For the writes of clients, other than deletes. Below this, the disk counts as full."""
    backfills_bytes: int
    """For backfills. They may go further than writes, so that a node that was full can get all its data back."""


LEAVE_FREE: Final = Thresholds(copies_bytes=80 * MIB, writes_bytes=64 * MIB, backfills_bytes=32 * MIB)
