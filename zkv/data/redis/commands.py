"""Converts the records of one key into the commands that create it in Redis, or says why Redis cannot hold it.

Redis gets the bytes that a gateway would show (`zkv.values.for_redis`). Nothing is rounded, merged or left out.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgpack

from zkv.client.internal.items import Item, unpacked_element
from zkv.client.internal.streams import Bounds, GroupPart, id_beside, id_text
from zkv.core.protocol import wire
from zkv.core.protocol.collections import DEQUE, HASH, SET, SORTED_SET, STREAM
from zkv.core.protocol.groups import PendingRun
from zkv.core.protocol.streams import ZERO_ID
from zkv.values import Wire
from zkv.values.for_redis import entry_fields, existing_bytes
from zkv.values.opaque import KEEPING_OPAQUE

KeylessCommand = tuple[str, list[bytes]]
"""The name of a command, and the arguments that follow its key."""
SET_STRING: Final = "SET"
NEED_REDIS_7: Final = frozenset({"XSETID", "XGROUP CREATE"})
"""Older versions lack the counts that these commands and `XGROUP SETID` restore."""
_ADDING: Final = {HASH: "HSET", DEQUE: "RPUSH", SET: "SADD", SORTED_SET: "ZADD"}
_PLACEHOLDER: Final = [b"", b""]
"""The fields of a stream's entry that is added only to be removed again."""


class Unfit(Exception):
    """Redis cannot hold a key. The message names the kind of such keys, in the plural."""


def _no_form(_: object) -> Unfit:
    return Unfit("keys with a value or a member that is neither text nor a number")


def _value(stored: Wire) -> bytes:
    return existing_bytes(_no_form, KEEPING_OPAQUE.decode(stored))


def _score(score: float) -> bytes:
    if float(score) != score:
        raise Unfit("sorted sets with a score that Redis would round")
    return repr(float(score)).encode()


def _id(packed: bytes) -> bytes:
    return id_text(packed).encode()


def string_command(stored: Wire) -> KeylessCommand:
    """Return the command that stores a plain value. Raises Unfit."""
    return SET_STRING, [_value(stored)]


