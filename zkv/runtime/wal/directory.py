"""Name and check the files in the data directory of a running node. `zkv.runtime.wal.segments` lists them."""

from __future__ import annotations

import errno
import logging
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.errors import UsageError
from zkv.migrations.node_directories import convert_node_directory, stored_format
from zkv.runtime.files.atomic import TEMPORARY_SUFFIX, sync_path, write_atomically
from zkv.runtime.files.directories import make_directory
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.files.ownership import check_owner
from zkv.runtime.files.places import DEFAULT_SECRET_MARKER, VOLUME_ENTRIES
from zkv.runtime.wal import node_options
from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.directory_lock import DirectoryLock, is_same
from zkv.runtime.wal.segments import FORMAT_LINE, INCOMPLETE, segment_name

logger = logging.getLogger("zkv.node")

TIMESTAMP_NS: Final = 2 * 10**9
"""Two changes of a directory may get the same timestamp if they are less than this apart."""


class WalDirectory:
    """The files of one WAL, apart from the content of its segments and its extent. The methods raise OSError."""

    def __init__(self, path: Path, lock: DirectoryLock, options: str) -> None:
        """Create the directory if it is missing, take `lock`, and give the directory the current format.

        Raises UsageError, and changes nothing, if the directory is not zkv's, has an unknown format or is in use.
        Raises ZkvError if it cannot be converted.
        """
        self.path = path
        self.lock = lock
        self._options = options
        self._name = str(path)
        self._linked_at: tuple[int, int] | None = None
        """The directory's inode and time of change when `check_linked` last inspected the segment."""
        make_directory(path)
        if stored_format(path) is None:
            _check_not_foreign(path)
        check_owner(path / "format")
        lock.take()
        convert_node_directory(path)
        if stored_format(path) is None:
            write_atomically(path / "format", FORMAT_LINE)
            with suppress(PermissionError):
                sync_path(path.parent)

    def file(self, number: int) -> Path:
        """Return the path of a segment."""
        return self.path / segment_name(number)

    def record_options(self) -> None:
        """Store the node's options, unless the file already has them."""
        if not self._options:
            return
        file = self.path / node_options.FILE_NAME
        is_current = file.exists() and file.read_bytes() == self._options.encode()
        if not is_current:
            write_atomically(file, self._options)

    def move_aside(self, files: list[Path]) -> None:
        """Move segments that do not belong to the WAL into a new subdirectory."""
        if files:
            aside = layout.move_aside(self.path, files)
            sync_path(self.path)
            logger.warning("segments that do not belong to the WAL in %s were moved to %s", self.path, aside)

    def check_files(self, active_number: int, written: os.stat_result) -> None:
        """Raise OSError if the disk became read-only, or the active segment or a small file was deleted or replaced.

        `written` describes the file to which the writer appends.
        """
        if os.statvfs(self.lock.fd).f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        # An idle node does little else, so build the paths as text, which takes half the time.
        active = f"{self.path}/{segment_name(active_number)}"
        if not self.lock.is_held() or not is_same(written, active):
            raise FileNotFoundError(errno.ENOENT, "its files were deleted or replaced")
        for name in ("format", "extent"):
            os.stat(f"{self.path}/{name}")

    def check_linked(self, number: int, fd: int) -> None:
        """Raise OSError if the active segment, which is open as `fd`, was deleted or replaced. Call it after a sync.

        Either would change the directory, so the segment is inspected only then. After an inspection, Linux gives the
        file a new timestamp with its next write, and some file systems store that in the next sync.
        """
        try:
            status = os.stat(self._name)
        except FileNotFoundError:  # the directory was deleted or moved
            self._linked_at = None
        else:
            state = status.st_ino, status.st_ctime_ns
            if state == self._linked_at:
                return
            is_settled = time.time_ns() - status.st_ctime_ns > TIMESTAMP_NS
            self._linked_at = state if is_settled else None
        if not os.fstat(fd).st_nlink:
            self._linked_at = None
            raise FileNotFoundError(errno.ENOENT, f"{segment_name(number)} was deleted")

    def check_sizes(self, needed: list[tuple[int, int]], watchdog: DiskWatchdog) -> None:
        """Raise OSError if a segment is missing, or differs from its (number, bytes).

        The first of `needed` is the active segment, which may be longer.
        """
        active, _ = needed[0]
        for number, size in needed:
            name = segment_name(number)
            with watchdog.checks:  # one by one, because in a busy node each call waits for the interpreter's lock
                found = os.stat(f"{self.path}/{name}").st_size
            if found < size:
                raise OSError(errno.EIO, f"{name} was truncated")
            if found > size and number != active:  # for example by an older copy that still has its zeros
                raise OSError(errno.EIO, f"{name} was overwritten")

    def remove_wal(self) -> None:
        """Delete the segments, and the files that describe them."""
        for file in (*layout.segment_files(self.path).values(), self.path / "extent", self.path / INCOMPLETE):
            file.unlink(missing_ok=True)


def _check_not_foreign(path: Path) -> None:
    """Raise UsageError if a directory without a format has files, but no WAL."""
    names = {file.name for file in path.iterdir() if file.suffix != TEMPORARY_SUFFIX}
    names -= {"format", "lock", INCOMPLETE, node_options.FILE_NAME, DEFAULT_SECRET_MARKER, *VOLUME_ENTRIES}
    if names and "extent" not in names and not layout.segment_files(path):
        raise UsageError(f"{path} is not a zkv data directory (it contains {min(names)}): choose another --data-dir")
