"""Decides how many pieces of long frames are under way on a link, and how long they are, from their round trips.

With too few pieces under way a long link stands idle. With too many, the next lease or HELLO waits behind them for
seconds. So the window is adjusted once a round trip. If a piece came back about as soon as the quickest ever, nothing
queues, and the window doubles. If all came back much later, they have queued, and the window shrinks (after TCP Vegas:
Brakmo, O'Malley & Peterson, SIGCOMM 1994).

On a short link, cutting a message of a megabyte takes as long as the rest of its way. So long requests and replies are
cut until pieces have shown that the link is *quick*, and are sent whole for a while after that.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol.addresses import Address
from zkv.core.protocol.wire import FRAGMENT_BYTES

WINDOW: Final = 4
"""The window at first, and its minimum, in pieces."""
WINDOW_BYTES: Final = 8 * 2**20
"""Maximum of the window."""
SMALL_FRAGMENT_BYTES: Final = 32 * 2**10
"""Length of pieces where the link is not known to be quick. A new TCP connection sends hardly more in a round trip, and
one of 1 Mbit/s in a quarter of a second."""
QUEUE_MS: Final = 20.0
"""Queueing delay up to which the window grows; a quarter of the quickest round trip if that is more."""
SHRINK_FACTOR: Final = 0.7
FAST_RTT_MS: Final = 10.0
"""A link is quick if a piece is acknowledged within this time."""
SLOW_RTT_MS: Final = 100.0
"""A link is slow if every piece takes longer than this."""
FAST_LINK_TTL_MS: Final = 10_000.0
LINKS_LIMIT: Final = 4096
"""Links that are remembered as quick, or as slow. The oldest are forgotten."""


class FragmentWindow:
    """The window of pieces that are under way to one peer."""

    __slots__ = ("_round_min_rtt_ms", "_round_start_ms", "in_flight", "min_rtt_ms", "size")

    def __init__(self) -> None:
        self.size = WINDOW
        self.in_flight = 0
        """Pieces that were sent and not acknowledged."""
        self.min_rtt_ms = float("inf")
        self._round_min_rtt_ms = float("inf")
        """Quickest round trip of this round."""
        self._round_start_ms = float("-inf")
        """When the round began. It ends when a piece that was sent since then is acknowledged."""

    def on_ack(self, sent_ms: float, fragment_bytes: int, now_ms: float) -> None:
        """Note that a piece was acknowledged, and adjust the window."""
        self.in_flight -= 1
        rtt_ms = now_ms - sent_ms
        self.min_rtt_ms = min(self.min_rtt_ms, rtt_ms)
        self._round_min_rtt_ms = min(self._round_min_rtt_ms, rtt_ms)
        if sent_ms < self._round_start_ms:
            return
        queued_ms, allowed_ms = self._round_min_rtt_ms - self.min_rtt_ms, max(QUEUE_MS, self.min_rtt_ms / 4)
        if queued_ms <= allowed_ms:
            self.size = min(2 * self.size, WINDOW_BYTES // fragment_bytes)
        elif queued_ms > 2 * allowed_ms:
            self.size = max(int(SHRINK_FACTOR * self.size), WINDOW)
        self._round_start_ms, self._round_min_rtt_ms = now_ms, float("inf")


class LinkSpeeds:
    """Remembers which links of one process are quick and which are slow."""

    __slots__ = ("_fast_until_ms", "_slow")

    def __init__(self) -> None:
        self._fast_until_ms: dict[Address, float] = {}
        self._slow: dict[Address, None] = {}

    def is_fast(self, peer: Address, now_ms: float) -> bool:
        """Whether pieces have shown lately that the link to `peer` is quick."""
        return now_ms < self._fast_until_ms.get(peer, 0.0)

    def fragment_bytes(self, peer: Address, now_ms: float, *, assume_slow: bool) -> int:
        """Return the length of pieces for a peer. `doubted`: short unless the link is known to be quick."""
        short = peer in self._slow or (assume_slow and not self.is_fast(peer, now_ms))
        return SMALL_FRAGMENT_BYTES if short else FRAGMENT_BYTES

    def record_rtt(self, peer: Address, min_rtt_ms: float, now_ms: float) -> None:
        """Note the quickest round trip of a piece, at the end of a transfer."""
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
