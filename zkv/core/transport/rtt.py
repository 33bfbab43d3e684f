"""Estimate the round-trip time to a peer from its replies.

A constant reply timeout would be wrong on most links. For distant peers it would be too short: every frame would be
sent several times, and running peers would be reported as dead. For nearby peers it would be too long. Each timeout is
therefore a constant for the peer's work plus the round-trip time.

The estimate follows the *fastest* replies. A mean would grow with every pause of a peer, and a peer that has just
paused should not get more time. If the link itself becomes slower, the estimate adapts within a few replies.
"""

from __future__ import annotations

from typing import Final

GROWTH: Final = 1.5
"""Maximum factor by which one sample can raise the estimate."""
BOUND_FACTOR: Final = 2.0
"""An undelayed reply is assumed to take at most this multiple of the estimate."""


class RoundTrip:
    """The round-trip time estimate for one peer."""

    __slots__ = ("bound_ms", "estimate_ms")

    def __init__(self) -> None:
        self.estimate_ms = 0.0
        """The estimate, or 0.0 before the first sample."""
        self.bound_ms = 0.0
        """The time within which an undelayed reply arrives."""

    def record(self, took_ms: float) -> None:
        """Update the estimate with the round-trip time of one reply."""
        highest_ms = GROWTH * self.estimate_ms if self.estimate_ms else took_ms
        self.estimate_ms = min(took_ms, highest_ms)
        self.bound_ms = BOUND_FACTOR * self.estimate_ms


__all__ = ["RoundTrip"]
