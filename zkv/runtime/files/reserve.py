"""Hold disk space in advance, so that a process can still write after another one has filled the disk."""

from __future__ import annotations

import errno
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from zkv.core.disk_room import LEAVE_FREE
from zkv.runtime.system import allocate, give_name, open_unnamed

NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
UNIT_BYTES: Final = 64 * 1024
"""A reserve changes by multiples of this size, which cover whole blocks."""
UNRESERVED_BYTES: Final = 8 * 1024 * 1024
"""The free space that reserves should leave as they grow, so that further processes can start on the same disk."""
KEPT_FILES: Final = ("reserve", "reserve2")
"""The files in which a stopped process keeps its reserves. They have no content of any value."""
UNLIMITED_BYTES: Final = 2**60
"""The free space that is assumed for a file system that reports no size, such as ramfs or some FUSE file systems."""


def free_bytes(file: int | Path) -> int:
    """Return the free space of the file system that holds a descriptor or path. Raises OSError.

    A write may find less: most quotas do not show here, and neither does the limit of a file system without a size.
    """
    found = os.statvfs(file)
    if not found.f_blocks:
        return UNLIMITED_BYTES
    return found.f_bavail * found.f_frsize


class Reserve:
    """Space that is allocated to a file without a name, so that no backup copies it and it ends with the process.

    No method raises OSError, and any thread may call them. Another process can take released space first, and a
    copy-on-write file system may release it late or never have allocated it. Callers must still handle ENOSPC.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()
        self.bytes = 0
        self.is_refused = False
        """Whether the file system has refused the last growth although it showed free space, as under a quota."""

    def resize(self, size: int, *, leave_bytes: int = 0) -> None:
        """Shrink to `size`, or grow towards it as far as that leaves `leave_bytes` free."""
        size = _round_up(size)
        if size <= self.bytes:
            self.release(self.bytes - size)
            self.is_refused = False
            return
        with self._lock, suppress(OSError):
            self._file = self._file or open_unnamed(self._directory)
            fd = self._file.fileno()
            is_refused = False
            units = min(size - self.bytes, free_bytes(fd) - leave_bytes) // UNIT_BYTES
            end = self.bytes + units * UNIT_BYTES
            while units > 0 and self.bytes + units * UNIT_BYTES <= end:
                try:
                    allocate(fd, self.bytes, units * UNIT_BYTES)
                    self.bytes += units * UNIT_BYTES
                except OSError as error:
                    self._truncate()
                    is_refused = error.errno in NO_SPACE
                units //= 2
            self.is_refused = is_refused

    def release(self, size: int) -> bool:
        """Give `size` bytes back to the file system, or all that are left. Return whether there were any."""
        with self._lock:
            released = min(self.bytes, _round_up(size))
            if released:
                self.bytes -= released
                self._truncate()
        return released > 0

    def _truncate(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.truncate(self.bytes)

    def close(self) -> None:
        """Give all space back. A later `resize` allocates it again."""
        with self._lock, suppress(OSError):
            file = self._file
            self._file = None
            self.bytes = 0
            if file is not None:
                file.close()

    def keep(self, name: str) -> None:
        """Close the reserve, and hold its space until the next start in the file `name`, one of `KEPT_FILES`."""
        size = self.bytes
        if self._file is None or not size:
            return
        try:
            give_name(self._file, self._directory / name)
        except OSError:  # the space must be allocated again, and another process may take it first
            self.close()
            with suppress(OSError), open(self._directory / name, "wb") as file:
                allocate(file.fileno(), 0, min(size, free_bytes(self._directory)))
        self.close()


def is_short_of_space(directory: Path) -> bool:
    """Return whether the free space is so low that a process should keep its reserves when it stops."""
    try:
        return free_bytes(directory) < LEAVE_FREE.copies_bytes
    except OSError:
        return False


def release_kept_space(directory: Path) -> None:
    """Free what `Reserve.keep` has held."""
    for name in KEPT_FILES:
        with suppress(OSError):
            (directory / name).unlink()


def _round_up(size: int) -> int:
    return -(-size // UNIT_BYTES) * UNIT_BYTES
