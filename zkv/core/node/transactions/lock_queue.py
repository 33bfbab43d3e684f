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
from zkv.core.node.serving import ranges
from zkv.core.node.serving.fair_queue import FairQueue, QueuedFrame
from zkv.core.node.serving.replies import BUSY_MS
from zkv.core.node.serving.validation import Request
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Claim
from zkv.core.protocol import wire

MAX_WAIT_MS: Final = 300.0
"""Maximum wait of a request. It is shorter than the client's retry timeout."""
MARGIN_MS: Final = 50.0
"""A wait ends this long before the request's deadline, so that the client learns that it was not executed."""
MAX_WAITERS: Final = 1024
MAX_WAITING_BYTES: Final = 64 * 1024 * 1024
CHECKED_RANGES: Final = 16
"""A request waits only for its first ranges, because each check selects a page. The others are refused if locked."""


class Waiter(NamedTuple):
    """A request that waits for a lock."""

    until_ms: float
    is_blocked: Callable[[], bool]
    op: int | bytes
    writes: bool
    claims: Sequence[tuple[int, Claim]]
    """(shard, locks) of each of its LOCK steps."""
    queued: QueuedFrame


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
        return any(
            at == shard and claim.conflicts_with(other) for waiter in self.waiting for at, other in waiter.claims
        )

    def waiter_for(
        self, request: Request, shards: Sequence[int], deadline_ms: float, queued: QueuedFrame
    ) -> Waiter | None:
        """Return a request as a waiter, or None if it need not wait."""
        op, store = request.op, self.state.storage.store
        claims: list[tuple[int, Claim]] = []
        is_blocked: Callable[[], bool]
        if op in (operations.ATOMIC, operations.LOCK):
            claims = list(zip(shards, map(Claim.of, request.values or ()), strict=True))
            is_blocked = partial(self._blocks_steps, request, claims)
        elif op in operations.STEPS or op == operations.WATCH or not store.locks.any_in(shards):
            return None
        elif op in operations.DUMP_CONTROL or (op == operations.SCAN and min(request.values or ()) & wire.FOR_DUMP):
            return None  # a dump does not read the state after a prepared transaction (SAFETY 49)
        elif op in operations.SHARD_READS:
            is_blocked = partial(self._any_open, self._writers_under(request.keys, shards))
        elif op == operations.RANGE:
            is_blocked = partial(self._blocks_ranges, request, shards)
        else:
            is_blocked = partial(self._blocks_operations, request, shards)
        if not is_blocked():
            return None
        until_ms = min(self.state.now_ms + MAX_WAIT_MS, deadline_ms - MARGIN_MS)
        return Waiter(until_ms, is_blocked, op, request.writes, claims if op == operations.LOCK else (), queued)

    def _blocks_steps(self, request: Request, claims: Sequence[tuple[int, Claim]]) -> bool:
        return any(
            shard in self.primary.active
            and self.may_wait(request.op, shard, key)
            and self.blocks_step(request.op, shard, key, claim)
            for key, (shard, claim) in zip(request.keys, claims, strict=True)
        )

    def _blocks_operations(self, request: Request, shards: Sequence[int]) -> bool:
        blocks, active = self.state.storage.store.locks.blocks, self.primary.active
        return any(
            shard in active and blocks(shard, key, writes=request.op_at(at) in operations.WRITES)
            for at, (shard, key) in enumerate(zip(shards, request.keys, strict=True))
        )

    def _blocks_ranges(self, request: Request, shards: Sequence[int]) -> bool:
        store = self.state.storage.store
        return any(
            shard in self.primary.active
            and store.locks.blocks_range(shard, *ranges.select(store, shard, request, at)[1:3])
            for at, shard in enumerate(shards[:CHECKED_RANGES])
            if shard in store.locks.by_shard
        )

    def _writers_under(self, prefixes: Sequence[Any], shards: Sequence[int]) -> list[tuple[int, bytes]]:
        """Return (shard, internal key) of the transactions that have prepared a write under one of the prefixes."""
        locks, distinct = self.state.storage.store.locks, set(prefixes)
        return [
            (shard, name)
            for shard in sorted(locks.by_shard.keys() & shards)
            if self.state.map.shards[shard].primary == self.state.boot  # it may become active during the wait
            for name, claim in locks.prepared(shard)
            if any(map(claim.writes_under, distinct))
        ]

    def _any_open(self, names: Sequence[tuple[int, bytes]]) -> bool:
        locks = self.state.storage.store.locks
        return any(key == name for shard, name in names for key, _ in locks.prepared(shard))

    # --- waiting ------------------------------------------------------------------------------------------------------

    def add(self, waiter: Waiter) -> bool:
        """Queue a waiter. Return False if there is no room."""
        size = len(waiter.queued.frame)
        if len(self.waiting) >= MAX_WAITERS or self._bytes + size > MAX_WAITING_BYTES:
            return False
        self.waiting.append(waiter)
        self._bytes += size
        self.state.timer.advance(waiter.until_ms)
        self.state.counters["requests that waited for a lock"] += 1
        return True

    def release_writes_of(self, client: int) -> None:
        """End the wait of a client's write, because a later request of the client must not overtake it (SAFETY 44)."""
        for waiter in self.waiting:
            if waiter.writes and waiter.op != operations.LOCK and waiter.queued.header.sender == client:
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
            elif self.state.now_ms < waiter.until_ms and waiter.is_blocked():
                self.waiting.append(waiter)
            else:
                self._release(waiter)
        return min((waiter.until_ms for waiter in self.waiting), default=float("inf"))

    def _release(self, waiter: Waiter) -> None:
        self._bytes -= len(waiter.queued.frame)
        # The executors check the locks of all operations but scans.
        self._execute(waiter.queued, BUSY_MS if waiter.op in operations.SHARD_READS and waiter.is_blocked() else 0)
