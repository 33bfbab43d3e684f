"""Estimates the round-trip time to a peer from its answers.

A constant timeout for answers would be wrong on most links. For distant peers it would be too short: everything would
be sent several times, and running peers would be reported as dead. For near ones it would be too long. So each timeout
is a constant for the work of the peer, plus the round trip.

The estimate follows the *quickest* answers. A mean would grow with every pause of a peer, and a peer that has just
paused should not get more time. If the link itself becomes slower, the estimate follows within a few answers.
"""

from __future__ import annotations

from typing import Final

GROWTH: Final = 1.5
"""Factor by which the estimate may grow with one answer."""
BOUND_FACTOR: Final = 2.0
"""An answer that nothing delays takes at most this many times the estimate."""


class RoundTrip:
    """The round trip to one peer."""

    __slots__ = ("bound_ms", "estimate_ms")

    def __init__(self) -> None:
        self.estimate_ms = 0.0
        """The estimate; 0.0 before the first answer."""
        self.bound_ms = 0.0
        """An answer that nothing delays arrives within this time."""

    def record(self, took_ms: float) -> None:
        """Note that an answer took this long."""
        self.estimate_ms = min(took_ms, GROWTH * self.estimate_ms or took_ms)
        self.bound_ms = BOUND_FACTOR * self.estimate_ms


__all__ = ["RoundTrip"]
