"""Finds the calls that turn the copy of a large collection into its new contents.

Writing a whole collection takes several times as long as reading it, and would make the pause of a cutover long. The
items that were last written, the *base*, are therefore kept in a temporary database, and compared with the new ones.

A patch is only an optimisation. If there is none, or it fails at any call, the collection is replaced whole.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgpack

from zkv.client.internal.items import Item, adding_call
from zkv.client.internal.streams import Bounds, GroupPart, group_calls
from zkv.core.protocol import wire
from zkv.core.protocol.collections import BRIEF_ITEMS, DEQUE, HASH, SET, SORTED_SET, STREAM
from zkv.core.protocol.groups import CLAIMS_AT_ONCE
from zkv.core.protocol.streams import ZERO_ID
from zkv.data.following.states import State
from zkv.data.loading.rebuilding import Copy, pages_of_items

LEAST_ITEMS: Final = 1000
"""A shorter collection is always replaced whole."""
_MOST_CONSUMERS: Final = CLAIMS_AT_ONCE // 4
"""A patch deletes the groups of a stream and creates them again. A node would finish deleting a group with many
consumers in the background, which would look like the write of another program."""
_MOST_PENDING: Final = 50_000
"""The pending entries of a stream that is patched are kept in memory."""
_REMOVING_VERBS: Final = {HASH: "hash.delete", SET: "set.discard", SORTED_SET: "sorted.remove", STREAM: "stream.delete"}

_TABLES: Final = """
CREATE TABLE bases (number INTEGER PRIMARY KEY, name BLOB UNIQUE, kind INT, digest BLOB, group_deletion BLOB);
CREATE TABLE base_items (base INT, id, value BLOB, PRIMARY KEY (base, id)) WITHOUT ROWID;
CREATE TABLE new_items (id PRIMARY KEY, value BLOB) WITHOUT ROWID;
"""
"""The id of an item is its packed field, member or stream id, or its index in a list."""
_ADDED: Final = """
    FROM new_items AS new LEFT JOIN base_items AS old ON old.base = :base AND old.id = new.id
    WHERE old.value IS NOT new.value
