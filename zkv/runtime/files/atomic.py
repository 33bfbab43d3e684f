"""Atomic and durable replacement of files.

A rename alone is atomic for readers, but after a power failure the new name may refer to an empty file. The content is
therefore synced before the rename, and the directory after it.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from zkv.runtime.system import sync_file

TEMPORARY_SUFFIX: Final = ".new"
"""Suffix of a file that is still being written. A process that is killed may leave one behind."""


def write_atomically(
    path: Path, content: str | bytes, *, replace: bool = True, keep_access: bool = False, sync: bool = True
) -> None:
    """Write a file with mode 0600, so that readers and a restarted process see either the new or the old content.

    With `replace=False`, an existing file raises FileExistsError. With `keep_access`, the new file inherits the owner,
    the group and the group's read permission from the file that it replaces. `sync=False` skips the wait for the disk;
    use it for files that describe running processes, which do not survive a power failure anyway. Raises OSError.
    """
    temporary = path.with_name(f"{path.name}.{os.urandom(4).hex()}{TEMPORARY_SUFFIX}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            file.flush()
            if keep_access and path.exists():
                _copy_access(path.stat(), file.fileno())
            if sync:
                sync_file(file.fileno())
        if replace:
            os.replace(temporary, path)
        else:
            os.link(temporary, path)  # unlike a rename, this fails if the file exists
    finally:
        with suppress(OSError):
            temporary.unlink()
    if sync:
        sync_path(path.parent)


def _copy_access(previous: os.stat_result, fd: int) -> None:
    try:
        os.fchown(fd, previous.st_uid, previous.st_gid)
    except PermissionError:
        # A group that may write shares the file, as in a pod whose user id changes between starts.
        if not previous.st_mode & stat.S_IWGRP:
            raise
        os.fchown(fd, -1, previous.st_gid)
    os.fchmod(fd, previous.st_mode & 0o640)


def sync_path(path: Path) -> None:
    """Sync a file, or the entries of a directory, to disk. Raises OSError."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except PermissionError:
        if path.is_dir():  # a directory that may be written but not listed cannot be synced
            return
        raise
    try:
        sync_file(fd)
    finally:
        os.close(fd)