class CollectionCommands:
    """Converts one collection at a time. What it must remember of a large one is in the temporary database `db`."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.execute("CREATE TABLE member_names (name BLOB PRIMARY KEY) WITHOUT ROWID")
        db.execute("CREATE TABLE entries (id BLOB UNIQUE, fields BLOB)")  # a removed but pending entry has no fields
        db.execute("CREATE TABLE group_commands (command BLOB)")

    def of(self, kind: int, pages: Iterable[list[Item]]) -> Iterator[KeylessCommand]:
        """Yield the commands that create a collection under an unused key. Raises Unfit."""
        if kind == STREAM:
            yield from self._of_stream(item for page in pages for item in page)
        elif kind in _ADDING:
            self._db.execute("DELETE FROM member_names")
            yield from ((_ADDING[kind], self._arguments(kind, page)) for page in pages)
        else:
            raise Unfit("work queues")

    def _arguments(self, kind: int, page: list[Item]) -> list[bytes]:
        if kind == DEQUE:
            return [_value(value) for _, value in page]
        names = [existing_bytes(_no_form, unpacked_element(name)) for name, _ in page]
        try:
            self._db.executemany("INSERT INTO member_names VALUES (?)", zip(names))
        except sqlite3.IntegrityError:
            raise Unfit("collections with members that are equal in Redis, such as 1 and '1'") from None
        if kind == SET:
            return names
        rows = zip(names, page, strict=True)
        if kind == HASH:
            return [argument for name, (_, value) in rows for argument in (name, _value(value))]
        return [argument for name, (_, score) in rows for argument in (_score(score), name)]

    # --- streams ------------------------------------------------------------------------------------------------------

    def _of_stream(self, items: Iterator[Item]) -> Iterator[KeylessCommand]:
        """Yield the commands for a stream, whose items are its bounds, its entries and then its groups.

        Only an entry that exists can be made pending. One that was removed while it was pending is therefore added as
        a placeholder, claimed, and removed again. The counts come last, because the other commands change them.
        """
        bounds = Bounds.of(next(items))
        assert bounds is not None
        if bounds.max_age_ms or bounds.keeps_unhandled:
            raise Unfit("streams that have a maximum age or keep their unhandled entries")
        groups = self._stage_stream(items)
        length, oldest, newest = self._row("SELECT count(*), min(id), max(id) FROM entries WHERE fields NOT NULL")
        for entry_id, fields in self._db.execute("SELECT id, fields FROM entries ORDER BY id"):
            yield "XADD", [_id(entry_id), *(msgpack.unpackb(fields) if fields else _PLACEHOLDER)]
        if self._row("SELECT count(*) FROM entries") == (0,):
            yield "XADD", [b"MAXLEN", b"0", _id(id_beside(ZERO_ID, 1)), *_PLACEHOLDER]
        for (command,) in self._db.execute("SELECT command FROM group_commands ORDER BY rowid"):
            yield tuple(msgpack.unpackb(command))
        yield from self._remove_placeholders(length, oldest)
        last = max(bounds.last, bounds.max_deleted, newest or ZERO_ID)
        added = max(bounds.added, length)
        if groups or (last, added, bounds.max_deleted) != (newest, length, ZERO_ID):
            yield "XSETID", [_id(last), b"ENTRIESADDED", b"%d" % added, b"MAXDELETEDID", _id(bounds.max_deleted)]
        for name, (position, entries_read) in groups.items():
            yield "XGROUP SETID", [name, _id(position), b"ENTRIESREAD", b"%d" % entries_read]

    def _stage_stream(self, items: Iterator[Item]) -> dict[bytes, tuple[bytes, int]]:
        """Fill the tables, and return the position of each group with the number of entries that it has read."""
        self._db.execute("DELETE FROM entries")
        self._db.execute("DELETE FROM group_commands")
        groups = {}
        for item in items:
            part = GroupPart.of(item)
            if part is None:
                self._stage_entry(*item)
                continue
            if part.position is not None:
                groups[part.name] = part.position, part.entries_read
                self._stage_group_command("XGROUP CREATE", part.name, _id(part.position))
            for consumer in part.consumers:
                self._stage_group_command("XGROUP CREATECONSUMER", part.name, consumer)
            for run in part.pending:
                self._stage_pending(part.name, run)
        return groups

    def _stage_entry(self, entry_id: bytes, stored: Wire) -> None:
        fields = entry_fields(_no_form, KEEPING_OPAQUE.decode(stored))
        if not fields:
            raise Unfit("streams with an entry that has no fields")
        self._db.execute("INSERT INTO entries VALUES (?, ?)", (entry_id, wire.pack(fields)))

    def _stage_pending(self, group: bytes, run: PendingRun) -> None:
        query = "SELECT id FROM entries WHERE id BETWEEN ? AND ? AND fields NOT NULL ORDER BY id"
        ids = [entry_id for (entry_id,) in self._db.execute(query, (run.first, run.last))]
        if not ids:  # a removed entry has a run of its own
            ids = [run.first]
            self._db.execute("INSERT OR IGNORE INTO entries VALUES (?, NULL)", ids)
        state = b"IDLE", b"%d" % run.idle_ms, b"RETRYCOUNT", b"%d" % run.tries
        self._stage_group_command("XCLAIM", group, run.consumer, b"0", *map(_id, ids), *state, b"FORCE", b"JUSTID")

    def _stage_group_command(self, name: str, *arguments: bytes) -> None:
        self._db.execute("INSERT INTO group_commands VALUES (?)", (wire.pack((name, arguments)),))

    def _remove_placeholders(self, length: int, oldest: bytes | None) -> Iterator[KeylessCommand]:
        """Those before the oldest entry are trimmed, because XSETID cannot reset to 0 the id that XDEL records."""
        needs_trim = False
        for (entry_id,) in self._db.execute("SELECT id FROM entries WHERE fields IS NULL ORDER BY id"):
            if oldest is None or entry_id < oldest:
                needs_trim = True
            else:
                yield "XDEL", [_id(entry_id)]
        if needs_trim:
            yield "XTRIM", [b"MAXLEN", b"%d" % length]

    def _row(self, query: str) -> Any:
        return self._db.execute(query).fetchone()
