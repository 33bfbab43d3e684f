"""Records what the follower knows of each copy, and which keys wait to be read, in a temporary database."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from zkv.core.protocol.collections import STREAM
from zkv.data.following.states import State

ANY_VERSION: Final = -1
"""Stands for the version of a copy that may be replaced whatever it holds."""
ITEMS_PER_MS: Final = 20
"""Limits how often a collection that keeps changing is copied, so that it leaves time for the other keys."""

_TABLES: Final = f"""
CREATE TABLE copies (
    name BLOB PRIMARY KEY, kind INT, digest BLOB, expires_ms INT, length INT, version TEXT, groups BLOB, due_ms INT
) WITHOUT ROWID;
CREATE INDEX streams ON copies (name) WHERE kind = {STREAM};
CREATE TABLE waiting (name BLOB UNIQUE, since_ms INT);
CREATE TABLE listed (name BLOB PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE uncopied (name BLOB PRIMARY KEY) WITHOUT ROWID;
"""
"""A version is text, because it may exceed the integers of SQLite."""


class Entry(NamedTuple):
    """What a copy holds."""

    state: State
    version: int
    groups: bytes | None = None
    """Of a stream, the digest of its groups in Redis just before it was read."""


class Overlap(NamedTuple):
    """The numbers of copies that Redis has and lacks."""

    listed: int
    """Those that Redis had when its keys were last listed."""
    unlisted: int


class Ledger:
    """All keys are named as in Redis, and all times are dates."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(_TABLES)

    # --- the copies -------------------------------------------------------------------------------------------------

    def entries(self, names: Sequence[bytes]) -> dict[bytes, Entry]:
        """Return the entries that exist for some names."""
        marks = ",".join("?" * len(names))
        query = f"SELECT name, version, groups, kind, digest, expires_ms, length FROM copies WHERE name IN ({marks})"
        rows = self._db.execute(query, names)
        return {name: Entry(State(*state), int(version), groups) for name, version, groups, *state in rows}

    def sample(self, count: int) -> list[bytes]:
        """Return the names of some copies, chosen at random."""
        return [name for (name,) in self._db.execute("SELECT name FROM copies ORDER BY random() LIMIT ?", [count])]

    def put(self, entries: Iterable[tuple[bytes, Entry]], now_ms: int) -> None:
        """Record copies that have just been written or compared."""
        rows = (
            (name, *entry.state, str(entry.version), entry.groups, now_ms + entry.state.length // ITEMS_PER_MS)
            for name, entry in entries
        )
        self._db.executemany("REPLACE INTO copies VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def remove(self, names: Iterable[bytes]) -> None:
        """Record that keys have no copies."""
        self._db.executemany("DELETE FROM copies WHERE name = ?", zip(names))

    def streams(self, count: int) -> Iterator[dict[bytes, bytes | None]]:
        """Yield the streams in pages, with `Entry.groups`."""
        rows = self._db.execute(f"SELECT name, groups FROM copies WHERE kind = {STREAM}")
        while page := rows.fetchmany(count):
            yield dict(page)

    def set_uncopied(self, names: Iterable[bytes], causes: Mapping[bytes, str]) -> list[bytes]:
        """Record which of some names cannot be copied, and return those for which that is new."""
        self._db.executemany("DELETE FROM uncopied WHERE name = ?", zip({*names} - causes.keys()))
        return [
            name for name in causes if self._db.execute("INSERT OR IGNORE INTO uncopied VALUES (?)", [name]).rowcount
        ]

    def count(self, table: str) -> int:
        """Return the number of keys that are "copies", "waiting", "listed" or "uncopied"."""
        return int(self._db.execute(f"SELECT count(*) FROM {table}").fetchone()[0])

    # --- all keys ---------------------------------------------------------------------------------------------------

    def set_listed(self, names: Iterable[bytes]) -> None:
        """Record all names that Redis has."""
        self._db.execute("DELETE FROM listed")
        self._db.executemany("INSERT OR IGNORE INTO listed VALUES (?)", zip(names))

    def overlap(self, alive_ms: int) -> Overlap:
        """Compare the listed names with the copies that have not expired at a time."""
        query = """
            SELECT count(listed.name), count(*) - count(listed.name) FROM copies LEFT JOIN listed USING (name)
            WHERE expires_ms NOT BETWEEN 1 AND ?
        """
        return Overlap(*self._db.execute(query, [alive_ms]).fetchone())

    def add_all_waiting(self, since_ms: int) -> None:
        """Let every name wait that is known on either side."""
        for table in ("listed", "copies", "uncopied"):
            self._db.execute(f"INSERT OR IGNORE INTO waiting SELECT name, ? FROM {table}", [since_ms])

    # --- the keys that wait -----------------------------------------------------------------------------------------

    def add_waiting(self, names: Iterable[bytes], since_ms: int) -> None:
        """Let keys wait that may have changed after `since_ms`. Those that wait already keep their place."""
        self._db.executemany("INSERT OR IGNORE INTO waiting VALUES (?, ?)", ((name, since_ms) for name in names))

    def next_waiting(self, count: int, now_ms: int | None) -> list[bytes]:
        """Return the keys that have waited longest. With `now_ms`, leave out collections that were copied lately."""
        query = """
            SELECT name FROM waiting LEFT JOIN copies USING (name)
            WHERE coalesce(due_ms <= ?, TRUE) ORDER BY waiting.rowid LIMIT ?
        """
        return [name for (name,) in self._db.execute(query, (now_ms, count))]

    def remove_waiting(self, names: Iterable[bytes]) -> None:
        """Record that keys have been dealt with."""
        self._db.executemany("DELETE FROM waiting WHERE name = ?", zip(names))

    def waiting_since_ms(self) -> int | None:
        """Return the time after which the key that has waited longest has changed, if any key waits."""
        row = self._db.execute("SELECT since_ms FROM waiting ORDER BY rowid LIMIT 1").fetchone()
        return None if row is None else int(row[0])
