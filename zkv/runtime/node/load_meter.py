"""Measure the utilization and memory of this process, and the machine's free memory, for the heartbeats.

Utilization is the fraction of time not spent waiting in poll(). An event loop that never waits is saturated, regardless
of what other processes on the machine do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zkv.core.protocol.messages import Load
from zkv.runtime.inspection import available_bytes, rss_bytes
from zkv.runtime.node.cgroup import Cgroup

INTERVAL_MS: Final = 1000.0
IDLE_INTERVAL_MS: Final = 5000.0
"""The interval while the process is idle, when measuring would be a large part of its work."""
IDLE: Final = 0.01
"""The utilization below which the process counts as idle."""


class LoadMeter:
    """Measures the load at most once a second. Call `before_wait` and `after_wait` around every poll."""

    def __init__(self, now_ms: float, durability: int = 0, wal_bytes: Callable[[], int] = int) -> None:
        """Start measuring. `durability` is reported as in `Load`, and `wal_bytes` returns the size of the node's
        WAL.
        """
        self._durability = durability
        self._wal_bytes = wal_bytes
        self._since_ms = self._slept_from_ms = now_ms
        self._slept_ms = 0.0
        self._load = Load()
        self._cgroup = Cgroup()
        self._measure_memory(0)

    def before_wait(self, now_ms: float, slowdown: int = 1) -> Load:
        """Record that a wait starts now, and return the latest measurements. `slowdown` lengthens their interval."""
        self._slept_from_ms = now_ms
        elapsed_ms = now_ms - self._since_ms
        if elapsed_ms >= slowdown * INTERVAL_MS:
            busy = max(0.0, 1 - self._slept_ms / elapsed_ms)
            if busy < IDLE and elapsed_ms < IDLE_INTERVAL_MS:
                return self._load
            self._measure_memory(round(1000 * busy))
            self._since_ms = now_ms
            self._slept_ms = 0.0
        return self._load

    def after_wait(self, now_ms: float) -> None:
        """Record that the wait has finished."""
        self._slept_ms += now_ms - self._slept_from_ms

    def add_waits(self, waited_ms: float) -> None:
        """Record waits that the caller has timed itself."""
        self._slept_ms += waited_ms

    def _measure_memory(self, busy_permille: int) -> None:
        self._load = Load(
            busy_permille=busy_permille,
            rss_bytes=rss_bytes(),
            free_bytes=free_bytes(self._cgroup),
            durability=self._durability,
            log_bytes=self._wal_bytes(),
        )


def free_bytes(cgroup: Cgroup) -> int:
    """Return how much more memory the machine and the cgroups allow this process, or 0 if that is unknown."""
    machine = available_bytes()
    allowed = cgroup.free_bytes()
    if allowed is None:
        return machine
    return max(1, min(machine or allowed, allowed))  # a full cgroup must not be reported as unknown
