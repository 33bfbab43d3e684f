"""Keep a node's table of users in its data directory, so that a manager without its state can recover it (SAFETY 57).

The file `users` starts with the line `zkv users 1`, which names its format. The XXH3-64 of the rest follows, then the
cluster's id (both u64, little-endian), and the table as `zkv.core.users` packs it. It exists only once the table has
been changed.
"""

from __future__ import annotations

import logging
import re
from math import inf
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_intdigest

from zkv.core.protocol import wire
from zkv.core.users import NewerFormat, UserTable
from zkv.errors import UsageError
from zkv.runtime.files.atomic import write_atomically

logger = logging.getLogger("zkv.node")

FILE_NAME: Final = "users"
CHECK_MS: Final = 5000.0
"""Interval at which a file that is missing or could not be written is written again."""
FORMAT: Final = 1
_FIRST_LINE: Final = re.compile(rb"zkv users ([0-9]{1,9})\n")


def read_users(directory: Path) -> tuple[int, UserTable]:
    """Return the cluster and the table in a node directory, or 0 and an empty table if it has none.

    Raises UsageError if the file cannot be used. It may be the only record of a removal, so the node must not start.
    """
    path = directory / FILE_NAME
    try:
        return _parsed(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return 0, UserTable()
    except OSError as error:
        raise UsageError(f"cannot read the users in {path}: {error.strerror}") from None
    except NewerFormat as error:
        raise UsageError(f"{path} was written by another version of zkv: {error}; use the other version") from None
    except wire.UNPARSABLE as error:
        raise UsageError(
            f"{path} is damaged ({error}): if the manager or another node has its state, delete this file and start "
            "the node again; otherwise restore the file from a backup"
        ) from None


def _parsed(content: bytes) -> tuple[int, UserTable]:
    line = _FIRST_LINE.match(content)
    if line is None or int(line[1]) < FORMAT:
        raise wire.Malformed("it does not start with its format")
    number = int(line[1])
    if number > FORMAT:
        raise NewerFormat(f"it has format {number}, but this version reads format {FORMAT}")
    checksum = content[line.end() : line.end() + 8]
    body = content[line.end() + 8 :]
    if checksum != _checksum_of(body):
        raise wire.Malformed("its checksum is wrong")
    return int.from_bytes(body[:8], "little"), UserTable.unpacked(body[8:])


def _content_of(cluster: int, table: UserTable) -> bytes:
    body = cluster.to_bytes(8, "little") + table.packed
    return b"zkv users %d\n%b%b" % (FORMAT, _checksum_of(body), body)


def _checksum_of(body: bytes) -> bytes:
    return xxh3_64_intdigest(body).to_bytes(8, "little")


class UsersFile:
    """The file of one node directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self.table: UserTable | None = None
        """The table of the last attempt to write."""
        self._has_failed = False
        self._check_ms = -inf

    def load(self, cluster: int) -> UserTable:
        """Return the stored table, or an empty one if there is none for this cluster. Raises UsageError."""
        owner, table = read_users(self._path.parent)
        return table if owner == cluster else UserTable()

    def is_due(self, table: UserTable, now_ms: float) -> bool:
        """Return whether the table must be passed to `store`, because it is new or the file is due for a check."""
        if not table.digest:  # the table has never been changed
            return False
        return table is not self.table or now_ms >= self._check_ms

    def store(self, cluster: int, table: UserTable, now_ms: float) -> None:
        """Write the table if the file lacks it. This waits for the disk."""
        if not self.is_due(table, now_ms):
            return
        self._check_ms = now_ms + CHECK_MS
        try:
            if table is not self.table or self._has_failed or not self._path.exists():
                self.table = table
                write_atomically(self._path, _content_of(cluster, table))
                self._has_failed = False
        except OSError as problem:
            if not self._has_failed:
                logger.error("cannot write %s: %s; the users are enforced nevertheless", self._path, problem.strerror)
            self._has_failed = True
