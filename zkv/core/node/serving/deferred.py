"""Lets requests wait for a moment, up to a limited number of bytes.

A request for a shard that is just being reconciled waits instead of being refused: a takeover takes two round trips,
and a retry would cost the client as much, and the node more. A write that is to be acknowledged early waits until no
backup holds a read lease. While other clients have requests, a scan waits for its turn, because it would delay them by
a millisecond or two.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.fair_queue import FairQueue
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address

SCAN_MS: Final = 8.0
"""Interval between scans while clients have other requests."""
BUSY_MS: Final = 1000.0
"""How long a node counts as busy after a request: clients that are slowed down must not seem to be gone."""
MAX_WAIT_MS: Final = 100.0
"""How long a request waits for a takeover before it is refused, or for backups before it waits for their
acknowledgements."""
MAX_DEFERRED_BYTES: Final = 64 * 1024 * 1024


class DeferredRequest(NamedTuple):
    """A request that waits."""

    until_ms: float
    waits: Callable[[Sequence[int]], bool]
    """Whether it has to go on waiting, for these shards."""
    shards: Sequence[int]
    source: Address
    header: wire.Header
    frame: bytes


class DeferredRequests:
    """The requests that wait at one node. `take_up` executes one when it need not wait any more."""

    def __init__(self, state: NodeState, primary: Primary, execute: Callable[[DeferredRequest], None]) -> None:
        self.state = state
        self.primary = primary
        self._execute = execute
        self._waiting: deque[DeferredRequest] = deque()
        self._scans: deque[DeferredRequest] = deque()
        self._bytes = 0
        self._scan_ms = float("-inf")
        """When the next scan may be executed."""
        self._client = 0
        self._client_ms = self._others_ms = float("-inf")
        """The client of the last request that was no scan, its time, and that of another client's last one."""

    def tick(self, work_queue: FairQueue) -> float:
        """While the turn has time, execute requests that need not wait any more or have waited too long. Then execute
        the next scan if it is due. Return when this must run next."""
        due_ms = float("inf")
        if self._waiting:
            waiting, self._waiting = self._waiting, deque()
            for one in waiting:
                waits = self.state.now_ms < one.until_ms and one.waits(one.shards)
                if waits or not work_queue.has_time:
                    self._waiting.append(one)
                else:
                    self._release(one)
            if self._waiting:
                due_ms = self._waiting[0].until_ms if work_queue.has_time else self.state.now_ms
        if self._scans:
            if self.state.now_ms >= self._scan_ms:
                self._release(self._scans.popleft())
            if self._scans:
                due_ms = min(due_ms, self._scan_ms)
        self.state.tick_due |= bool(self._waiting or self._scans)  # any frame may end their wait
        return due_ms

    def _release(self, one: DeferredRequest) -> None:
        self._bytes -= len(one.frame)
        self._execute(one)

    def defer(
        self,
        shards: Sequence[int],
        source: Address,
        header: wire.Header,
        frame: bytes,
        waits: Callable[[Sequence[int]], bool] | None = None,
    ) -> bool:
        """Let a request wait while `waits` is true, by default for a takeover. Return False if it need not wait."""
        waits = waits or self.primary.is_activating
        if not waits(shards):
            return False
        one = DeferredRequest(self.state.now_ms + MAX_WAIT_MS, waits, shards, source, header, frame)
        return self._enqueue(self._waiting, one, "requests parked")

    def throttle_scan(self, shards: Sequence[int], source: Address, header: wire.Header, frame: bytes) -> bool:
        """Let a scan wait for its turn if others have requests here. Return False if it need not wait."""
        if self.state.now_ms >= self._scan_ms or not self.has_other_clients(header.sender):
            return False
        one = DeferredRequest(self._scan_ms, self.primary.is_activating, shards, source, header, frame)
        return self._enqueue(self._scans, one, "scans paced")

    def _enqueue(self, queue: deque[DeferredRequest], one: DeferredRequest, counter: str) -> bool:
        if self._bytes + len(one.frame) > MAX_DEFERRED_BYTES:
            return False
        queue.append(one)
        self._bytes += len(one.frame)
        self.state.tick_due = True
        self.state.counters[counter] += 1
        return True

    def has_other_clients(self, client: int) -> bool:
        """Whether clients other than this one had requests here a moment ago."""
        return self.state.now_ms < BUSY_MS + (self._others_ms if client == self._client else self._client_ms)

    def record_scan(self) -> None:
        """Note that a scan is executed: the next one waits."""
        self._scan_ms = self.state.now_ms + SCAN_MS

    def record_request(self, client: int) -> None:
        """Note a client's request that was no scan."""
        state = self.state
        state.busy_until_ms = state.now_ms + BUSY_MS
        if client != self._client:
            self._client, self._others_ms = client, self._client_ms
        self._client_ms = state.now_ms
