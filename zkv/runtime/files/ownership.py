"""Keep root from running a cluster on the files of another account.

All files are private, so their owner could not read those that root adds or replaces. Other accounts need no such
check, because they cannot open the files.
"""

from __future__ import annotations

import errno
import os
import shlex
import tempfile
from contextlib import suppress
from pathlib import Path

from zkv.errors import SettingError


def check_owner(file: Path) -> None:
    """Raise SettingError if this process is root, and `file` belongs to another account than the files it creates."""
    if os.geteuid() != 0 or not os.path.exists(file):
        return
    owner = file.stat().st_uid
    directory = file.parent
    if owner not in (0, _owner_of_new_files(directory)):
        raise SettingError(
            f"{directory} belongs to the user with id {owner}, who could not read what root writes there: run zkv as "
            f"that user, or take the files over with `chown -R root {shlex.quote(str(directory))}`"
        )


def _owner_of_new_files(directory: Path) -> int:
    """Return the owner of the files that root creates. Some network and virtual file systems show another account."""
    with suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        return os.fstat(file.fileno()).st_uid
    return 0


def advice_on_access(error: OSError, directory: Path) -> str:
    """Return a clause on how to get a directory back from root, or "" if the error is not a denied access."""
    if error.errno != errno.EACCES:
        return ""
    return f"; if root has run zkv there, run `sudo chown -R $(id -u) {shlex.quote(str(directory))}` instead"