"""
_REMOVED: Final = "FROM base_items WHERE base = :base AND id NOT IN (SELECT id FROM new_items)"


class Patch(NamedTuple):
    """The packed calls, in order, and the length that the collection must then have."""

    calls: Iterable[bytes]
    length: int


class Patches:
    """The bases of all large collections, and the new contents of one of them."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(_TABLES)
        self._length = 0
        self._bounds = Bounds()
        self._groups: list[GroupPart] | None = []
        """Those of the new stream, or None if they are too large."""

    def prepare(self, name: bytes, held: State | None, copy: Copy) -> Patch | None:
        """Take in the new contents, and return the patch for a copy in the state `held`, if it saves most writes.

        The patch is valid until the next call.
        """
        self._take_in(copy)
        if held is None or held.kind != copy.kind or self._groups is None or not self._length:
            return None
        query = "SELECT number, group_deletion FROM bases WHERE name = ? AND kind = ? AND digest = ?"
        row = self._db.execute(query, (name, held.kind, held.digest)).fetchone()
        if row is None:
            return None
        base, group_deletion = row
        if copy.kind == DEQUE:
            return self._patch_of_list(base)
        changes = self._value(f"SELECT (SELECT count(*) {_ADDED}) + (SELECT count(*) {_REMOVED})", base=base)
        if changes > self._length:
            return None
        if copy.kind == STREAM:
            return Patch(self._stream_calls(base, msgpack.unpackb(group_deletion), self._groups), self._length)
        return Patch(self._member_calls(base, copy.kind), self._length)

    def keep(self, name: bytes, state: State) -> None:
        """Make the contents that were last taken in the base for a copy that has their state."""
        self.forget([name])
        if self._groups is None:
            return
        group_deletion = wire.pack(list(_deleting_calls(self._groups)))
        query = "INSERT INTO bases VALUES (NULL, ?, ?, ?, ?)"
        base = self._db.execute(query, (name, state.kind, state.digest, group_deletion)).lastrowid
        self._db.execute("INSERT INTO base_items SELECT ?, id, value FROM new_items", [base])

    def forget(self, names: Iterable[bytes]) -> None:
        """Free the room of any bases that some keys have."""
        rows = list(zip(names))
        self._db.executemany("DELETE FROM base_items WHERE base = (SELECT number FROM bases WHERE name = ?)", rows)
        self._db.executemany("DELETE FROM bases WHERE name = ?", rows)

    def _take_in(self, copy: Copy) -> None:
        self._groups = []
        items = self._entries(copy.items()) if copy.kind == STREAM else copy.items()
        rows = ((at if copy.kind == DEQUE else item[0], wire.pack(item[1])) for at, item in enumerate(items))
        self._db.execute("DELETE FROM new_items")
        self._db.executemany("REPLACE INTO new_items VALUES (?, ?)", rows)
        self._length = self._value("SELECT count(*) FROM new_items")

    def _entries(self, items: Iterable[Item]) -> Iterator[Item]:
        """Yield the entries of a stream, and keep its bounds and its groups."""
        consumers = 0
        pending = 0
        for item in items:
            if item[0]:
                yield item
                continue
            self._bounds = Bounds.of(item) or self._bounds
            group = GroupPart.of(item)
            if group and self._groups is not None:
                self._groups.append(group)
                consumers += len(group.consumers)
                pending += len(group.pending)
                if consumers > _MOST_CONSUMERS or pending > _MOST_PENDING:
                    self._groups = None

    # --- hashes, sets, sorted sets and streams ----------------------------------------------------------------------

    def _member_calls(self, base: int, kind: int) -> Iterator[bytes]:
        """Add before removing, so that the collection is never empty."""
        added = self._items(f"SELECT new.id, new.value {_ADDED}", base=base)
        yield from (adding_call(kind, page) for page in pages_of_items(added) if page)
        yield from self._removing_calls(base, kind, b"")

    def _removing_calls(self, base: int, kind: int, lowest: bytes) -> Iterator[bytes]:
        rows = self._db.execute(f"SELECT id {_REMOVED} AND id >= :lowest", {"base": base, "lowest": lowest})
        while page := rows.fetchmany(CLAIMS_AT_ONCE):
            yield wire.pack((_REMOVING_VERBS[kind], [member for (member,) in page]))

    def _stream_calls(self, base: int, group_deletion: list[bytes], groups: list[GroupPart]) -> Iterator[bytes]:
        """Change the entries while there are no groups, which would count the removed ones as lost."""
        yield from group_deletion
        added = self._items(f"SELECT new.id, new.value {_ADDED} ORDER BY new.id", base=base)
        yield from (wire.pack(("stream.add", page, None, 0)) for page in pages_of_items(added) if page)
        first = self._value("SELECT min(id) FROM new_items")
        trimmed = self._value("SELECT count(*) FROM base_items WHERE base = :base AND id < :id", base=base, id=first)
        untrimmed = self._length + self._value(f"SELECT count(*) {_REMOVED}", base=base)
        yield from (wire.pack(("stream.trim", length, ZERO_ID)) for length in _steps(untrimmed, untrimmed - trimmed))
        yield from self._removing_calls(base, STREAM, first)
        bounds = self._bounds
        last = max(bounds.last, bounds.max_deleted, self._value("SELECT max(id) FROM new_items"))
        yield wire.pack(("stream.set_last", last, max(bounds.added, self._length), bounds.max_deleted))
        yield from (wire.pack(call) for group in groups for call, _ in group_calls(group))

    # --- lists ------------------------------------------------------------------------------------------------------

    def _patch_of_list(self, base: int) -> Patch | None:
        """Keep the run of items around the old middle that both lists have, and change only the ends."""
        old_length = self._value("SELECT count(*) FROM base_items WHERE base = :base", base=base)
        middle = old_length // 2
        query = """
            SELECT id - :middle AS shift FROM new_items
            WHERE value = (SELECT value FROM base_items WHERE base = :base AND id = :middle) ORDER BY abs(shift) LIMIT 1
        """
        shift = self._value(query, base=base, middle=middle)
        if shift is None:
            return None
        query = """
            SELECT max(old.id + 1) FILTER (WHERE old.id < :middle), min(old.id) FILTER (WHERE old.id > :middle)
            FROM base_items AS old LEFT JOIN new_items AS new ON new.id = old.id + :shift
            WHERE old.base = :base AND old.value IS NOT new.value
        """
        start, stop = self._db.execute(query, {"base": base, "middle": middle, "shift": shift}).fetchone()
        kept = range(start or 0, stop or old_length)
        if 2 * len(kept) < max(old_length, self._length):
            return None
        return Patch(self._list_calls(old_length, kept, shift), self._length)

    def _list_calls(self, old_length: int, kept: range, shift: int) -> Iterator[bytes]:
        for length in _steps(old_length, kept.stop):
            yield wire.pack(("deque.trim", 0, length, None))
        for length in _steps(kept.stop, len(kept)):
            yield wire.pack(("deque.trim", -length, None, None))
        before = self._items("SELECT x'', value FROM new_items WHERE id < :id ORDER BY id DESC", id=kept.start + shift)
        for page in filter(None, pages_of_items(before)):
            yield wire.pack(("deque.push", [value for _, value in page], True, None))
        after = self._items("SELECT x'', value FROM new_items WHERE id >= :id ORDER BY id", id=kept.stop + shift)
        yield from (adding_call(DEQUE, page) for page in pages_of_items(after) if page)

    def _items(self, query: str, **parameters: Any) -> Iterator[Item]:
        return ((member, msgpack.unpackb(value)) for member, value in self._db.execute(query, parameters))

    def _value(self, query: str, **parameters: Any) -> Any:
        """Return the first column of the first row, or None."""
        row = self._db.execute(query, parameters).fetchone()
        return None if row is None else row[0]


def _deleting_calls(groups: list[GroupPart]) -> Iterator[bytes]:
    """Yield the calls that delete groups and leave nothing for the background. A run from Redis has one entry."""
    for group in groups:
        if group.pending:
            yield wire.pack(("consumer.ack", group.name, [run.first for run in group.pending]))
    yield from (wire.pack(("group.delete", group.name)) for group in groups if group.position is not None)


def _steps(length: int, target: int) -> Iterator[int]:
    """Yield the lengths to which a list or a stream is trimmed, one call at a time."""
    while length > target:
        length = max(target, length - BRIEF_ITEMS)
        yield length
