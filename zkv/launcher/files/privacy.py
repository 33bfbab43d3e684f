"""Closes an existing run or data directory to other accounts.

The launcher's umask protects what is created from now on. This module covers what an earlier start, a copy or the
user's `mkdir` has left open. A data directory may also hold other files, such as a whole home directory, so only
zkv's own entries are changed, and the directory itself only if it has no others.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from zkv.runtime.files.places import VOLUME_ENTRIES

RUN_ENTRIES: Final = (
    *("lock", "control.sock", "cluster.json*", "cuts.json*", "last-start.json*", "secret", "user-*.secret"),
    *("*.log", "*.log.*", "*.remote.txt", "*.used", "data", "state", "reshard", "ssh", "slurm"),
)
DATA_ENTRIES: Final = (
    *("lock", "plan.json*", "places.json*", "secret", "client.secret", "shard-map*.json", ".zkv-*"),
    *("manager", "server[0-9]*"),
)
_OF_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO


def make_private(directory: Path, own_entries: Sequence[str]) -> None:
    """Remove the permissions of other accounts from the entries that match the patterns. Raises OSError."""
    has_other_files = False
    for entry in directory.iterdir():
        if any(fnmatch(entry.name, pattern) for pattern in own_entries):
            _restrict(entry)
        elif entry.name not in VOLUME_ENTRIES:
            has_other_files = True
    is_shared = bool(directory.stat().st_mode & stat.S_ISVTX)  # like /tmp
    if not has_other_files and not is_shared:
        _restrict(directory.resolve())


def _restrict(path: Path) -> None:
    """Leave only the owner's permissions. Nothing below a private directory can be reached, whatever its mode."""
    with suppress(OSError):  # some file systems have no modes
        found = path.lstat()
        is_own = found.st_uid == os.geteuid()  # a volume of Kubernetes belongs to root, and is used through its group
        if is_own and found.st_mode & _OF_OTHERS and not stat.S_ISLNK(found.st_mode):
            path.chmod(stat.S_IMODE(found.st_mode) & ~_OF_OTHERS)
