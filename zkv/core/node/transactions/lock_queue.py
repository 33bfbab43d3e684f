"""Hold the requests that wait for a lock, in their order of arrival (SAFETY 44, 45).

Locks usually last a few round trips, so a short wait is cheaper than a refusal and a retry. When the wait ends, the
request is executed as far as the locks allow, and its other operations are refused as BUSY.

Only a LOCK step waits while its transaction holds other locks, and a transaction takes those in shard order, so there
is no deadlock. A waiting LOCK step counts as a lock for later LOCK and PREPARE steps, so that it does not starve.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.core import operations
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.fair_queue import FairQueue, QueuedFrame
from zkv.core.node.serving.replies import BUSY_MS
from zkv.core.node.serving.request import ClientRequest
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Claim

MAX_WAIT_MS: Final = 300.0
"""Maximum wait of a request. It is shorter than the client's retry timeout."""
MARGIN_MS: Final = 50.0
"""A wait ends this long before the request's deadline, so that the client learns that it was not executed."""
MAX_WAITERS: Final = 1024
MAX_WAITING_BYTES: Final = 64 * 1024 * 1024


class Blocker(NamedTuple):
    """The locks for which a request may have to wait."""

    is_blocking: Callable[[], bool]
    claims: Sequence[tuple[int, Claim]] = ()
    """(shard, locks) of each LOCK step of the request."""
    is_strict: bool = False
    """Whether the request is refused if it is still blocked when its wait ends, because its execution ignores locks."""


class Waiter(NamedTuple):
    """A request that waits for a lock."""

    until_ms: float
    blocker: Blocker
    writes: bool
    arrival: QueuedFrame


class LockQueue:
    """The waiting requests of one node. `execute` gets each when its wait is over, with a retry delay to refuse it."""

    def __init__(self, state: NodeState, primary: Primary, execute: Callable[[QueuedFrame, int], None]) -> None:
        self.state = state
        self.primary = primary
        self._execute = execute
        self.waiting: list[Waiter] = []
        """Read-only for other classes."""
        self._bytes = 0

    # --- what blocks a request ----------------------------------------------------------------------------------------

    def may_wait(self, op: int | bytes, shard: int, key: bytes) -> bool:
        """Return whether a step waits for the locks of others. If not, it fails on them."""
        return op != operations.PREPARE and self.state.storage.store.locks.find(shard, key) is None

    def blocks_step(self, op: int | bytes, shard: int, key: bytes, claim: Claim) -> bool:
        """Return whether other transactions hold locks that a step needs, or wait for them and have precedence."""
        locks = self.state.storage.store.locks
        if shard in locks.by_shard and locks.conflicts(shard, key, claim):
            return True
        if not self.waiting or op == operations.ATOMIC or locks.find(shard, key) is not None:
            return False
        waiting = (pair for waiter in self.waiting for pair in waiter.blocker.claims)
        return any(at == shard and claim.conflicts_with(other) for at, other in waiting)

    def blocker_of_keys(self, request: ClientRequest) -> Blocker | None:
        """Return the locks on the keys of a request, or None if its shards have no locks."""
        if not self.state.storage.store.locks.any_in(request.shards):
            return None
        return Blocker(partial(self._blocks_operations, request))

    def blocker_of_prefixes(self, prefixes: Sequence[Any], shards: Sequence[int]) -> Blocker:
        """Return the transactions that have prepared a write under one of the prefixes. Later ones do not count."""
        return Blocker(partial(self.any_prepared, self.writers_under(prefixes, shards)), is_strict=True)

    def _blocks_operations(self, request: ClientRequest) -> bool:
        blocks, active = self.state.storage.store.locks.blocks, self.primary.active
        return any(
            shard in active and blocks(shard, key, writes=request.op_at(at) in operations.WRITES)
            for at, (shard, key) in enumerate(zip(request.shards, request.keys, strict=True))
        )

    def writers_under(self, prefixes: Sequence[Any], shards: Sequence[int]) -> list[tuple[int, bytes]]:
        """Return (shard, internal key) of the transactions that have prepared a write under one of the prefixes."""
        locks, distinct = self.state.storage.store.locks, set(prefixes)
        return [
            (shard, name)
            for shard in sorted(locks.by_shard.keys() & shards)
            if self.state.map.shards[shard].primary == self.state.boot  # it may become active during the wait
            for name, claim in locks.prepared(shard)
            if any(map(claim.writes_under, distinct))
        ]

    def any_prepared(self, names: Sequence[tuple[int, bytes]]) -> bool:
        """Return whether any of these transactions is still prepared."""
        locks = self.state.storage.store.locks
        return any(key == name for shard, name in names for key, _ in locks.prepared(shard))

    # --- waiting ------------------------------------------------------------------------------------------------------

    def add(self, request: ClientRequest, blocker: Blocker, deadline_ms: float) -> bool:
        """Queue a request. Return False if there is no room."""
        size = len(request.arrival.frame)
        if len(self.waiting) >= MAX_WAITERS or self._bytes + size > MAX_WAITING_BYTES:
            return False
        until_ms = min(self.state.now_ms + MAX_WAIT_MS, deadline_ms - MARGIN_MS)
        self.waiting.append(Waiter(until_ms, blocker, request.writes, request.arrival))
        self._bytes += size
        self.state.timer.advance(until_ms)
        self.state.counters["requests that waited for a lock"] += 1
        return True

    def release_writes_of(self, client: int) -> None:
        """End the wait of a client's write, because a later request of the client must not overtake it (SAFETY 44)."""
        for waiter in self.waiting:
            if waiter.writes and not waiter.blocker.claims and waiter.arrival.header.sender == client:
                self.waiting.remove(waiter)
                self._release(waiter)
                return  # it was the only one, since its own arrival released any other

    def tick(self, work_queue: FairQueue) -> float:
        """Execute the requests whose wait is over, while the step has time left. Return the time of the next tick."""
        waiting, self.waiting = self.waiting, []
        for waiter in waiting:
            if not work_queue.has_time:
                self.state.timer.request()
                self.waiting.append(waiter)
            elif self.state.now_ms < waiter.until_ms and waiter.blocker.is_blocking():
                self.waiting.append(waiter)
            else:
                self._release(waiter)
        return min((waiter.until_ms for waiter in self.waiting), default=float("inf"))

    def _release(self, waiter: Waiter) -> None:
        self._bytes -= len(waiter.arrival.frame)
        self._execute(waiter.arrival, BUSY_MS if waiter.blocker.is_strict and waiter.blocker.is_blocking() else 0)
