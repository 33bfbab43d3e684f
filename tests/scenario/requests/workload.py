"""A steady load on a simulated cluster (managed_cluster.py) that records the outcome and latency of each call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.processes import ClientProcess
from zkv.core import operations
from zkv.core.client.calls import Call


class Workload:
    """Calls that are repeated until `end_ms`."""

    def __init__(self, managed: ManagedCluster, duration_ms: float, timeout_ms: float = 60_000.0) -> None:
        self.managed = managed
        self.end_ms = managed.clock.now_ms + duration_ms
        self.timeout_ms = timeout_ms
        self.counts: Counter[str] = Counter()
        """Number of completed calls by outcome, "done" or "failed"."""
        self.took_ms: list[float] = []
        self.in_flight = 0

    def put(self, client: ClientProcess, keys: list[str], value: bytes) -> None:
        """Put the keys in a closed loop: each call starts when the previous one completes."""
        self._begin(client, operations.PUT, keys, [value] * len(keys), lambda: self.put(client, keys, value))

    def get(self, client: ClientProcess, key: str, every_ms: float) -> None:
        """Get a key in an open loop: a call starts every `every_ms`, whether or not earlier calls have completed."""
        if self._begin(client, operations.GET, [key], None, lambda: None):
            self.managed.clock.after(every_ms, lambda: self.get(client, key, every_ms))

    def _begin(
        self, client: ClientProcess, op: int, keys: list[str], values: list[Any] | None, then: Callable[[], None]
    ) -> bool:
        clockwork = self.managed.clock
        began_ms, now_ms = clockwork.now_ms, client.now_ms()
        if began_ms >= self.end_ms:
            return False
        self.in_flight += 1
        call = client.core.submit(Call(op, keys, values, now_ms, now_ms + self.timeout_ms))

        def ended() -> None:
            self.in_flight -= 1
            self.counts["failed" if call.failures else "done"] += 1
            self.took_ms.append(clockwork.now_ms - began_ms)
            then()

        client.calls[call] = ([], ended)
        client.wake_in(0.0)
        return True

    def finish(self) -> None:
        """Advance time until the last call has completed."""
        limit_ms = self.end_ms + 2 * self.timeout_ms - self.managed.clock.now_ms
        assert self.managed.until(lambda: not self.in_flight, limit_ms), "some calls never completed"
