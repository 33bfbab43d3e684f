"""Holds the keys of a source on disk, where they are sorted and compared in bounded memory.

An import stages all its keys, because it must see the last before it writes the first. A dump can be read again, so it
stages only its collections, whose members are scattered over the file.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import starmap, takewhile
from pathlib import Path
from typing import Any, Final

import msgpack

from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.errors import ZkvError
from zkv.runtime.files.reserve import free_bytes

USABLE_SPACE: Final = 0.9
"""The fraction of the free space in its directory that the file may take."""
_MAX_PAGES: Final = 2**31 - 1


class Staging:
    """Stored keys in the order of their arrival, and the members of collections in the order of their suffixes.

    The source chooses the *details* that it keeps with a key, and the *owner* under which it files the members of a
    collection. Details and the values of members are anything that msgpack can pack; a tuple comes back as a list.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.execute("CREATE TABLE staged_keys (key BLOB UNIQUE, is_collection INT, details BLOB)")
        db.execute("CREATE TABLE members (owner BLOB, suffix BLOB, value BLOB, UNIQUE (owner, suffix))")

    def add(self, key: Key, details: Any, *, is_collection: bool) -> bool:
        """Add a key unless it is staged already, and return whether it was added."""
        row = wire.pack(key), is_collection, wire.pack(details)
        return bool(self._db.execute("INSERT OR IGNORE INTO staged_keys VALUES (?, ?, ?)", row).rowcount)

    def replace(self, key: Key, details: Any, *, is_collection: bool) -> None:
        """Add a key as the latest one, even if it is staged already."""
        row = wire.pack(key), is_collection, wire.pack(details)
        self._db.execute("REPLACE INTO staged_keys VALUES (?, ?, ?)", row)

    def remove(self, key: Key) -> bool:
        """Remove a key, but no members, and return whether it was staged."""
        return bool(self._db.execute("DELETE FROM staged_keys WHERE key = ?", (wire.pack(key),)).rowcount)

    def details_of(self, key: Key) -> Any:
        """Return the details of a key, or None if it is not staged."""
        row = self._db.execute("SELECT details FROM staged_keys WHERE key = ?", (wire.pack(key),)).fetchone()
        return None if row is None else msgpack.unpackb(row[0])

    def entries(self, *, of_collections: bool | None = None) -> Iterator[tuple[Key, Any]]:
        """Yield the collections, or the other keys, or by default both, each with its details."""
        query = "SELECT key, details FROM staged_keys WHERE is_collection = coalesce(?, is_collection) ORDER BY rowid"
        return starmap(_unpacked, self._db.execute(query, (of_collections,)))  # keeps no packed copy of a large value

    def add_members(self, members: Iterable[tuple[bytes, bytes, Any]]) -> None:
        """Add or replace members, each of which is given as (owner, suffix, value)."""
        rows = ((owner, suffix, wire.pack(value)) for owner, suffix, value in members)
        self._db.executemany("REPLACE INTO members VALUES (?, ?, ?)", rows)

    def remove_members(self, owner: bytes) -> None:
        """Remove all members of an owner."""
        self._db.execute("DELETE FROM members WHERE owner = ?", (owner,))

    def members(self, owner: bytes, start: bytes = b"") -> Iterator[tuple[bytes, Any]]:
        """Yield the rest of each suffix that begins with `start`, in order, with its value."""
        query = "SELECT suffix, value FROM members WHERE owner = ? AND suffix >= ? ORDER BY suffix"
        rows = self._db.execute(query, (owner, start))
        for suffix, value in takewhile(lambda row: row[0].startswith(start), rows):
            yield suffix[len(start) :], msgpack.unpackb(value)

    def member(self, owner: bytes, suffix: bytes) -> Any:
        """Return the value of a member, or None."""
        row = self._db.execute("SELECT value FROM members WHERE owner = ? AND suffix = ?", (owner, suffix)).fetchone()
        return None if row is None else msgpack.unpackb(row[0])


def _unpacked(key: bytes, details: bytes) -> tuple[Key, Any]:
    return msgpack.unpackb(key), msgpack.unpackb(details)


@contextmanager
def temporary_database() -> Iterator[sqlite3.Connection]:
    """Yield a database that spills to an unlinked temporary file. Errors of that file are raised as ZkvError."""
    try:
        with closing(sqlite3.connect("")) as db:
            db.execute("PRAGMA journal_mode = OFF")
            (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
            db.execute(
                f"PRAGMA max_page_count = {min(_MAX_PAGES, 1 + int(USABLE_SPACE * _free_bytes()) // page_bytes)}"
            )
            yield db
    except sqlite3.OperationalError as error:
        raise ZkvError(f"cannot use a temporary file ({error}): set TMPDIR to a directory with more space") from None


def _free_bytes() -> int:
    """Return the free space where SQLite puts temporary files (https://sqlite.org/tempfiles.html)."""
    directories = os.environ.get("SQLITE_TMPDIR"), os.environ.get("TMPDIR"), "/var/tmp", "/usr/tmp", "/tmp"
    usable = (path for path in directories if path and os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK))
    return free_bytes(Path(next(usable, ".")))
