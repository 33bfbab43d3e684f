"""Exclusive file locks, with distinct errors for a lock that is held and a file system that cannot lock."""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

_UNSUPPORTED: Final = frozenset({errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOTSUP})
"""Lustre without the mount option `flock` returns ENOSYS, and NFS without its lock service returns ENOLCK."""


class LocksUnsupported(OSError):
    """The file system cannot lock files. `strerror` explains this to the user."""

    def __init__(self, number: int, path: Path) -> None:
        text = (
            f"its file system does not support file locks [{errno.errorcode[number]}]; use a local disk, mount "
            "Lustre with `-o flock`, or start the NFS lock service"
        )
        super().__init__(number, text, str(path))


def open_locked(path: Path, flags: int = os.O_RDWR) -> int:
    """Open or create a file, lock it with flock, and return the descriptor. Closing it releases the lock.

    Raises BlockingIOError if the lock is held, LocksUnsupported if the file system has no locks, and OSError otherwise.
    """
    fd = os.open(path, flags | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException as error:
        os.close(fd)
        if isinstance(error, OSError) and error.errno in _UNSUPPORTED:
            raise LocksUnsupported(error.errno, path) from None
        raise
    return fd


def check_record_locks(directory: Path) -> None:
    """Raise LocksUnsupported if files in the directory cannot have POSIX record locks, which SQLite uses."""
    number = None
    with suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            number = error.errno
    if number is not None and number in _UNSUPPORTED:
        raise LocksUnsupported(number, directory)
