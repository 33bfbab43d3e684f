"""Keep zeros after the last record of the active segment, which makes the syncs of small appends cheaper.

A sync after an ordinary append must store the file's new size and blocks besides the data. After a write over zeros
that are on disk already, it stores only the data. A reader stops at the zeros, as at those that a power failure leaves.

Invariant: the file grows only by appends, and the zeros are removed before the segment is finished or closed. A file
that another program has truncated therefore stays too short, although the records are written at fixed offsets. An
older copy that is written over the file may have the same size, so the records that replaced zeros are read back too.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from contextlib import suppress
from typing import Final

from zkv.runtime.wal.segments import ZERO_TAIL_BYTES

SMALL_BYTES: Final = ZERO_TAIL_BYTES // 8
"""For a longer record, writing zeros first would cost more than it saves."""
_ZEROS: Final = bytes(ZERO_TAIL_BYTES)


class ZeroTail:
    """The zeros at the end of one WAL. Only `check` may be called beside the writing thread. Methods raise OSError."""

    def __init__(self) -> None:
        self.end = 0
        """The size of the file with the zeros, or 0 if it has none."""
        self.records = bytearray()
        """What has replaced the zeros so far. The writer adds each record after it has written it."""
        self._begin = 0
        self._fd = -1
        self._lock = threading.Lock()
        """Keeps `check` from inspecting a file whose zeros are being added or removed."""

    def add(self, fd: int, records_end: int) -> None:
        """Append zeros to a file that has none if there is room, and make the next writes replace them."""
        written = 0
        with suppress(OSError):  # the record's own write reports the error, or makes room
            written = os.write(fd, _ZEROS)
        if written:
            with self._lock:
                self._fd = fd
                self._begin = records_end
                self.records = bytearray()
                self.end = records_end + written
            fcntl.fcntl(fd, fcntl.F_SETFL, 0)
            os.lseek(fd, records_end, os.SEEK_SET)

    def remove(self, records_end: int) -> None:
        """Truncate the file after its records if it has zeros, and make the next writes append to it."""
        if not self.end:
            return
        self.check()  # otherwise the truncation could extend the file, and hide the damage
        with self._lock:
            self.end = 0
        fcntl.fcntl(self._fd, fcntl.F_SETFL, os.O_APPEND)
        os.ftruncate(self._fd, records_end)

    def check(self) -> None:
        """Raise OSError if another program has truncated the file, or overwritten the recent records."""
        with self._lock:
            if not self.end:
                return
            if os.fstat(self._fd).st_size < self.end:
                raise OSError(errno.EIO, "its last segment was truncated")
            records = bytes(self.records)
            if os.pread(self._fd, len(records), self._begin) != records:
                raise OSError(errno.EIO, "its last segment was overwritten")
