"""Compares all keys of Redis with a snapshot of the cluster. It reads both anew, and does not rely on the ledger."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from zkv.core.protocol.collections import STREAM
from zkv.data.following.scope import describe
from zkv.data.following.source import LiveRedis
from zkv.data.following.states import State, agree
from zkv.data.redis.reader import SCAN_KEYS

_EXAMPLES: Final = 10
_TABLES: Final = """
CREATE TABLE snapshot (name BLOB PRIMARY KEY, kind INT, digest BLOB, expires_ms INT, length INT) WITHOUT ROWID;
CREATE TABLE compared (name BLOB PRIMARY KEY, difference TEXT) WITHOUT ROWID;
"""


class Verdict(NamedTuple):
    """The result of a verification."""

    keys: int
    """The number of keys in the snapshot."""
    different: int
    examples: list[str]


class Verification:
    """One snapshot, and its comparison. `on_step` is called often."""

    def __init__(self, db: sqlite3.Connection, now_ms: Callable[[], int], on_step: Callable[[], object]) -> None:
        self._db = db
        self._now_ms = now_ms
        self._on_step = on_step
        self.has_snapshot = False
        db.executescript(_TABLES)

    def set_snapshot(self, states: Iterable[tuple[bytes, State]]) -> None:
        """Keep the states of all copies."""
        self._db.execute("DELETE FROM snapshot")
        self._db.executemany("INSERT INTO snapshot VALUES (?, ?, ?, ?, ?)", ((name, *state) for name, state in states))
        self.has_snapshot = True

    def compare(self, redis: LiveRedis) -> Verdict:
        """Compare every key that either side has, and then again those that may have changed in Redis meanwhile."""
        self._db.execute("DELETE FROM compared")
        swaps = redis.tracker.swaps()
        self._compare_all(redis)
        changes = redis.tracker.collect()
        if changes.has_flush or redis.tracker.swaps() != swaps:
            self._compare_all(redis)
        names = list(changes.names)
        for start in range(0, len(names), SCAN_KEYS):
            self._compare(redis, names[start : start + SCAN_KEYS])
        redis.tracker.synchronise()  # all of it has come from one server
        (keys,) = self._db.execute("SELECT count(*) FROM snapshot").fetchone()
        (different,) = self._db.execute("SELECT count(difference) FROM compared").fetchone()
        rows = self._db.execute("SELECT * FROM compared WHERE difference IS NOT NULL LIMIT ?", [_EXAMPLES])
        return Verdict(keys, different, [f"{describe(name)} {difference}" for name, difference in rows])

    def _compare_all(self, redis: LiveRedis) -> None:
        self._db.execute("DELETE FROM compared WHERE difference IS NULL")
        for names in redis.all_names():
            self._compare(redis, names)
        # Streams are read once more at the end, because Redis does not name the changes of their groups.
        query = f"""
            SELECT name FROM snapshot WHERE name NOT IN (SELECT name FROM compared) OR kind = {STREAM}
        """
        rows = self._db.execute(query)
        while page := rows.fetchmany(SCAN_KEYS):
            self._compare(redis, [name for (name,) in page])

    def _compare(self, redis: LiveRedis, names: Sequence[bytes]) -> None:
        with redis.read(list(dict.fromkeys(names)), lambda _: self._on_step()) as found:
            for name in names:
                row = self._db.execute("SELECT * FROM snapshot WHERE name = ?", [name]).fetchone()
                difference = self._difference(found.states.get(name), State(*row[1:]) if row else None)
                if name in found.uncopied:
                    difference = f"cannot be copied: {found.uncopied[name]}"
                conflict = "REPLACE" if difference else "IGNORE"
                self._db.execute(f"INSERT OR {conflict} INTO compared VALUES (?, ?)", (name, difference))

    def _difference(self, original: State | None, copy: State | None) -> str | None:
        if agree(original, copy, self._now_ms()):
            return None
        if original is None:
            return "is only in zkv"
        if copy is None:
            return "is only in Redis"
        return "has another expiry" if original.digest == copy.digest else "has another value"
