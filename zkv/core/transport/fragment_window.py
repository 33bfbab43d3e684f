"""Choose the number and size of the fragments in flight on a link, from their round-trip times.

With too few fragments in flight, a high-latency link is idle. With too many, the next lease or HELLO waits behind them
for seconds. The window is therefore adjusted once per round trip. If some fragment's round trip was close to the
minimum ever seen, there is no queue, and the window doubles. If all took much longer, they were queued, and the window
shrinks (after TCP Vegas: Brakmo, O'Malley & Peterson, SIGCOMM 1994).

On a low-latency link, fragmenting a message of a megabyte takes as long as transferring it. Large requests and replies
are therefore fragmented only until the fragments show that the link is *fast*, and are sent whole for a while after
that.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol.addresses import Address
from zkv.core.protocol.wire import FRAGMENT_BYTES

WINDOW: Final = 4
"""Initial and minimum window, in fragments."""
WINDOW_BYTES: Final = 8 * 2**20
"""Maximum window, in bytes."""
SMALL_FRAGMENT_BYTES: Final = 32 * 2**10
"""Fragment size on a link that is not known to be fast.

A new TCP connection sends little more than this in a round trip, and a link of 1 Mbit/s in a quarter of a second.
"""
QUEUE_MS: Final = 20.0
"""Queueing delay up to which the window grows. A quarter of the minimum round trip is used if that is longer."""
SHRINK_FACTOR: Final = 0.7
FAST_RTT_MS: Final = 10.0
"""A link is fast if some fragment is acknowledged within this time."""
SLOW_RTT_MS: Final = 100.0
"""A link is slow if every fragment takes longer than this."""
FAST_LINK_TTL_MS: Final = 10_000.0
"""How long a link counts as fast after a transfer has shown that it is."""
LINKS_LIMIT: Final = 4096
"""Maximum number of links remembered as fast, and as slow. The oldest are forgotten."""


class FragmentWindow:
    """The congestion window for fragments to one peer."""

    __slots__ = ("_round_min_rtt_ms", "_round_start_ms", "in_flight", "min_rtt_ms", "size")

    def __init__(self) -> None:
        self.size = WINDOW
        self.in_flight = 0
        """Number of fragments sent and not yet acknowledged."""
        self.min_rtt_ms = float("inf")
        self._round_min_rtt_ms = float("inf")
        """Minimum round-trip time in the current round."""
        self._round_start_ms = float("-inf")
        """Start of the current round, which ends when a fragment sent after this time is acknowledged."""

    def on_ack(self, sent_ms: float, fragment_bytes: int, now_ms: float) -> None:
        """Record the acknowledgement of a fragment, and adjust the window at the end of a round."""
        self.in_flight -= 1
        rtt_ms = now_ms - sent_ms
        self.min_rtt_ms = min(self.min_rtt_ms, rtt_ms)
        self._round_min_rtt_ms = min(self._round_min_rtt_ms, rtt_ms)
        if sent_ms < self._round_start_ms:
            return
        queued_ms = self._round_min_rtt_ms - self.min_rtt_ms
        allowed_ms = max(QUEUE_MS, self.min_rtt_ms / 4)
        if queued_ms <= allowed_ms:
            self.size = min(2 * self.size, WINDOW_BYTES // fragment_bytes)
        elif queued_ms > 2 * allowed_ms:
            self.size = max(int(SHRINK_FACTOR * self.size), WINDOW)
        self._round_start_ms = now_ms
        self._round_min_rtt_ms = float("inf")


class LinkSpeeds:
    """Remembers which links of a process are fast and which are slow."""

    __slots__ = ("_fast_until_ms", "_slow")

    def __init__(self) -> None:
        self._fast_until_ms: dict[Address, float] = {}
        self._slow: dict[Address, None] = {}

    def is_fast(self, peer: Address, now_ms: float) -> bool:
        """Return whether recent fragments have shown that the link to `peer` is fast."""
        return now_ms < self._fast_until_ms.get(peer, 0.0)

    def fragment_bytes(self, peer: Address, now_ms: float, *, assume_slow: bool) -> int:
        """Return the fragment size for `peer`. With `assume_slow`, it is small unless the link is known to be fast."""
        if peer in self._slow:
            return SMALL_FRAGMENT_BYTES
        if assume_slow and not self.is_fast(peer, now_ms):
            return SMALL_FRAGMENT_BYTES
        return FRAGMENT_BYTES

    def record_rtt(self, peer: Address, min_rtt_ms: float, now_ms: float) -> None:
        """Classify the link to `peer` by the minimum round-trip time of its fragments, at the end of a transfer."""
        if min_rtt_ms <= FAST_RTT_MS:
            self._slow.pop(peer, None)
            self._fast_until_ms.pop(peer, None)
            self._fast_until_ms[peer] = now_ms + FAST_LINK_TTL_MS
        elif min_rtt_ms > SLOW_RTT_MS:
            self._fast_until_ms.pop(peer, None)
            self._slow[peer] = None
        for known in (self._fast_until_ms, self._slow):
            if len(known) > LINKS_LIMIT:
                del known[next(iter(known))]


__all__ = ["FragmentWindow", "LinkSpeeds"]
