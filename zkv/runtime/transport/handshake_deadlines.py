"""Close incoming connections whose handshakes take longer than the cluster's timers allow.

ZeroMQ's own limit is fixed when a socket binds or connects, which a process must do before it can learn the timers.
All sockets therefore have the longest limit, and only a listener that knows the timers enforces a shorter one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from zkv.core.derived_timers import HANDSHAKE_MAX_MS, handshake_ms
from zkv.core.settings import ClusterSettings


class HandshakeDeadlines:
    """The recently accepted connections of one process."""

    def __init__(self, close_if_unfinished: Callable[[int], None]) -> None:
        self._close_if_unfinished = close_if_unfinished
        self._limit_ms = HANDSHAKE_MAX_MS
        self._accepted_ms: OrderedDict[int, float] = OrderedDict()
        """By descriptor, oldest first."""

    def use_timers(self, settings: ClusterSettings) -> None:
        """Apply the cluster's timers, also to the handshakes that have begun."""
        self._limit_ms = handshake_ms(settings)

    def begin(self, descriptor: int, now_ms: float) -> None:
        """Record a new connection, which replaces any earlier one with that descriptor."""
        self._accepted_ms[descriptor] = now_ms
        self._accepted_ms.move_to_end(descriptor)

    def expire(self, now_ms: float, most: int) -> None:
        """Check up to `most` connections whose time is over."""
        for _ in range(min(most, len(self._accepted_ms))):
            if now_ms - next(iter(self._accepted_ms.values())) < self._limit_ms:
                return
            self._close_if_unfinished(self._accepted_ms.popitem(last=False)[0])
