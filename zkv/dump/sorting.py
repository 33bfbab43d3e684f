"""Assembles the collections of a dump, whose headers and members are scattered over the blocks of their shard."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgpack

from zkv.client.collections.stored_items import Item
from zkv.client.streams.copies import Bounds
from zkv.core.key_names import name_of
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.protocol import wire
from zkv.core.protocol.collections import (
    DEQUE,
    JOB_FIELDS,
    JOB_STATE,
    JOB_VALUE,
    LAST_LINE,
    QUEUE,
    READY_LINE,
    SCORE,
    SORTED_SET,
    STREAM,
    Header,
)
from zkv.core.protocol.streams import ENTRY, STATE, STATE_BYTES, STREAM_ID_BYTES, StreamState
from zkv.dump.format import BadDump, Members
from zkv.dump.rebuilding import Copy

_MEMBERS: Final = "SELECT suffix, value FROM members WHERE owner = ? ORDER BY suffix"
_VALUE: Final = "SELECT value FROM members WHERE owner = ? AND suffix = ?"
_JOBS: Final = "SELECT id, state FROM jobs WHERE owner = ? ORDER BY sequence"


class SortedCollections:
    """The collections of one dump, in a temporary database. `now_ms` returns the cluster time."""

    def __init__(self, db: sqlite3.Connection, now_ms: Callable[[], int]) -> None:
        self._db = db
        self._now_ms = now_ms
        db.execute("CREATE TABLE headers (owner, key, kind, length, expires_ms)")
        db.execute("CREATE TABLE members (owner, suffix, value, UNIQUE (owner, suffix))")
        db.execute("CREATE TABLE jobs (owner, sequence, id, state, UNIQUE (owner, sequence))")

    def add_header(self, shard: int, key: str | bytes, header: Header, expires_ms: int) -> None:
        """Add a collection. Members without a header are ignored."""
        row = f"{shard} {header.generation}", wire.pack(key), header.kind, str(header.length), str(expires_ms)
        self._db.execute("INSERT INTO headers VALUES (?, ?, ?, ?, ?)", row)

    def add_members(self, block: Members) -> None:
        """Add the members of a block."""
        rows = zip(block.generations, block.suffixes, block.values, strict=True)
        self._db.executemany(
            "REPLACE INTO members VALUES (?, ?, ?)",
            ((f"{block.shard} {generation}", suffix, wire.pack(value)) for generation, suffix, value in rows),
        )

    def __iter__(self) -> Iterator[Copy]:
        for owner, packed, kind, length, expires_ms in self._db.execute("SELECT * FROM headers"):
            key = msgpack.unpackb(packed)
            items = self._jobs(owner) if kind == QUEUE else self._items(owner, kind)
            items = _complete(key, items, int(length))
            yield Copy(key, kind, int(expires_ms), self._with_bounds(owner, key, items) if kind == STREAM else items)

    def _items(self, owner: str, kind: int) -> Iterator[Item]:
        start = {SORTED_SET: len(SCORE), STREAM: len(ENTRY)}.get(kind, 0)
        for suffix, value in self._db.execute(_MEMBERS, (owner,)):
            if kind != STREAM or len(suffix) == start + STREAM_ID_BYTES:
                yield b"" if kind == DEQUE else suffix[start:], msgpack.unpackb(value)

    def _with_bounds(self, owner: str, key: Any, entries: Iterator[Item]) -> Iterator[Item]:
        """Yield the items of a stream."""
        row = self._db.execute(_VALUE, (owner, STATE)).fetchone()
        if type(packed := row and msgpack.unpackb(row[0])) is not bytes or len(packed) != STATE_BYTES:
            raise BadDump(f"the dump is damaged: it lacks the state of the stream {name_of(key).describe()}")
        state = StreamState.unpacked(packed)
        yield Bounds(state.last, state.trimmed, state.is_exact, state.max_age_ms).item()
        yield from entries

    def _jobs(self, owner: str) -> Iterator[Item]:
        """Yield the jobs in their order of arrival. A job that was taken becomes ready when its claim would end."""
        states = "SELECT suffix, value FROM members WHERE owner = ? AND suffix > ? AND suffix < ?"
        for suffix, packed in self._db.execute(states, (owner, JOB_STATE, bytes([JOB_STATE[0] + 1]))):
            if type(state := msgpack.unpackb(packed)) is bytes and len(state) == JOB_FIELDS.size:
                row = owner, JOB_FIELDS.unpack(state)[2].to_bytes(8), suffix[len(JOB_STATE) :], state
                self._db.execute("REPLACE INTO jobs VALUES (?, ?, ?, ?)", row)
        for name, state in self._db.execute(_JOBS, (owner,)):
            line, priority, _, due_ms, tries, _ = JOB_FIELDS.unpack(state)
            delay_ms = 0 if line == READY_LINE else min(max(0, due_ms - self._now_ms()), TTL_LIMIT_MS)
            for (value,) in self._db.execute(_VALUE, (owner, JOB_VALUE + name)):
                yield name, msgpack.unpackb(value), priority, delay_ms, tries, line == LAST_LINE


def _complete(key: Any, items: Iterator[Item], length: int) -> Iterator[Item]:
    """Yield `items`, and raise BadDump unless there are as many as their header says."""
    found = 0
    for item in items:
        found += 1
        yield item
    if found != length:
        raise BadDump(f"the dump is damaged: it has {found} of the {length} items of {name_of(key).describe()}")
