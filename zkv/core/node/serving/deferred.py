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
from zkv.core.node.serving.fair_queue import Backlog
from zkv.core.node.state import Local
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address

SCAN_MS: Final = 8.0
"""Interval between scans while clients have other requests."""
BUSY_MS: Final = 1000.0
"""How long a node counts as busy after a request: clients that are slowed down must not seem to be gone."""
PARKED_MS: Final = 100.0
"""How long a request waits for a takeover before it is refused, or for backups before it waits for their
acknowledgements."""
PARKED_BYTES: Final = 64 * 1024 * 1024


class Parked(NamedTuple):
    """A request that waits."""

    until_ms: float
    waits: Callable[[Sequence[int]], bool]
    """Whether it has to go on waiting, for these shards."""
    shards: Sequence[int]
    source: Address
    header: wire.Header
    frame: bytes


class Parking:
    """The requests that wait at one node. `take_up` executes one when it need not wait any more."""

    def __init__(self, local: Local, primary: Primary, take_up: Callable[[Parked], None]) -> None:
        self.local = local
        self.primary = primary
        self._take_up = take_up
        self._parked: deque[Parked] = deque()
        self._scans: deque[Parked] = deque()
        self._bytes = 0
        self._scan_ms = float("-inf")
        """When the next scan may be executed."""
        self._client = 0
        self._client_ms = self._others_ms = float("-inf")
        """The client of the last request that was no scan, its time, and that of another client's last one."""

    def tend(self, backlog: Backlog) -> float:
        """While the turn has time, execute requests that need not wait any more or have waited too long. Then execute
        the next scan if it is due. Return when this must run next."""
        due_ms = float("inf")
        if self._parked:
            parked, self._parked = self._parked, deque()
            for one in parked:
                waits = self.local.now_ms < one.until_ms and one.waits(one.shards)
                if waits or not backlog.has_time:
                    self._parked.append(one)
                else:
                    self._leave(one)
            if self._parked:
                due_ms = self._parked[0].until_ms if backlog.has_time else self.local.now_ms
        if self._scans:
            if self.local.now_ms >= self._scan_ms:
                self._leave(self._scans.popleft())
            if self._scans:
                due_ms = min(due_ms, self._scan_ms)
        self.local.must_tend |= bool(self._parked or self._scans)  # any frame may end their wait
        return due_ms

    def _leave(self, one: Parked) -> None:
        self._bytes -= len(one.frame)
        self._take_up(one)

    def park(
        self,
        shards: Sequence[int],
        source: Address,
        header: wire.Header,
        frame: bytes,
        waits: Callable[[Sequence[int]], bool] | None = None,
    ) -> bool:
        """Let a request wait while `waits` is true, by default for a takeover. Return False if it need not wait."""
        waits = waits or self.primary.is_settling
        if not waits(shards):
            return False
        one = Parked(self.local.now_ms + PARKED_MS, waits, shards, source, header, frame)
        return self._keep(self._parked, one, "requests parked")

    def pace(self, shards: Sequence[int], source: Address, header: wire.Header, frame: bytes) -> bool:
        """Let a scan wait for its turn if others have requests here. Return False if it need not wait."""
        if self.local.now_ms >= self._scan_ms or not self.disturbs(header.sender):
            return False
        one = Parked(self._scan_ms, self.primary.is_settling, shards, source, header, frame)
        return self._keep(self._scans, one, "scans paced")

    def _keep(self, queue: deque[Parked], one: Parked, fired: str) -> bool:
        if self._bytes + len(one.frame) > PARKED_BYTES:
            return False
        queue.append(one)
        self._bytes += len(one.frame)
        self.local.must_tend = True
        self.local.fired[fired] += 1
        return True

    def disturbs(self, client: int) -> bool:
        """Whether clients other than this one had requests here a moment ago."""
        return self.local.now_ms < BUSY_MS + (self._others_ms if client == self._client else self._client_ms)

    def scanned(self) -> None:
        """Note that a scan is executed: the next one waits."""
        self._scan_ms = self.local.now_ms + SCAN_MS

    def served(self, client: int) -> None:
        """Note a client's request that was no scan."""
        local = self.local
        local.busy_until_ms = local.now_ms + BUSY_MS
        if client != self._client:
            self._client, self._others_ms = client, self._client_ms
        self._client_ms = local.now_ms
