"""Deletes expired entries at their primary (SAFETY 28). An expiry takes effect only as its committed delete.

At regular intervals a primary *reclaims*: it deletes a limited number of expired entries, which its backups receive in
one batch. In between, each operation checks whether the entries that it reads have expired (`meet`). If so, they are
deleted first, and the operation's answer waits for the commit of that delete. Reclaiming in every turn would make this
check unnecessary, but cost three times as much: each batch causes a turn at its receivers, and each acknowledgement a
turn at the sender, in which further entries have expired. The nodes reclaim one after the other, at moments of cluster
time that follow from their places in the map. Otherwise a request that involves all nodes might wait for the
reclamations of all of them.

Backups keep the same timing wheel but delete nothing. An expired entry is parked there until the primary's delete
comes, or until the backup is primary itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import Final

from zkv.core.node.replication.primary import Primary
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import ABSENT, expires_ms_of
from zkv.core.node.storage.timing_wheel import Key
from zkv.core.protocol import wire

RECLAIMED_AT_ONCE: Final = 512
"""Entries deleted in one turn: about a millisecond of work."""
INTERVAL_MS: Final = 30
"""Interval between reclamations of a node, unless one left expired entries behind."""
WINDOW_MS: Final = 5000.0
"""The reported lag covers this time."""


class Expiration:
    """The expiry of one node's shards."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self._due_ms = float("-inf")
        """When the next reclamation is, on this node's clock."""
        self._phase_ms = 0
        """Cluster time modulo the interval at which this node reclaims."""
        self._caught_up_ms = float("-inf")
        self._has_leftovers = False
        """Whether the last reclamation left expired entries behind."""
        self._blocked: set[int] = set()
        """Shards of this primary with expired entries that have to wait, because a backup's stream is full."""
        self._lags: Counter[int] = Counter()
        """Lag in milliseconds -> entries deleted that long after their expiry, in this window."""
        self._window_ms = 0.0

    def tick(self) -> None:
        """At the beginning of a turn: reclaim if it is time."""
        if not (self.state.store.expiry.count or self._lags or self.state.lag_us):
            return  # nothing expires here, or did lately
        if self._has_leftovers or self.state.now_ms >= self._due_ms:
            self._report_lag()
            self.reclaim()

    def reclaim(self, *, exactly: bool = False) -> None:
        """Delete expired entries from slots of the wheel that are over. `exactly`: also from the present slot, where
        they have expired only milliseconds ago."""
        state, expiry = self.state, self.state.store.expiry
        cluster_ms = state.cluster_ms
        if not cluster_ms:
            return
        members = sorted(state.map.members)
        place = members.index(state.boot) if state.boot in state.map.members else 0
        self._phase_ms = INTERVAL_MS * place // max(len(members), 1)
        self._due_ms = state.now_ms + self._next_slot_ms(cluster_ms + 1) - cluster_ms
        if self._blocked:
            free = {shard for shard in self._blocked if not self._is_blocked(shard)}
            self._blocked -= free
            for shard in sorted(free):
                expiry.unpark(shard)
        due = expiry.take(cluster_ms, RECLAIMED_AT_ONCE, exactly=exactly)
        if due:
            ours = []
            for shard, key in due:
                if shard not in self.primary.active:
                    expiry.park(shard, key)
                elif self._is_blocked(shard):
                    expiry.park(shard, key)
                    self._blocked.add(shard)
                elif 0 < expires_ms_of(state.store.tables[shard].get(key, ABSENT)) <= cluster_ms:
                    ours.append((shard, key))
            self._expire(ours, cluster_ms)
        self._has_leftovers = expiry.has_elapsed_slots(cluster_ms) or len(due) >= RECLAIMED_AT_ONCE

    def catch_up(self) -> bool:
        """Delete all expired entries, once in a turn. Return whether none is left."""
        if self._caught_up_ms != self.state.now_ms:
            self._caught_up_ms = self.state.now_ms
            self.reclaim(exactly=True)
        return not self._has_leftovers and not self._blocked

    @property
    def is_behind(self) -> bool:
        """Whether an operation may meet an expired entry."""
        expiry = self.state.store.expiry
        return expiry.count > 0 and (bool(self._blocked) or expiry.is_behind(self.state.cluster_ms))

    def _is_blocked(self, shard: int) -> bool:
        group, outgoing = self.primary.group_of[shard], self.state.outgoing
        return group is not None and any(outgoing[peer].full for peer in group.receivers if peer in outgoing)

    def expire_on_access(self, shards: Iterable[int], keys: Iterable[Key]) -> None:
        """Delete the expired ones of these entries, before operations read them."""
        state, active = self.state, self.primary.active
        cluster_ms, tables = state.cluster_ms, state.store.tables
        overdue = {}
        for shard, key in zip(shards, keys, strict=True):
            entry = tables[shard].get(key)
            if entry is not None and 0 < expires_ms_of(entry) <= cluster_ms and shard in active:
                overdue[key] = shard
        if overdue:
            state.counters["expiries met"] += len(overdue)
            self._expire([(shard, key) for key, shard in overdue.items()], cluster_ms)

    def _expire(self, rows: list[tuple[int, Key]], cluster_ms: int) -> None:
        if not rows:
            return
        state, tables = self.state, self.state.store.tables
        self._lags.update(cluster_ms - expires_ms_of(tables[shard][key]) for shard, key in rows)
        self.primary.remove(rows, wire.EXPIRE_EVENT)
        state.expired += len(rows)
        state.tombstones.drop(self.primary, now=True)  # earlier tombstones, in the same batch
        state.counters["entries expired"] += len(rows)

    def _report_lag(self) -> None:
        """Once a window, report the 99th percentile of the lag."""
        state = self.state
        if state.now_ms - self._window_ms < WINDOW_MS:
            return
        self._window_ms = state.now_ms
        left = self._lags.total() // 100
        state.lag_us = 0
        for lag_ms in sorted(self._lags, reverse=True):
            left -= self._lags[lag_ms]
            if left < 0:
                state.lag_us = 1000 * lag_ms
                break
        self._lags.clear()

    def next_ms(self) -> float:
        """When the next reclamation is due."""
        state, expiry = self.state, self.state.store.expiry
        if not expiry.count or not state.cluster_ms or (next_ms := expiry.next_ms()) == inf:
            return inf
        if self._has_leftovers:
            return state.now_ms
        return max(self._due_ms, state.now_ms + self._next_slot_ms(int(next_ms)) - state.cluster_ms)

    def _next_slot_ms(self, cluster_ms: int) -> int:
        """The first moment from `cluster_ms` on at which this node reclaims."""
        return cluster_ms + (self._phase_ms - cluster_ms) % INTERVAL_MS
