"""Rules for the directories that users name: home directories, and the roots of volumes."""

from __future__ import annotations

import os
from typing import Final

from zkv.errors import SettingError

DEFAULT_SECRET_MARKER: Final = "default-secret"
"""The empty file in the directory of a server that has used the secret of its account."""
VOLUME_ENTRIES: Final = frozenset({"lost+found", ".snapshot", ".zfs"})
"""What file systems keep in the root of a volume. A directory that has only these counts as empty."""


def expand_home(path: str | os.PathLike[str]) -> str:
    """Replace a leading `~`. Raises SettingError if there is no home, instead of naming a directory called `~`."""
    expanded = os.path.expanduser(path)
    if expanded.partition("/")[0] == "~":
        raise SettingError(f"cannot find {expanded}, because this user has no home directory: give an absolute path")
    return expanded
