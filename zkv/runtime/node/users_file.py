"""Keep a node's table of users in its data directory, so that a manager without its state can recover it (SAFETY 57).

The file `users` holds the cluster's id (u64, little-endian), the XXH3-64 of the table (likewise), and the table as
`zkv.core.users` packs it. It exists only once the table has been changed.
"""

from __future__ import annotations

import logging
from math import inf
from pathlib import Path
from struct import Struct, error
from typing import Final

from xxhash import xxh3_64_intdigest

from zkv.core.protocol import wire
from zkv.core.users import UserTable
from zkv.runtime.files.atomic import write_atomically

logger = logging.getLogger("zkv.node")

FILE_NAME: Final = "users"
CHECK_MS: Final = 5000.0
"""Interval at which a file that is missing or could not be written is written again."""
_UNUSABLE: Final[tuple[type[Exception], ...]] = (OSError, error, *wire.UNPARSABLE)
_HEAD: Final = Struct("<QQ")


class UsersFile:
    """The file of one node directory."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._table: UserTable | None = None
        """The table of the last attempt to write."""
        self._has_failed = False
        self._check_ms = -inf

    def load(self, cluster: int) -> UserTable:
        """Return the stored table, or an empty one if there is none for this cluster."""
        try:
            content = self._path.read_bytes()
            (owner, checksum), packed = _HEAD.unpack_from(content), content[_HEAD.size :]
            if checksum != xxh3_64_intdigest(packed):
                raise wire.Malformed("its checksum is wrong")
            return UserTable.unpacked(packed) if owner == cluster else UserTable()
        except FileNotFoundError:
            return UserTable()
        except _UNUSABLE as problem:
            logger.error("cannot use %s (%s): the manager will supply the table of users", self._path, problem)
            return UserTable()

    def store(self, cluster: int, table: UserTable, now_ms: float) -> None:
        """Write the table if the file lacks it. Call this after each step, before its frames are sent."""
        if not table.digest or (table is self._table and now_ms < self._check_ms):
            return
        self._check_ms = now_ms + CHECK_MS
        try:
            if table is not self._table or self._has_failed or not self._path.exists():
                self._table = table
                write_atomically(self._path, _HEAD.pack(cluster, xxh3_64_intdigest(table.packed)) + table.packed)
                self._has_failed = False
        except OSError as problem:
            if not self._has_failed:
                logger.error("cannot write %s: %s; the users are enforced nevertheless", self._path, problem.strerror)
            self._has_failed = True
