"""Keep the reserves with which a WAL continues on a disk that has no free space (SAFETY 71).

One reserve is for appends: the writes that are in flight when the disk fills, deletes and shard maps. The other is for
compaction, which must copy up to a whole segment before it can delete that segment. They are separate so that appends
cannot take the room in which the node makes more.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from zkv.core.disk_room import MIB
from zkv.runtime.files.reserve import Reserve

APPEND_RESERVE_BYTES: Final = 8 * MIB
COMPACTION_MARGIN_BYTES: Final = 2 * MIB
"""The reserve for compaction is this much larger than the largest segment, for the headers of new segments."""


class NoRoom(OSError):
    """A write has found no room, and has left the WAL as it was."""


class WalReserves:
    """The two reserves of one WAL."""

    def __init__(self, directory: Path) -> None:
        self.appends = Reserve(directory)
        self.compaction = Reserve(directory)

    def refill(self, segment_bytes: int, leave_bytes: int) -> None:
        """Resize the reserves for a WAL whose largest segment has this size, as far as `leave_bytes` stay free."""
        self.compaction.resize(segment_bytes + COMPACTION_MARGIN_BYTES, leave_bytes=leave_bytes)
        self.appends.resize(APPEND_RESERVE_BYTES, leave_bytes=leave_bytes)

    def size(self, *, both: bool) -> int:
        """Return what is left of the reserve for appends, or of both."""
        return self.appends.bytes + both * self.compaction.bytes

    def release(self, size: int, *, both: bool) -> bool:
        """Release room for a write of this size, or a part of it. Return False if it cannot fit."""
        return size <= self.size(both=both) and ((both and self.compaction.release(size)) or self.appends.release(size))

    def close(self) -> None:
        """Give both reserves back, until the next `refill`."""
        self.appends.close()
        self.compaction.close()
