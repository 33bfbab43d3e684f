"""Find the stalls of a node, which it reports to the manager and writes to its log (see `zkv.core.stalls`).

The monitor only reads the state of the other components, a few times a second, so requests pay nothing for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from math import inf
from typing import Final

from zkv.core import stalls
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.protocol.messages import REPORTED_STALLS
from zkv.core.protocol.steps import COMMITTED
from zkv.core.stalls import ProgressTimers, Stall, Wait

OBSERVE_MS: Final = 250.0
"""The shortest interval between two observations."""
IDLE_OBSERVE_MS: Final = 1000.0
"""The longest interval while there are waits. It matters in idle mode, which has few other ticks."""
YOUNG_LOCK_MS: Final = 250.0
"""A younger lock is not examined, because that unpacks its intent."""


class StallMonitor:
    """The stalls of one node."""

    def __init__(self, primary: Primary, takeovers: Takeovers) -> None:
        self.state = primary.state
        self.primary = primary
        self.takeovers = takeovers
        self._store = self.state.storage.store
        self._overflow = self.state.storage.overflow
        self.slow_disk_ms = 0
        """For how long the syncs of the WAL have been slow. The runtime measures this, and reports it in events."""
        self.stalls: list[Stall] = []
        """The stalls at the last observation, those that block the most shards first."""
        self._timers = ProgressTimers()
        self._due_ms = -inf

    def tick(self, *, is_idle: bool) -> float:
        """Update `stalls`, if that is due. Return the time of the next tick."""
        state = self.state
        if state.now_ms >= self._due_ms or is_idle:
            self._due_ms = state.now_ms + OBSERVE_MS
            found = self._timers.observe(self._waits(is_idle=is_idle), state.now_ms, stalls.limit_ms(state.settings))
            if self.slow_disk_ms >= stalls.STALL_MS:
                found.append(Stall(stalls.SYNC, duration_ms=self.slow_disk_ms))
            self.stalls = sorted(_one_for_each_replica(found), key=lambda stall: -stall.shards)[:REPORTED_STALLS]
        return state.now_ms + IDLE_OBSERVE_MS if self._timers.has_waits else inf

    def _waits(self, *, is_idle: bool) -> Iterator[Wait]:
        """Yield what this node is waiting for. The waits for a replica are in the order of `REPLICATION_CAUSES`."""
        if not is_idle:  # an idle node lets its leases lapse
            yield from self._lease_waits()
        yield from self._stream_waits()
        yield from self._takeover_waits()
        yield from self._lock_waits()
        yield from self._manager_waits()
        if self._overflow.is_reading:
            yield Wait(stalls.READ, position=self._overflow.fetched)

    def _lease_waits(self) -> Iterator[Wait]:
        """Yield the replicas whose leases have expired. Each grant is progress, even if it arrives too late."""
        now_ms = self.state.now_ms
        leases = self.state.peers.leases
        blocked: Counter[int] = Counter()
        for group in self.primary.groups:
            if group.until_ms > now_ms:  # its leases still hold
                continue
            for peer in group.members:
                if leases.until_ms((peer,), group.changed) <= now_ms:
                    blocked[peer] += len(group.shards)
        return (Wait(stalls.LEASE, peer, shards, leases.confirmed_ms(peer)) for peer, shards in blocked.items())

    def _stream_waits(self) -> Iterator[Wait]:
        """Yield the streams with unacknowledged batches. That to a learner blocks its shards only once it is full."""
        peers = self.state.peers
        for peer, stream in peers.outgoing.items():
            if stream.unacked and peer in peers.backups:
                shards = sum(
                    len(group.shards)
                    for group in self.primary.groups
                    if peer in (group.receivers if stream.full else group.members)
                )
                shards += sum(peer in (takeover.resent or ()) for takeover in self.takeovers.running.values())
                yield Wait(stalls.STREAM, peer, shards, stream.acked)

    def _takeover_waits(self) -> Iterator[Wait]:
        """Yield the replicas whose tails are missing. The wait for old leases always ends by itself."""
        blocked = Counter(peer for takeover in self.takeovers.running.values() for peer in sorted(takeover.lacking))
        return (Wait(stalls.TAKEOVER, peer, shards, shards) for peer, shards in blocked.items())

    def _lock_waits(self) -> Iterator[Wait]:
        """Yield a wait for each node that decides transactions with locks here. It advances when the oldest ends."""
        state = self.state
        oldest: dict[int, tuple[float, bytes]] = {}
        for shard, transactions in self._store.locks.by_shard.items():
            if shard not in self.primary.active:
                continue
            for key, own in transactions.items():
                if own.seen_ms is None or state.now_ms - own.seen_ms < YOUNG_LOCK_MS or own.intent.state == COMMITTED:
                    continue
                home = state.map.shards[own.intent.home].primary
                oldest[home] = min(oldest.get(home, (inf, b"")), (own.seen_ms, key))
        for home, position in oldest.items():
            yield Wait(stalls.LOCKS, 0 if home == state.boot else home, position=position)

    def _manager_waits(self) -> Iterator[Wait]:
        """Yield what the shards of this primary need from the manager in order to serve."""
        state = self.state
        primary = self.primary
        if primary.fenced:
            yield Wait(stalls.FENCED, shards=len(primary.fenced), position=state.map.version)
        shards = len(primary.active)
        if not shards:
            return
        if primary.is_out_of_versions:
            yield Wait(stalls.EPOCHS, shards=shards)
        if not state.cluster_ms:
            yield Wait(stalls.CLOCK, shards=shards if self._store.expiry.count else 0)
        if state.stats.process.secrets and not state.users.is_current:
            yield Wait(stalls.USERS, shards=shards)


def _one_for_each_replica(found: list[Stall]) -> list[Stall]:
    """Keep only the first stall that waits for each replica, because the others follow from it."""
    first: dict[int, Stall] = {}
    kept = []
    for stall in found:
        if stall.cause in stalls.REPLICATION_CAUSES:
            first.setdefault(stall.peer, stall)
            if first[stall.peer] is not stall:
                continue
        kept.append(stall)
    return kept
