"""Claim a data directory for one node, and record in its lock file who has used it (SAFETY 36)."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from zkv.errors import UsageError
from zkv.runtime.files.atomic import TEMPORARY_SUFFIX, sync_path, write_atomically
from zkv.runtime.files.lock import open_locked
from zkv.runtime.files.places import VOLUME_ENTRIES
from zkv.runtime.system import boot_id, sync_file
from zkv.runtime.wal import node_options
from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.segments import FORMAT, INCOMPLETE


class DirectoryLock:
    """The descriptors of a data directory and of its lock file. The methods raise OSError."""

    def __init__(self, path: Path, durability: str) -> None:
        self._path = path
        self._durability = durability
        self.fd = self._directory = -1

    def take(self) -> None:
        """Lock the directory that now has the path. Raises UsageError if another node uses it."""
        try:
            lock = open_locked(self._path / "lock")
        except BlockingIOError:
            raise UsageError(
                f"another node uses the data directory {self._path}: stop it, or choose another one with --data-dir"
            ) from None
        self.release()
        self.fd = lock
        self._directory = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def take_again(self) -> None:
        """Replace a lock that is no longer held. Raises UsageError if the path now leads to other data."""
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if layout.all_segment_files(self._path) and not is_same(os.fstat(self._directory), self._path):
            raise UsageError(f"{self._path} was replaced by a directory with other data")
        self.take()

    def release(self) -> None:
        """Close both descriptors."""
        close_all(self.fd, self._directory)
        self.fd = self._directory = -1

    def is_held(self) -> bool:
        """Return whether the locked file is still in its place."""
        return is_same(os.fstat(self.fd), f"{self._path}/lock")

    def identity(self) -> list[str]:
        """Return the lock file's inode, the machine's boot id and the durability."""
        return [str(os.fstat(self.fd).st_ino), _machine_boot_id(), self._durability]

    def signature(self) -> list[str]:
        """Return what the last run has written with `sign`."""
        return os.pread(self.fd, 200, 0).decode(errors="replace").split()

    def sign(self, *, is_copy: bool) -> None:
        """Write the `identity` into the lock file, so that the next run can detect a copy or a reboot."""
        mark = layout.COPY_MARK if is_copy else ""
        os.pwrite(self.fd, (mark + " ".join(self.identity())).ljust(100).encode(), 0)
        sync_file(self.fd)

    def mark_incomplete(self) -> None:
        """Create the marker `incomplete`, unless the directory has been deleted."""
        # Use the descriptor: the directory may have been moved, and another one may now have its name.
        if os.fstat(self._directory).st_nlink:
            os.close(os.open(INCOMPLETE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=self._directory))
            sync_file(self._directory)


def check_format(path: Path) -> int:
    """Return the directory's format, and correct its `format` file. Raises UsageError if it is not zkv's."""
    version = layout.read_format(path)
    files = layout.segment_files(path).values()
    if any(file.suffix == layout.SUFFIXES[FORMAT] for file in files):
        found = FORMAT  # in a copy, the `format` file may predate a migration
    elif version is not None:
        found = version
    elif files:
        found = 2
    else:
        found = FORMAT
    if version is None:
        names = {file.name for file in path.iterdir() if file.suffix != TEMPORARY_SUFFIX}
        names -= {"format", "lock", INCOMPLETE, node_options.FILE_NAME, *VOLUME_ENTRIES}
        has_new_segments = bool(files) and found == FORMAT
        is_a_wal = "extent" in names or has_new_segments
        if names and not is_a_wal:
            raise UsageError(
                f"{path} is not a zkv data directory (it contains {min(names)}): choose another --data-dir"
            )
    if found != version:
        write_atomically(path / "format", layout.format_line(found))
        with suppress(PermissionError):
            sync_path(path.parent)
    return found


def close_all(*fds: int) -> None:
    """Close the descriptors that are not negative, ignoring errors."""
    for fd in fds:
        if fd >= 0:
            with suppress(OSError):
                os.close(fd)


def is_same(opened: os.stat_result, path: Path | str) -> bool:
    """Return whether a path still names the file that was opened."""
    try:
        return os.path.samestat(opened, os.stat(path))
    except OSError:
        return False


def _machine_boot_id() -> str:
    """Return an id of the machine's current boot. If the system has none, return a value that never matches."""
    return boot_id() or f"unknown-{time.time_ns()}"
