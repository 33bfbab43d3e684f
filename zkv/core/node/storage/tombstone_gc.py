"""Drop tombstones when they are no longer needed (SAFETY 10, 20, 21).

The tombstones of client deletes are kept for `tombstone_ms`, because conditional writes may refer to their versions.
Those of expired and evicted entries are dropped as soon as they commit. The primary drops both kinds and notifies the
other replicas through their streams.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any, Final

from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import Primary
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import is_tombstone, version_of
from zkv.core.node.storage.tombstones import DROPPED_AT_ONCE, TombstoneBatch
from zkv.core.protocol import wire
from zkv.core.protocol.messages import DropPart

REMOVED_MS: Final = 100.0
"""How long a primary keeps the tombstones of expired and evicted entries. By then they are normally committed."""
REMOVED_AT_BACKUP_MS: Final = 1000.0
"""How long a backup waits before it checks whether the primary has dropped such tombstones."""
DROP_MS: Final = 50.0
"""Interval between drops. Each drop is replicated, so it pays to drop many tombstones at once."""
DROPPED_PER_MS: Final = 20.0
"""Tombstones checked per millisecond since the last drop. If clients delete faster, their tombstones stay longer."""
PRESSURE_THRESHOLD: Final = 0.8
"""Above this fraction of the memory limit, tombstones are dropped without waiting for `tombstone_ms`."""


class TombstoneCollector:
    """Drops the tombstones of the shards of which this node is the primary."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self._dropped_ms = float("-inf")

    def drop(self, *, now: bool = False) -> None:
        """Drop the tombstones that are old enough, on all replicas. Pass `now` if a batch is being sent anyway."""
        state, tombstones = self.state, self.state.storage.tombstones
        under_pressure = 0 < PRESSURE_THRESHOLD * state.storage.limit_bytes < state.storage.store.bytes
        passed_ms = state.now_ms - self._dropped_ms
        if passed_ms < DROP_MS and not now and not under_pressure:
            return
        self._dropped_ms = state.now_ms
        limit = max(DROPPED_AT_ONCE, int(DROPPED_PER_MS * min(passed_ms, 2 * DROP_MS)))
        dropped: dict[Group, list[tuple[int, int, Any]]] = defaultdict(list)
        self._drop_from(tombstones.removed, REMOVED_MS, 4 * limit, dropped)
        self._drop_from(tombstones.removed_at_backup, REMOVED_AT_BACKUP_MS, 4 * limit, dropped)
        keep_ms, limit = (REMOVED_MS, 4 * limit) if under_pressure else (tombstones.keep_ms, limit)
        self._drop_from(tombstones.deleted, keep_ms, limit, dropped)
        for group, rows in dropped.items():
            self.primary.notify(group, DropPart(*zip(*rows, strict=True)))

    def _drop_from(
        self, queue: deque[TombstoneBatch], keep_ms: float, limit: int, dropped: dict[Group, list[tuple[int, int, Any]]]
    ) -> None:
        """Drop about `limit` tombstones of `queue` that are older than `keep_ms`.

        A tombstone that is uncommitted, or that another node must drop, is checked again after another `keep_ms`.
        """
        state, store = self.state, self.state.storage.store
        while queue and queue[0].at_ms <= state.now_ms - keep_ms and limit > 0:
            columns = wire.unpack(queue.popleft().columns)
            limit -= len(columns[0])
            kept = []
            for row in zip(*columns, strict=True):
                shard, version, key = row
                entry = store.tables[shard].get(key)
                if entry is None or not is_tombstone(entry) or version_of(entry) != version:
                    continue  # the key has been written since
                group = self.primary.group_of_committed(shard, version)
                # During a backfill, keep the tombstones of client deletes, or the learner might keep older entries. The
                # others can go, because chunks, deletes and drops reach the learner in order in one stream.
                if group is None or (group.learners and queue is state.storage.tombstones.deleted):
                    kept.append(row)
                else:
                    store.drop_tombstone(shard, key, version)
                    dropped[group].append(row)
            if kept:
                queue.append(TombstoneBatch.of(state.now_ms, *zip(*kept, strict=True)))
