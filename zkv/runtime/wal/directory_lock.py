"""Claim a data directory for one node, and record in its lock file who has used it (SAFETY 36)."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

from zkv.errors import UsageError
from zkv.runtime.files.lock import open_locked
from zkv.runtime.system import boot_id, sync_file
from zkv.runtime.wal.segments import COPY_MARK


class DirectoryLock:
    """The lock file of a data directory. The methods raise OSError."""

    def __init__(self, path: Path, durability: str) -> None:
        self._path = path
        self._durability = durability
        self.fd = -1

    def take(self) -> None:
        """Lock the directory. Raises UsageError if another node uses it."""
        try:
            self.fd = open_locked(self._path / "lock")
        except BlockingIOError:
            raise UsageError(
                f"another node uses the data directory {self._path}: stop it, or choose another one with --data-dir"
            ) from None

    def release(self) -> None:
        """Unlock the directory."""
        close_all(self.fd)
        self.fd = -1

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
        mark = COPY_MARK if is_copy else ""
        os.pwrite(self.fd, (mark + " ".join(self.identity())).ljust(100).encode(), 0)
        sync_file(self.fd)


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
