"""Keeps track of tombstones, which deleted keys leave behind, and drops them in time (SAFETY 10, 20, 21).

A delete leaves a *tombstone*, a version without a value, so that nothing older can come back under its key. Tombstones
of clients' deletes are kept for `tombstone_ms`, because conditions may name their versions. Those of expired and
evicted entries are dropped as soon as they are committed. The primary drops both kinds, and tells the other members in
their streams.

Tombstones are noted in the columns in which they came, oldest first.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.core.node.storage.entries import is_tombstone, version_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import DropPart, WritesPart

if TYPE_CHECKING:
    from zkv.core.node.replication.groups import Group
    from zkv.core.node.replication.primary import Primary

REMOVED_MS: Final = 100.0
"""How long a primary keeps tombstones of expired and evicted entries: after that they are committed."""
REMOVED_AT_BACKUP_MS: Final = 1000.0
"""The same at a backup, before it checks whether the primary has dropped them."""
DROP_MS: Final = 50.0
"""Interval between drops: the other members are told of each, and better of many at once."""
DROPPED_AT_ONCE: Final = 512
"""Tombstones checked at once, at least: half a millisecond of work, ..."""
DROPPED_PER_MS: Final = 20.0
"""... and for each millisecond since the last time. If clients delete more, their tombstones stay longer."""
PRESSURE_THRESHOLD: Final = 0.8
"""Beyond this part of the memory limit no tombstone is kept for `tombstone_ms`."""


class TombstoneBatch(NamedTuple):
    """Tombstones that were made together."""

    at_ms: float
    columns: bytes
    """Shards, versions and keys as MessagePack. As objects they would take nearly as much memory as the tombstones."""

    @classmethod
    def of(cls, at_ms: float, *columns: Sequence[Any]) -> TombstoneBatch:
        """Pack the columns."""
        return cls(at_ms, wire.pack(list(map(list, columns))))


class Tombstones:
    """The tombstones of one node."""

    def __init__(self, keep_ms: float) -> None:
        """`keep_ms`: how long tombstones of clients' deletes are kept."""
        self._keep_ms = keep_ms
        self._deleted: deque[TombstoneBatch] = deque()
        """Tombstones of clients' deletes."""
        self._removed: deque[TombstoneBatch] = deque()
        self._removed_at_backup: deque[TombstoneBatch] = deque()
        """Tombstones of expired and evicted entries, as a primary and as a backup."""
        self._dropped_ms = float("-inf")

    def add_deleted(self, now_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any]) -> None:
        """Note clients' deletes."""
        for first in range(0, len(keys), DROPPED_AT_ONCE):
            last = first + DROPPED_AT_ONCE
            self._deleted.append(TombstoneBatch.of(now_ms, shards[first:last], versions[first:last], keys[first:last]))

    def add_removed(self, now_ms: float, part: WritesPart, *, here: bool) -> None:
        """Note expired or evicted entries. `here`: this node, their primary, has removed them."""
        batch = TombstoneBatch.of(now_ms, part.shards, part.versions, part.keys)
        (self._removed if here else self._removed_at_backup).append(batch)

    def drop(self, primary: Primary, *, now: bool = False) -> None:
        """Drop old enough tombstones, here and at the other members. `now`: at once, as a batch is sent anyway."""
        state = primary.state
        under_pressure = 0 < PRESSURE_THRESHOLD * state.limit_bytes < state.store.bytes
        passed_ms = state.now_ms - self._dropped_ms
        if passed_ms < DROP_MS and not now and not under_pressure:
            return
        self._dropped_ms = state.now_ms
        limit = max(DROPPED_AT_ONCE, int(DROPPED_PER_MS * min(passed_ms, 2 * DROP_MS)))
        dropped: dict[Group, list[tuple[int, int, Any]]] = defaultdict(list)
        self._drop_from(self._removed, REMOVED_MS, 4 * limit, primary, dropped)
        self._drop_from(self._removed_at_backup, REMOVED_AT_BACKUP_MS, 4 * limit, primary, dropped)
        keep_ms, limit = (REMOVED_MS, 4 * limit) if under_pressure else (self._keep_ms, limit)
        self._drop_from(self._deleted, keep_ms, limit, primary, dropped)
        for group, rows in dropped.items():
            primary.notify(group, DropPart(*zip(*rows, strict=True)))

    def _drop_from(
        self,
        queue: deque[TombstoneBatch],
        keep_ms: float,
        limit: int,
        primary: Primary,
        dropped: dict[Group, list[tuple[int, int, Any]]],
    ) -> None:
        """Drop about `most` tombstones of `queue` that are older than `keep_ms`. If one is not committed, or another
        node has to drop it, it is checked again after the same time."""
        state, store = primary.state, primary.state.store
        while queue and queue[0].at_ms <= state.now_ms - keep_ms and limit > 0:
            columns = wire.unpack(queue.popleft().columns)
            limit -= len(columns[0])
            kept = []
            for row in zip(*columns, strict=True):
                shard, version, key = row
                entry = store.tables[shard].get(key)
                if entry is None or not is_tombstone(entry) or version_of(entry) != version:
                    continue  # the key was written since
                group = primary.group_of_committed(shard, version)
                # While a learner is filled, tombstones of clients' deletes stay, or it might keep older entries. The
                # others may go: chunks, deletes and drops reach it in one stream, in order.
                if group is None or (group.learners and queue is self._deleted):
                    kept.append(row)
                else:
                    store.drop_tombstone(shard, key, version)
                    dropped[group].append(row)
            if kept:
                queue.append(TombstoneBatch.of(state.now_ms, *zip(*kept, strict=True)))
