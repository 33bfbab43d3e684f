"""Name, migrate and check the files in the data directory of a running node. `zkv.runtime.wal.segments` lists them."""

from __future__ import annotations

import errno
import logging
import os
from pathlib import Path

from zkv.runtime.files.atomic import sync_path, write_atomically
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.wal import node_options
from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.directory_lock import DirectoryLock, check_format, is_same
from zkv.runtime.wal.segments import FORMAT, INCOMPLETE, segment_name

logger = logging.getLogger("zkv.node")


class WalDirectory:
    """The files of one WAL, apart from the content of its segments and its extent. The methods raise OSError.

    It has no lock against other threads. The writer keeps `upgrade_format` and `check_files` from overlapping.
    """

    def __init__(self, path: Path, lock: DirectoryLock, options: str) -> None:
        """Create the directory if it is missing, and take `lock`. Raises UsageError if it is not zkv's, or in use."""
        self.path = path
        self.lock = lock
        self._options = options
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.format = check_format(path)
        self.is_marked = (path / "format").read_text() == layout.MARKED_FORMAT_LINE
        """Whether releases before 0.6 refuse the directory."""
        lock.take()

    def file(self, number: int) -> Path:
        """Return the path that a segment has in the current format."""
        return self.path / segment_name(number, self.format)

    def upgrade_format(self) -> None:
        """Migrate the directory to the newest format."""
        foreign = [file for file in layout.all_segment_files(self.path) if file != self.file(int(file.stem))]
        self.move_aside(foreign)
        # Write `format` first: an earlier release must reject the directory before any segment is renamed.
        write_atomically(self.path / "format", layout.format_line(FORMAT))
        self.format = FORMAT
        self.rename_segments()

    def mark_format(self) -> None:
        """Make releases before 0.6 refuse the directory."""
        write_atomically(self.path / "format", layout.MARKED_FORMAT_LINE)
        self.is_marked = True

    def record_format(self) -> None:
        """Write the file `format` again, because it may have been lost."""
        line = layout.MARKED_FORMAT_LINE if self.is_marked else layout.format_line(self.format)
        write_atomically(self.path / "format", line)

    def record_options(self) -> None:
        """Store the node's options, unless the file already has them."""
        if not self._options:
            return
        file = self.path / node_options.FILE_NAME
        is_current = file.exists() and file.read_bytes() == self._options.encode()
        if not is_current:
            write_atomically(file, self._options)

    def rename_segments(self) -> None:
        """Give all segments the suffix of format 3. After a crash in between, the next run finishes the renaming."""
        for file in sorted(self.path.glob("[0-9]" * 8 + layout.SUFFIXES[2])):
            file.rename(self.file(int(file.stem)))
        sync_path(self.path)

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
        active = f"{self.path}/{segment_name(active_number, self.format)}"
        if not self.lock.is_held() or not is_same(written, active):
            raise FileNotFoundError(errno.ENOENT, "its files were deleted or replaced")
        for name in ("format", "extent"):
            os.stat(f"{self.path}/{name}")

    def check_sizes(self, needed: list[tuple[int, int]], first: int, watchdog: DiskWatchdog) -> None:
        """Raise OSError if a segment from number `first` on is missing, or shorter than its (number, bytes) says."""
        for number, size in needed:
            name = segment_name(number, self.format)
            with watchdog.checks:  # one by one, because in a busy node each call waits for the interpreter's lock
                if number >= first and os.stat(f"{self.path}/{name}").st_size < size:
                    raise OSError(errno.EIO, f"{name} was truncated")

    def remove_wal(self) -> None:
        """Delete the segments, and the files that describe them."""
        for file in (*layout.segment_files(self.path).values(), self.path / "extent", self.path / INCOMPLETE):
            file.unlink(missing_ok=True)
