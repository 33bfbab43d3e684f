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
PIECE_BYTES: Final = 32 * 2**10
"""Length of pieces where the link is not known to be quick. A new TCP connection sends hardly more in a round trip, and
one of 1 Mbit/s in a quarter of a second."""
QUEUE_MS: Final = 20.0
"""Queueing delay up to which the window grows; a quarter of the quickest round trip if that is more."""
SHRINKING: Final = 0.7
QUICK_MS: Final = 10.0
"""A link is quick if a piece is acknowledged within this time."""
SLOW_MS: Final = 100.0
"""A link is slow if every piece takes longer than this."""
QUICK_LASTS_MS: Final = 10_000.0
LINKS_LIMIT: Final = 4096
"""Links that are remembered as quick, or as slow. The oldest are forgotten."""


class Pace:
    """The window of pieces that are under way to one peer."""

    __slots__ = ("_round_ms", "_soonest_ms", "quickest_ms", "under_way", "window")

    def __init__(self) -> None:
        self.window = WINDOW
        self.under_way = 0
        """Pieces that were sent and not acknowledged."""
        self.quickest_ms = float("inf")
        self._soonest_ms = float("inf")
        """Quickest round trip of this round."""
        self._round_ms = float("-inf")
        """When the round began. It ends when a piece that was sent since then is acknowledged."""

    def returned(self, sent_ms: float, piece_bytes: int, now_ms: float) -> None:
        """Note that a piece was acknowledged, and adjust the window."""
        self.under_way -= 1
        took_ms = now_ms - sent_ms
        self.quickest_ms = min(self.quickest_ms, took_ms)
        self._soonest_ms = min(self._soonest_ms, took_ms)
        if sent_ms < self._round_ms:
            return
        queued_ms, allowed_ms = self._soonest_ms - self.quickest_ms, max(QUEUE_MS, self.quickest_ms / 4)
        if queued_ms <= allowed_ms:
            self.window = min(2 * self.window, WINDOW_BYTES // piece_bytes)
        elif queued_ms > 2 * allowed_ms:
            self.window = max(int(SHRINKING * self.window), WINDOW)
        self._round_ms, self._soonest_ms = now_ms, float("inf")


class Paths:
    """Remembers which links of one process are quick and which are slow."""

    __slots__ = ("_quick_until_ms", "_slow")

    def __init__(self) -> None:
        self._quick_until_ms: dict[Address, float] = {}
        self._slow: dict[Address, None] = {}

    def is_quick(self, peer: Address, now_ms: float) -> bool:
        """Whether pieces have shown lately that the link to `peer` is quick."""
        return now_ms < self._quick_until_ms.get(peer, 0.0)

    def piece_bytes(self, peer: Address, now_ms: float, *, doubted: bool) -> int:
        """Return the length of pieces for a peer. `doubted`: short unless the link is known to be quick."""
        short = peer in self._slow or (doubted and not self.is_quick(peer, now_ms))
        return PIECE_BYTES if short else FRAGMENT_BYTES

    def learn(self, peer: Address, quickest_ms: float, now_ms: float) -> None:
        """Note the quickest round trip of a piece, at the end of a transfer."""
        if quickest_ms <= QUICK_MS:
            self._slow.pop(peer, None)
            self._quick_until_ms.pop(peer, None)
            self._quick_until_ms[peer] = now_ms + QUICK_LASTS_MS
        elif quickest_ms > SLOW_MS:
            self._quick_until_ms.pop(peer, None)
            self._slow[peer] = None
        for known in (self._quick_until_ms, self._slow):
            if len(known) > LINKS_LIMIT:
                del known[next(iter(known))]


__all__ = ["Pace", "Paths"]
