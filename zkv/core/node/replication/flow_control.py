"""Limits the bytes in flight to a peer, so that a lease does not wait for long behind batches.

Batches and leases share a connection, and a lease waits for all batches sent before it. If clients write more than the
network can carry, that takes seconds, and leases run out: load alone reduced shards to one copy. (A connection for
leases alone would share the same network.) So a sender holds batches back, and lets the window follow the time until
they are acknowledged. While that is short, the window doubles with each round trip. If it is long, batches have queued,
and the window shrinks to what would have come in time (in the manner of TCP Vegas and LEDBAT: Brakmo et al., SIGCOMM
1994; RFC 6817).
"""

from __future__ import annotations

from collections import deque
from typing import Final

INITIAL_BYTES: Final = 1024 * 1024
MIN_BYTES: Final = 64 * 1024
MAX_BYTES: Final = 64 * 1024 * 1024
DELAY_MS: Final = 50.0
"""Time that batches may spend in queues: a small part of a lease's duration."""
BASE_DELAY_GROWTH: Final = 1.05
"""Factor by which `_least_ms` may grow with each acknowledgement."""


class SendWindow:
    """A stream's window."""

    __slots__ = ("_base_delay_ms", "_in_flight", "_shrunk_ms", "limit_bytes", "used_bytes")

    def __init__(self) -> None:
        self.limit_bytes = INITIAL_BYTES
        self.used_bytes = 0
        self._in_flight: deque[tuple[int, int, float]] = deque()
        """(number, bytes, when it was sent) of each batch in flight."""
        self._shrunk_ms = float("-inf")
        self._base_delay_ms = 0.0
        """The least time that batches took lately. A busy peer is slow, too, and a smaller window would not help it."""

    def has_room(self, size: int) -> bool:
        """Whether a batch may be sent. If none is in flight, any batch may."""
        return not self.used_bytes or self.used_bytes + size <= self.limit_bytes

    def record_sent(self, seq: int, size: int, now_ms: float) -> None:
        """Note a sent batch."""
        self._in_flight.append((seq, size, now_ms))
        self.used_bytes += size

    def record_ack(self, received: int, now_ms: float) -> None:
        """Take an acknowledgement of all batches up to `received`."""
        in_flight, before, sent_ms = self._in_flight, self.used_bytes, now_ms
        while in_flight and in_flight[0][0] <= received:
            _, size, sent_ms = in_flight.popleft()
            self.used_bytes -= size
        took_ms = now_ms - sent_ms
        self._base_delay_ms = min(took_ms, self._base_delay_ms * BASE_DELAY_GROWTH + 1.0)
        took_ms -= min(self._base_delay_ms, 2 * DELAY_MS)
        if took_ms <= DELAY_MS:
            self.limit_bytes = min(self.limit_bytes + before - self.used_bytes, MAX_BYTES)
        elif sent_ms >= self._shrunk_ms:  # batches sent before do not measure the present window
            self._shrunk_ms = now_ms
            self.limit_bytes = max(int(min(before, self.limit_bytes) * max(DELAY_MS / took_ms, 0.25)), MIN_BYTES)
