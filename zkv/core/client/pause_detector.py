"""Notice that the clock of a node has stopped for a while, as it does in a paused virtual machine (SAFETY 11).

Such a node cannot know that its leases have run out. It may return values that a new primary has overwritten, or stamp
expiries with an old time. Its replies show its clock, however, so a client that has heard from it before can tell.
"""

from __future__ import annotations

from typing import Final

MIN_PAUSE_MS: Final = 1000.0
"""A shorter pause is ignored, because the fast path compares no clocks for that long."""


class PauseDetector:
    """Compares the progress of one node's clock with that of the client's."""

    __slots__ = ("_floor_ms", "_measured_ms", "_rate", "_trusted_ms", "is_resuming")

    def __init__(self, drift: float) -> None:
        self._rate = 1 - drift
        self._floor_ms = float("-inf")
        """Unless it stops, the node's clock shows at least `_floor_ms + _rate * t` at the client's time t."""
        self._measured_ms = float("-inf")
        """The client's time from which that bound holds."""
        self._trusted_ms = float("-inf")
        """When the leases from before the last pause have ended, on the node's clock."""
        self.is_resuming = False
        """Whether the node may have relied on such a lease for its last reply."""

    def accepts(self, sent_ms: float, node_ms: float, now_ms: float, lease_ms: float) -> bool:
        """Record the node's clock in its reply to a request of `sent_ms`, and return whether to use that reply."""
        floor_ms = node_ms - self._rate * now_ms
        # The clock shows less than it must have shown when the request was sent, so it has stopped. A request from
        # before the bound was measured proves nothing. The node is trusted again after one lease (SAFETY 11).
        if node_ms + MIN_PAUSE_MS < self._floor_ms + self._rate * sent_ms and sent_ms >= self._measured_ms:
            self._floor_ms = floor_ms
            self._measured_ms = now_ms
            self._trusted_ms = node_ms + lease_ms
        elif floor_ms > self._floor_ms:  # the reply gives a tighter bound
            self._floor_ms = floor_ms
            self._measured_ms = now_ms
        self.is_resuming = node_ms < self._trusted_ms
        return not self.is_resuming
