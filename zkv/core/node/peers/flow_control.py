"""Limit the bytes in flight to a peer, so that lease requests are not delayed behind batches.

Batches and lease requests share a connection, so a lease request waits for every batch sent before it. If clients write
faster than the network can carry, the delay grows to seconds, leases expire, and load alone can reduce a shard to one
replica. A separate connection would not help, because it would share the same network.

The sender therefore holds batches back and adapts its window to the acknowledgement delay. While the delay is short,
the window doubles with each round trip. A long delay means that batches are queueing, and the window shrinks to the
amount that would have arrived in time. This follows TCP Vegas (Brakmo et al., SIGCOMM 1994) and LEDBAT (RFC 6817).
"""

from __future__ import annotations

from collections import deque
from typing import Final

INITIAL_BYTES: Final = 1024 * 1024
MIN_BYTES: Final = 64 * 1024
MAX_BYTES: Final = 64 * 1024 * 1024
DELAY_MS: Final = 50.0
"""Target for the queueing delay of a batch. It is a small fraction of the lease duration."""
BASE_DELAY_GROWTH: Final = 1.05
"""Factor by which `_base_delay_ms` may grow with each acknowledgement."""


class SendWindow:
    """The delay-based send window of one stream."""

    __slots__ = ("_base_delay_ms", "_in_flight", "_shrunk_ms", "limit_bytes", "used_bytes")

    def __init__(self) -> None:
        self.limit_bytes = INITIAL_BYTES
        self.used_bytes = 0
        self._in_flight: deque[tuple[int, int, float]] = deque()
        """(sequence number, bytes, send time) of each batch in flight."""
        self._shrunk_ms = float("-inf")
        self._base_delay_ms = 0.0
        """The smallest recent delay. It is discounted, because a smaller window would not speed up a busy peer."""

    def has_room(self, size: int) -> bool:
        """Return whether a batch of `size` bytes may be sent. Any batch may be sent if none is in flight."""
        return not self.used_bytes or self.used_bytes + size <= self.limit_bytes

    def record_sent(self, seq: int, size: int, now_ms: float) -> None:
        """Record that a batch has been sent."""
        self._in_flight.append((seq, size, now_ms))
        self.used_bytes += size

    def record_ack(self, received: int, now_ms: float) -> None:
        """Record the acknowledgement of all batches up to `received`, and adapt the window."""
        in_flight = self._in_flight
        before = self.used_bytes
        sent_ms = now_ms
        while in_flight and in_flight[0][0] <= received:
            _, size, sent_ms = in_flight.popleft()
            self.used_bytes -= size
        took_ms = now_ms - sent_ms
        self._base_delay_ms = min(took_ms, self._base_delay_ms * BASE_DELAY_GROWTH + 1.0)
        took_ms -= min(self._base_delay_ms, 2 * DELAY_MS)  # leaves the time spent in queues
        if took_ms <= DELAY_MS:  # grow by the acknowledged bytes
            self.limit_bytes = min(self.limit_bytes + before - self.used_bytes, MAX_BYTES)
        elif sent_ms >= self._shrunk_ms:  # batches sent earlier say nothing about the current window
            self._shrunk_ms = now_ms
            # Shrink to what would have arrived within the target delay, but by at most a factor of four.
            self.limit_bytes = max(int(min(before, self.limit_bytes) * max(DELAY_MS / took_ms, 0.25)), MIN_BYTES)
