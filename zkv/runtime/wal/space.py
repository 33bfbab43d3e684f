"""Keep the reserves with which a WAL continues on a disk that has no free space (SAFETY 71).

One reserve is for appends: the writes that are in flight when the disk fills, deletes and shard maps. The other is for
compaction, which must copy up to a whole segment before it can delete that segment. They are separate so that appends
cannot take the room in which the node makes more.

A node learns of a *hidden limit*, such as a quota, only when the file system refuses space that it shows as free. From
then on, the node keeps no retired segments, and it holds a third reserve, the *spare*. Other nodes under the same quota
may still keep theirs. The spare takes this node's writes until those nodes have been refused too, and have made room.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from zkv.core.disk_room import LEAVE_FREE, MIB
from zkv.runtime.files.reserve import KEPT_FILES, Reserve, is_short_of_space

logger = logging.getLogger("zkv.node")

APPEND_RESERVE_BYTES: Final = 8 * MIB
SPARE_BYTES: Final = 8 * MIB
COMPACTION_MARGIN_BYTES: Final = 2 * MIB
"""The reserve for compaction is this much larger than the largest segment, for the headers of new segments."""


class NoRoom(OSError):
    """A write has found no room, and has left the WAL as it was."""


class WalReserves:
    """The reserves of one WAL."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.appends = Reserve(directory)
        self.compaction = Reserve(directory)
        self.spare = Reserve(directory)
        """Empty unless there is a hidden limit. Using it does not make the disk count as full."""
        self.has_hidden_limit = False

    def refill(self, segment_bytes: int, leave_bytes: int) -> None:
        """Resize the reserves for a WAL whose largest segment has this size, as far as `leave_bytes` stay free."""
        self.compaction.resize(segment_bytes + COMPACTION_MARGIN_BYTES, leave_bytes=leave_bytes)
        self.appends.resize(APPEND_RESERVE_BYTES, leave_bytes=leave_bytes)
        if self.compaction.is_refused or self.appends.is_refused:
            self.on_refusal()
        elif self.has_hidden_limit:
            self.spare.resize(SPARE_BYTES, leave_bytes=LEAVE_FREE.copies_bytes)

    def on_refusal(self) -> None:
        """Record that the file system has just refused space."""
        if self.has_hidden_limit or is_short_of_space(self._directory):
            return
        self.has_hidden_limit = True
        logger.warning("the disk of %s has refused space that it shows as free, as under a quota", self._directory)

    def size(self, *, both: bool) -> int:
        """Return what is left of the reserve for appends, or of both."""
        if both:
            return self.appends.bytes + self.compaction.bytes
        return self.appends.bytes

    def release(self, size: int, *, both: bool) -> bool:
        """Release room for a write of this size, or a part of it. Return False if it cannot fit."""
        if size > self.size(both=both):
            return False
        if both and self.compaction.release(size):
            return True
        return self.appends.release(size)

    def keep_if_needed(self) -> None:
        """Hold the space for appends and compaction until the next start, if that start might not find it."""
        if self.has_hidden_limit or is_short_of_space(self._directory):
            for reserve, name in zip((self.appends, self.compaction), KEPT_FILES, strict=True):
                reserve.keep(name)

    def close(self) -> None:
        """Give all reserves back, until the next `refill`."""
        self.spare.close()
        self.appends.close()
        self.compaction.close()
