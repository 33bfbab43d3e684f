"""An exclusive lock on a directory, which can be taken again if the lock file is deleted."""

from __future__ import annotations

import os
from pathlib import Path

from zkv.runtime.files.directories import make_directory
from zkv.runtime.files.lock import open_locked


class DirectoryLock:
    """Locks the file `lock` in a directory with flock. The kernel releases the lock when the process exits."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "lock"
        self._fds: list[int] = []
        """The locked files, the current one last. Earlier ones were moved away with files that may still be in use."""

    @property
    def is_held(self) -> bool:
        """Whether the file that is now at the lock's path is the one that this object has locked."""
        try:
            return bool(self._fds) and os.path.samestat(os.fstat(self._fds[-1]), self._file.stat())
        except OSError:
            return False

    def take(self) -> None:
        """Create the directory and lock it, unless it is held already.

        Raises BlockingIOError if another process has the lock, and OSError if the directory cannot be used.
        """
        if self.is_held:
            return
        make_directory(self._file.parent)
        fd = open_locked(self._file)
        for deleted in [fd for fd in self._fds if not os.fstat(fd).st_nlink]:
            self._fds.remove(deleted)
            os.close(deleted)
        self._fds.append(fd)

    def close(self) -> None:
        """Release the lock."""
        while self._fds:
            os.close(self._fds.pop())
