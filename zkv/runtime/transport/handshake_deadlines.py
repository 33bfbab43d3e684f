"""Close incoming connections whose handshakes take longer than the cluster's timers allow.

ZeroMQ's own limit is fixed when a socket binds or connects, which a process must do before it can learn the timers.
All sockets therefore have the longest limit, and only a listener that knows the timers enforces a shorter one.

The listener's own starvation does not count (`zkv.runtime.deadlines`). It must approve each peer, and on a busy machine
it would otherwise close connections that are only waiting for it.
"""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Callable

from zkv.core.derived_timers import HANDSHAKE_MAX_MS, handshake_ms
from zkv.core.settings import ClusterSettings
from zkv.runtime.deadlines import Starvation


class HandshakeDeadlines:
    """The recently accepted connections of one process."""

    def __init__(self, close_if_unfinished: Callable[[int], None]) -> None:
        self._close_if_unfinished = close_if_unfinished
        self._limit_ms = HANDSHAKE_MAX_MS
        self._accepted_ms: OrderedDict[int, float] = OrderedDict()
        """By descriptor, oldest first. The times are on a clock that stands still while this process is starved."""
        self._starvation = Starvation(lambda: [os.getpid()])
        self._starved_ms = 0.0
        """The starvation when it was last measured."""

    def use_timers(self, settings: ClusterSettings) -> None:
        """Apply the cluster's timers, also to the handshakes that have begun."""
        self._limit_ms = handshake_ms(settings)

    def begin(self, descriptor: int, now_ms: float) -> None:
        """Record a new connection, which replaces any earlier one with that descriptor."""
        self._measure_starvation()
        self._accepted_ms[descriptor] = now_ms - self._starved_ms
        self._accepted_ms.move_to_end(descriptor)

    def expire(self, now_ms: float, most: int) -> None:
        """Check up to `most` connections whose time is over."""
        if self._is_oldest_overdue(now_ms):  # a measurement reads a file for each thread, and can only add time
            self._measure_starvation()
        for _ in range(most):
            if not self._is_oldest_overdue(now_ms):
                return
            self._close_if_unfinished(self._accepted_ms.popitem(last=False)[0])

    def _is_oldest_overdue(self, now_ms: float) -> bool:
        oldest_ms = next(iter(self._accepted_ms.values()), None)
        return oldest_ms is not None and now_ms - self._starved_ms - oldest_ms >= self._limit_ms

    def _measure_starvation(self) -> None:
        self._starved_ms = 1000 * self._starvation.longest_s()
