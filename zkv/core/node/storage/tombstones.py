"""Track tombstones and drop them when they are no longer needed (SAFETY 10, 20, 21).

A delete leaves a *tombstone*, a version without a value, so that an older entry cannot reappear under its key. The
tombstones of client deletes are kept for `tombstone_ms`, because conditional writes may refer to their versions. Those
of expired and evicted entries are dropped as soon as they commit. The primary drops both kinds and notifies the other
replicas through their streams.

Tombstones are queued as the columns in which they arrived, oldest first.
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
"""How long a primary keeps the tombstones of expired and evicted entries. By then they are normally committed."""
REMOVED_AT_BACKUP_MS: Final = 1000.0
"""How long a backup waits before it checks whether the primary has dropped such tombstones."""
DROP_MS: Final = 50.0
"""Interval between drops. Each drop is replicated, so it pays to drop many tombstones at once."""
DROPPED_AT_ONCE: Final = 512
"""Minimum number of tombstones checked per drop. This is about half a millisecond of work."""
DROPPED_PER_MS: Final = 20.0
"""Tombstones checked per millisecond since the last drop. If clients delete faster, their tombstones stay longer."""
PRESSURE_THRESHOLD: Final = 0.8
"""Above this fraction of the memory limit, tombstones are dropped without waiting for `tombstone_ms`."""


class TombstoneBatch(NamedTuple):
    """Tombstones that were created together."""

    at_ms: float
    columns: bytes
    """Shards, versions and keys as MessagePack. As objects they would take nearly as much memory as the tombstones."""

    @classmethod
    def of(cls, at_ms: float, *columns: Sequence[Any]) -> TombstoneBatch:
        """Return a batch with the given columns packed."""
        return cls(at_ms, wire.pack(list(map(list, columns))))


class Tombstones:
    """The tombstones of one node."""

    def __init__(self, keep_ms: float) -> None:
        """Create empty queues. `keep_ms` is how long the tombstones of client deletes are kept."""
        self._keep_ms = keep_ms
        self._deleted: deque[TombstoneBatch] = deque()
        """The tombstones of client deletes."""
        self._removed: deque[TombstoneBatch] = deque()
        self._removed_at_backup: deque[TombstoneBatch] = deque()
        """The tombstones of expired and evicted entries, as a primary (`_removed`) and as a backup."""
        self._dropped_ms = float("-inf")

    def add_deleted(self, now_ms: float, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any]) -> None:
        """Queue the tombstones of client deletes."""
        for first in range(0, len(keys), DROPPED_AT_ONCE):
            last = first + DROPPED_AT_ONCE
            self._deleted.append(TombstoneBatch.of(now_ms, shards[first:last], versions[first:last], keys[first:last]))

    def add_removed(self, now_ms: float, part: WritesPart, *, here: bool) -> None:
        """Queue the tombstones of expired or evicted entries. `here` means that this node is their primary."""
        batch = TombstoneBatch.of(now_ms, part.shards, part.versions, part.keys)
        (self._removed if here else self._removed_at_backup).append(batch)

    def drop(self, primary: Primary, *, now: bool = False) -> None:
        """Drop the tombstones that are old enough, on all replicas. Pass `now` if a batch is being sent anyway."""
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
        """Drop about `limit` tombstones of `queue` that are older than `keep_ms`.

        A tombstone that is uncommitted, or that another node must drop, is checked again after another `keep_ms`.
        """
        state, store = primary.state, primary.state.store
        while queue and queue[0].at_ms <= state.now_ms - keep_ms and limit > 0:
            columns = wire.unpack(queue.popleft().columns)
            limit -= len(columns[0])
            kept = []
            for row in zip(*columns, strict=True):
                shard, version, key = row
                entry = store.tables[shard].get(key)
                if entry is None or not is_tombstone(entry) or version_of(entry) != version:
                    continue  # the key has been written since
                group = primary.group_of_committed(shard, version)
                # During a backfill, keep the tombstones of client deletes, or the learner might keep older entries. The
                # others can go, because chunks, deletes and drops reach the learner in order in one stream.
                if group is None or (group.learners and queue is self._deleted):
                    kept.append(row)
                else:
                    store.drop_tombstone(shard, key, version)
                    dropped[group].append(row)
            if kept:
                queue.append(TombstoneBatch.of(state.now_ms, *zip(*kept, strict=True)))
