"""Drop tombstones when they are no longer needed (SAFETY 10, 20, 21).

The tombstones of client deletes are kept for `tombstone_ms`, because conditional writes may refer to their versions.
All others are dropped shortly after they commit. Under memory pressure, both kinds are dropped as soon as they commit.

Every replica drops its own tombstones, once it knows that they are committed. It cannot rely on the primary, which may
not have them: the WAL does not record drops, so a restart brings back tombstones that a newer replica has never seen.
The primary also announces its drops in its streams, so that the backups follow at once when it is short of memory.
Backups of earlier releases drop nothing else.
"""

from __future__ import annotations

from collections import defaultdict, deque
from heapq import heappop, heappush
from math import inf
from typing import Any, Final

from zkv.core.node.entries import pack_tombstone
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.state import NodeState
from zkv.core.node.storage.tombstones import PRESSURE_MS, Recheck, TombstoneBatch
from zkv.core.protocol import wire
from zkv.core.protocol.messages import DropPart

REMOVED_MS: Final = 100.0
"""How long a primary keeps the tombstones of expired and evicted entries. By then they are normally committed."""
REMOVED_AT_BACKUP_MS: Final = 1000.0
"""How long a backup keeps such tombstones. By then the primary has normally announced their drop."""
DROP_MS: Final = 50.0
"""Interval between drops. Each drop is replicated, so it pays to drop many tombstones at once."""
MAX_RECHECK_MS: Final = 250.0
"""The interval between the checks of a shard's postponed tombstones doubles up to this limit."""
CHECKED_PER_STEP: Final = 2048
"""A step begins no further batch once it has checked this many tombstones."""


class TombstoneCollector:
    """Drops the tombstones of one node, in all of its roles."""

    def __init__(self, state: NodeState, primary: Primary, read_leases: ReadLeases) -> None:
        self.state = state
        self.primary = primary
        self._read_leases = read_leases
        self._dropped_ms = -inf
        self._budget = CHECKED_PER_STEP
        """How many more tombstones may be checked at the time `_dropped_ms`."""
        self._notices: dict[ReplicaGroup, list[tuple[int, int, Any]]] = defaultdict(list)
        """The (shard, version, key) that the current `drop` must announce to each group."""
        self._lowest_counters: dict[int, int] = {}
        """The cache of `ReadLeases.is_committed` for the current `drop`."""

    def tick(self) -> float:
        """Drop the tombstones that are due. Return the time of the next tick."""
        self.drop()
        tombstones = self.state.storage.tombstones
        due_ms = [queue[0].at_ms + keep_ms for queue, keep_ms in self._queues() if queue]
        if tombstones.rechecks:
            due_ms.append(tombstones.rechecks[0].due_ms)
        return max(min(due_ms), self._next_drop_ms()) if due_ms else inf

    def drop(self, *, now: bool = False) -> None:
        """Drop a bounded number of the tombstones that are due. Pass `now` if a batch is being sent anyway."""
        now_ms, tombstones = self.state.now_ms, self.state.storage.tombstones
        if now_ms < self._next_drop_ms() and not now:
            return
        if now_ms != self._dropped_ms:
            self._dropped_ms, self._budget = now_ms, CHECKED_PER_STEP
        self._lowest_counters.clear()
        queues, rechecks, budget = self._queues(), tombstones.rechecks, self._budget
        while self._budget > 0:
            # Take whatever has been due for longest, so that a steady flow of one kind does not starve the others.
            queue, keep_ms = min(queues, key=lambda item: item[0][0].at_ms + item[1] if item[0] else inf)
            due_ms = queue[0].at_ms + keep_ms if queue else inf
            if rechecks and rechecks[0].due_ms <= min(due_ms, now_ms):
                self._recheck(heappop(rechecks))
            elif due_ms <= now_ms:
                self._drop_batch(queue.popleft(), by_client=queue is tombstones.deleted)
            else:
                break
        self.state.storage.debts.tombstones.pay(budget - self._budget, is_behind=self._budget <= 0)
        for group, rows in self._notices.items():
            self.primary.notify(group, DropPart(*zip(*rows, strict=True)))
        self._notices.clear()

    def _queues(self) -> list[tuple[deque[TombstoneBatch], float]]:
        """Return each queue with the age at which its tombstones are due."""
        tombstones = self.state.storage.tombstones
        max_ms = PRESSURE_MS if self.state.storage.is_under_pressure else inf
        return [
            (tombstones.removed, min(REMOVED_MS, max_ms)),
            (tombstones.removed_at_backup, min(REMOVED_AT_BACKUP_MS, max_ms)),
            (tombstones.deleted, min(tombstones.keep_ms, max_ms)),
        ]

    def _next_drop_ms(self) -> float:
        """Return the earliest time of the next drop. If the last one used up its budget, the next step continues."""
        if self._budget <= 0:
            return self._dropped_ms
        return self._dropped_ms + (PRESSURE_MS if self.state.storage.is_under_pressure else DROP_MS)

    def _drop_batch(self, batch: TombstoneBatch, *, by_client: bool) -> None:
        """Drop the tombstones of `batch` that still exist, and postpone those that are still needed."""
        state, store = self.state, self.state.storage.store
        columns = wire.unpack(batch.columns)
        self._budget -= len(columns[0])
        needed: dict[int, list[tuple[int, int, Any]]] = defaultdict(list)
        for row in zip(*columns, strict=True):
            shard, version, key = row
            if store.entry(shard, key) != pack_tombstone(version):
                continue  # the tombstone has been dropped, or the key has been written since
            if not self._may_drop(shard, version, by_client=by_client):
                needed[shard].append(row)
                continue
            store.drop_tombstone(shard, key, version)
            if (group := self.primary.group_of[shard]) is not None:
                self._notices[group].append(row)
        for shard, rows in needed.items():
            state.storage.tombstones.postpone(state.now_ms, shard, rows, by_client=by_client)

    def _recheck(self, recheck: Recheck) -> None:
        """Drop a shard's postponed tombstones, up to the first batch that is still needed."""
        _, delay_ms, shard, by_client = recheck
        tombstones = self.state.storage.tombstones
        batches = tombstones.postponed[shard, by_client]
        self._budget -= 1
        delay_ms = min(2 * delay_ms, MAX_RECHECK_MS)
        while batches and self._budget > 0 and self._may_drop(shard, batches[0][0], by_client=by_client):
            self._drop_batch(batches.popleft()[1], by_client=by_client)
            delay_ms = PRESSURE_MS
        if not batches:
            del tombstones.postponed[shard, by_client]
        elif self._budget <= 0:
            heappush(tombstones.rechecks, recheck)
        else:
            heappush(tombstones.rechecks, Recheck(self.state.now_ms + delay_ms, delay_ms, shard, by_client))

    def _may_drop(self, shard: int, version: int, *, by_client: bool) -> bool:
        """Return whether no replica of `shard` needs this node to keep the tombstone with this version."""
        entry, boot = self.state.map.shards[shard], self.state.boot
        # During a backfill, keep the tombstones of client deletes, or the learner might keep older entries. The others
        # can go, because chunks, deletes and drops reach the learner in order in one stream.
        if by_client and entry.learners:
            return False
        if entry.primary == boot:
            return self.primary.group_of_committed(shard, version) is not None
        if boot not in entry.replicas and boot not in entry.learners:
            return False  # a recovered copy knows nothing about commits
        return self._read_leases.is_committed(shard, version, self._lowest_counters)
