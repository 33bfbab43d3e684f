"""Checks the parts of the streams of an import, and puts their items into the order for writing.

A source names a gap where it has found it, and lists the groups after the entries. A copy is written with its final
bounds and the positions of its groups first.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator

from zkv.client.internal.items import Item
from zkv.client.internal.streams import Bounds, GroupPart, id_text
from zkv.core.protocol.collections import EXPIRED_CAUSE
from zkv.core.protocol.groups import GROUP_NAME_BYTES, MAX_CONSUMERS, MAX_GROUPS, RUN_ENTRIES, PendingRun
from zkv.core.protocol.streams import ZERO_ID
from zkv.data.importing.records import BadInput, CollectionPart, Record
from zkv.errors import UsageError
from zkv.values.codes import short


class _Group:
    """What is known of a group of the current stream."""

    def __init__(self, part: GroupPart) -> None:
        self.head = GroupPart(part.name, part.position, part.entries_read)
        self.consumers = 0
        self.passed = ZERO_ID
        """The id that its next pending entry must exceed."""


class StreamParts:
    """The streams of one import. The ids and the consumers of the current one are kept in `db`."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.execute("CREATE TABLE entry_ids (id BLOB PRIMARY KEY) WITHOUT ROWID")
        db.execute("CREATE TABLE consumers (of_group BLOB, name BLOB, UNIQUE (of_group, name))")
        self._begin_stream()

    def _begin_stream(self) -> None:
        self._bounds = Bounds()
        self._passed = ZERO_ID
        """The id that the next entry must exceed."""
        self._groups: dict[bytes, _Group] = {}
        self._db.execute("DELETE FROM entry_ids")
        self._db.execute("DELETE FROM consumers")

    def checked(self, record: Record, part: CollectionPart) -> CollectionPart:
        """Return the next part, in which no run of pending entries is too long for one call. Raises BadInput."""
        if part.number == 1:
            self._begin_stream()
        try:
            self._check_entries(item for item in part.items if not GroupPart.of(item))
            items = []
            for item in part.items:
                group = GroupPart.of(item)
                items.append(self._checked_group(group).item() if group else item)
        except UsageError as error:
            raise BadInput(f"in the stream {record.name}, {error}", record.line) from None
        return part._replace(items=items)

    def heads(self) -> list[Item]:
        """Return the bounds and the groups of the stream whose last part has just been checked."""
        return [self._bounds.item(), *(group.head.item() for group in self._groups.values())]

    def _check_entries(self, items: Iterable[Item]) -> None:
        ids = []
        for item in items:
            if self._groups:
                raise UsageError("entries or bounds follow a group: move the groups to the last lines of the stream")
            bounds = Bounds.of(item)
            if bounds:
                self._bounds = self._bounds.merged(bounds)
                self._passed = max(self._passed, bounds.trimmed)
                continue
            if item[0] <= self._passed:
                raise UsageError(
                    f"the id {id_text(item[0])} is not greater than {id_text(self._passed)}: give the entries "
                    "increasing ids that exceed trimmed_id"
                )
            self._passed = item[0]
            ids.append(item[:1])
        self._db.executemany("INSERT INTO entry_ids VALUES (?)", ids)

    def _checked_group(self, part: GroupPart) -> GroupPart:
        title = f"the group {short(part.name.decode(errors='replace'))}"
        if part.position is not None:
            if part.name in self._groups:
                raise UsageError(f"{title} has a position twice: remove one of them")
            self._groups[part.name] = _Group(part)
        group = self._groups.get(part.name)
        if group is None:
            raise UsageError(f'{title} has no position: give the id of its last delivered entry, or "0-0"')
        consumers = {*part.consumers, *(run.consumer for run in part.pending)}
        longest = max((part.name, *consumers), key=len)
        if len(longest) > GROUP_NAME_BYTES:
            name = short(longest.decode(errors="replace"))
            raise UsageError(f"the name {name} has {len(longest)} bytes: shorten it to {GROUP_NAME_BYTES}")
        rows = [(part.name, name) for name in consumers]
        group.consumers += self._db.executemany("INSERT OR IGNORE INTO consumers VALUES (?, ?)", rows).rowcount
        if len(self._groups) > MAX_GROUPS or group.consumers > MAX_CONSUMERS:
            raise UsageError(
                f"{title} exceeds the limit of {MAX_GROUPS:,} groups with {MAX_CONSUMERS:,} consumers each"
            )
        for run in part.pending:
            if run.first <= group.passed:
                raise UsageError(
                    f"the pending id {id_text(run.first)} of {title} is not greater than {id_text(group.passed)}: "
                    "list the pending entries in the order of their ids"
                )
            group.passed = run.last
        return part._replace(pending=[piece for run in part.pending for piece in self._pieces(run)])

    def _pieces(self, run: PendingRun) -> Iterator[PendingRun]:
        """Split a run so that each piece can be stored. Only a run of one entry can have a stored cause."""
        if run.first == run.last:
            yield run
            return
        query = "SELECT id FROM entry_ids WHERE id BETWEEN ? AND ? AND id > ? ORDER BY id"
        ids = self._db.execute(query, (run.first, run.last, self._bounds.trimmed))
        while piece := ids.fetchmany(RUN_ENTRIES if run.cause in (b"", EXPIRED_CAUSE) else 1):
            yield run._replace(first=piece[0][0], last=piece[-1][0])


def in_writing_order(heads: list[Item], items: Iterable[Item]) -> Iterator[Item]:
    """Yield the items of a checked stream as `writing_calls` needs them. `heads` comes from `StreamParts.heads`."""
    yield from heads
    trimmed = (Bounds.of(heads[0]) or Bounds()).trimmed
    for item in items:
        if item[0] > trimmed:
            yield item
            continue
        group = GroupPart.of(item)
        if group:
            yield group._replace(position=None).item()
