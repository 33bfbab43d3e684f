"""Decide which steps of a simulated node are those of `zkv.runtime.node.server.NodeServer.serve_direct`.

After a full step that has used a direct connection, a real node serves only its direct connections for a while. In
those *direct steps* the core gets no events but `Logged`, and the WAL gets no upkeep. Any other event
rules out the core's quiet step, so a node with a WAL takes that step only in this loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from zkv.core.protocol.addresses import Address, DirectPeer, DirectRoute
from zkv.core.transport.direct import DIRECT_LOOP_MS

Frames = Iterable[tuple[Address, bytes]]


def is_direct(address: Address) -> bool:
    """Return whether a frame with this source or destination travels on a direct connection."""
    return isinstance(address, DirectRoute | DirectPeer)


class DirectLoop:
    """The state of that loop in one node. All times are those of the node's clock."""

    def __init__(self) -> None:
        self._until_ms = -inf

    def is_running(self, now_ms: float) -> bool:
        """Return whether frames from direct connections get a direct step now."""
        return now_ms < self._until_ms

    def after_full_step(self, received: Frames, sent: Frames, now_ms: float) -> None:
        """Start the loop if the step has used a direct connection, and end it otherwise."""
        has_received = any(is_direct(source) for source, _ in received)
        has_sent = any(isinstance(address, DirectPeer) for address, _ in sent)
        self._until_ms = now_ms + DIRECT_LOOP_MS if has_received or has_sent else -inf

    def after_direct_step(self, sent: Frames) -> None:
        """End the loop if the step has used a ZeroMQ socket."""
        if not all(is_direct(address) for address, _ in sent):
            self.end()

    def end(self) -> None:
        """Make the next step a full one."""
        self._until_ms = -inf
