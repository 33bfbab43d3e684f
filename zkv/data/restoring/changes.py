"""Finds the changes that turn one state into another, and keeps them in a temporary database.

The digests of the inventories decide for most keys. Only collections whose digests differ are compared item by item.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from zkv.client.internal.streams import Bounds
from zkv.core.key_names import namespace_of
from zkv.core.namespaces import Key
from zkv.core.operations import MISSING_VERSION, PLAIN_VALUE
from zkv.core.protocol.collections import STREAM
from zkv.data.dump_source.sorting import SortedCollections
from zkv.data.loading.rebuilding import Copy
from zkv.data.restoring.contents import TOLERANCE_MS, has_aged_out, have_same_items
from zkv.data.restoring.inventory import BUCKETS, Inventory, Summary
from zkv.data.restoring.state import State, Wanted
from zkv.data.staging import Staging, temporary_database

CREATE: Final = "create"
CHANGE: Final = "change"
DELETE: Final = "delete"
EFFECTS: Final = CREATE, CHANGE, DELETE

Condition = int | bytes
"""The version that a key has in the present state. The primary changes that of a stream with a maximum age whenever it
trims the stream, so for such a stream it is the last id."""


class Change(NamedTuple):
    """What must be done to one key."""

    key: Key
    effect: str
    kind: int
    """What the key will hold, or what it holds if it is deleted."""
    condition: Condition


class Changes:
    """The changes that turn `present` into `point`. They are valid until `stack` closes. Raises ZkvError or OSError.

    A key that has expired counts as missing. So does one that expires within `slack_ms`, if the other state lacks it.
    """

    def __init__(self, stack: ExitStack, point: Inventory, present: Inventory, *, slack_ms: int = 0) -> None:
        self.point = point.state
        self.present = present.state
        self.wanted = Wanted()
        """Has the keys that change, and the generations of their collections."""
        self.expired = 0
        """The number of the point's keys that have expired since."""
        self._slack_ms = slack_ms
        self._point_ms = self.point.dump.now_ms()
        self._present_ms = self.present.dump.now_ms()
        self.offset_ms = self._present_ms - self._point_ms
        """Is added to a time of the point to get the cluster time."""
        self._db: sqlite3.Connection = stack.enter_context(temporary_database())
        self._db.execute("CREATE TABLE changes (key, effect, kind, condition, needs_items, is_certain)")
        self._db.execute("CREATE TABLE written (key PRIMARY KEY, version)")
        for number in range(BUCKETS):
            rows = self._compare(point.bucket(number), present.bucket(number))
            self._db.executemany("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", rows)
        self._db.execute("CREATE INDEX by_key ON changes (key)")
        if self._db.execute("SELECT 1 FROM changes WHERE needs_items").fetchone():
            self._compare_items()
        self.counts = Counter(dict(self._db.execute("SELECT effect, count(*) FROM changes GROUP BY effect")))

    def __len__(self) -> int:
        return self.counts.total()

    def get(self, key: Key) -> Change | None:
        """Return the change of a key, if it has one."""
        row = self._db.execute("SELECT key, effect, kind, condition FROM changes WHERE key = ?", (key,)).fetchone()
        return _change(row) if row else None

    def each(self, effect: str | None = None) -> Iterator[Change]:
        """Yield the changes that have an effect, or by default all, in the order of their keys."""
        query = "SELECT key, effect, kind, condition FROM changes WHERE effect = coalesce(?, effect) ORDER BY key"
        return map(_change, self._db.execute(query, (effect,)))

    def note_written(self, key: Key, version: int) -> None:
        """Record the version that the restore has given a collection."""
        self._db.execute("REPLACE INTO written VALUES (?, ?)", (key, str(version)))

    def has_written(self, later: Change) -> bool:
        """Return whether a later comparison has found a collection as the restore has written it."""
        query = "SELECT 1 FROM written WHERE key = ? AND version = ?"
        return self._db.execute(query, (later.key, str(later.condition))).fetchone() is not None

    def has_kind(self, kind: int) -> bool:
        """Return whether a collection of this kind changes."""
        return self._db.execute("SELECT 1 FROM changes WHERE kind = ?", (kind,)).fetchone() is not None

    def namespaces(self) -> dict[str, Counter[str]]:
        """Return the number of changes with each effect, by namespace."""
        found: dict[str, Counter[str]] = {}
        for key, effect in self._db.execute("SELECT key, effect FROM changes"):
            found.setdefault(namespace_of(key), Counter())[effect] += 1
        return dict(sorted(found.items()))

    def _compare(
        self, point: dict[Key, tuple[int, ...]], present: dict[Key, tuple[int, ...]]
    ) -> Iterator[tuple[object, ...]]:
        """Yield a row for each key of one bucket that differs, or may differ."""
        for key, fields in point.items():
            other = present.pop(key, None)
            is_same_for_ever = other and other[0] == fields[0] and not other[1] and not fields[1]
            if not is_same_for_ever:
                yield from self._row(key, Summary(*fields), Summary(*other) if other else None)
        for key, fields in present.items():
            yield from self._row(key, None, Summary(*fields))

    def _row(self, key: Key, old: Summary | None, new: Summary | None) -> Iterator[tuple[object, ...]]:
        """Yield the row of a key, unless it needs no change. `old` is from the point, and `new` from the present."""
        if key in self.present.ephemeral:
            return
        if old and old.has_expired(self._point_ms):
            self.expired += 1
            old = None
        if new and new.has_expired(self._present_ms):
            new = None
        either = old or new
        if either is None:
            return
        if old and new:
            has_same_expiry = self._have_same_expiry(old, new)
            if has_same_expiry and old.digest == new.digest:
                return
            effect = CHANGE
            is_certain = not has_same_expiry or old.kind != new.kind or old.kind == PLAIN_VALUE
        elif either.has_expired((self._point_ms if old else self._present_ms) + self._slack_ms):
            return
        else:
            effect = CREATE if old else DELETE
            # A stream is missing for a good reason if its maximum age has removed all of it.
            is_certain = either.kind != STREAM or (effect == DELETE and not self._slack_ms)
        self.wanted.add(key)
        for each in filter(None, (old, new)):
            if each.generation:
                self.wanted.add(each.generation)
        needs_items = not is_certain or (new is not None and new.kind == STREAM)
        version = new.version if new else MISSING_VERSION
        yield key, effect, either.kind, str(version), needs_items, is_certain  # SQLite's integers have only 63 bits

    def _have_same_expiry(self, old: Summary, new: Summary) -> bool:
        if not old.expires_ms or not new.expires_ms:
            return old.expires_ms == new.expires_ms
        return abs((old.expires_ms - self._point_ms) - (new.expires_ms - self._present_ms)) <= TOLERANCE_MS

    def _compare_items(self) -> None:
        """Drop the rows of collections that are only stored differently, and set the conditions of streams."""
        now_ms = max(self._point_ms, self._present_ms) + self._slack_ms
        with self._staged(self.point, self._point_ms) as olds, self._staged(self.present, self._present_ms) as news:
            self._db.execute("CREATE TABLE doubts AS SELECT key, is_certain FROM changes WHERE needs_items")
            for key, is_certain in self._db.execute("SELECT * FROM doubts"):
                old = olds.get(key)
                new = news.get(key)
                if not is_certain and _are_equal(old, new, now_ms):
                    self._db.execute("DELETE FROM changes WHERE key = ?", (key,))
                elif new and new.kind == STREAM:
                    bounds = Bounds.of(next(new.items()))
                    if bounds and bounds.max_age_ms:
                        self._db.execute("UPDATE changes SET condition = ? WHERE key = ?", (bounds.last, key))

    @contextmanager
    def _staged(self, state: State, now_ms: int) -> Iterator[SortedCollections]:
        def needs_items(key: Key) -> bool:
            return bool(self._db.execute("SELECT 1 FROM changes WHERE key = ? AND needs_items", (key,)).fetchone())

        with temporary_database() as db:
            collections = SortedCollections(Staging(db), lambda: now_ms)
            for _ in state.staging(collections, self.wanted, needs_items):
                pass
            yield collections


def _change(row: tuple[Key, str, int, str | bytes]) -> Change:
    key, effect, kind, condition = row
    return Change(key, effect, kind, condition if isinstance(condition, bytes) else int(condition))


def _are_equal(old: Copy | None, new: Copy | None, now_ms: int) -> bool:
    if old and new:
        return old.kind == new.kind and have_same_items(old, new, now_ms)
    return all(has_aged_out(copy, now_ms) for copy in (old, new) if copy)
