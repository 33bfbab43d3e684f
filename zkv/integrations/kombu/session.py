"""The state of one connection in one process."""

from __future__ import annotations

from collections.abc import Callable

from zkv.client.internal.recipes import this_process
from zkv.integrations.kombu.event_loop import LoopAdapter
from zkv.integrations.kombu.keeper import Keeper
from zkv.integrations.kombu.messages import RawMessage
from zkv.integrations.kombu.receiver import Receiver
from zkv.integrations.kombu.topology import Topology


class Session:
    """A forked child has its own session, so that it leaves the messages of its parent alone."""

    def __init__(self, topology: Topology, deliver: Callable[[RawMessage, str], None], queue_order: str) -> None:
        self.process = this_process()
        self.topology = topology
        self.keeper = Keeper(self, topology)
        self.receiver = Receiver(self.keeper, deliver, queue_order)
        self.loop: LoopAdapter | None = None

    def end_delivery(self, tag: str, *, requeue: bool) -> None:
        """Remove a delivered message from its queue, or put it back."""
        if requeue:
            self.keeper.release([tag])
        elif self.loop is None or not self.loop.defer_acknowledgement(tag):
            self.keeper.complete([tag])

    def send_acknowledgements(self) -> None:
        """Send the acknowledgements that the event loop has collected."""
        if self.loop is not None:
            self.loop.send_acknowledgements()

    def leave_loop(self) -> None:
        """Stop delivering in the event loop."""
        loop = self.loop
        self.loop = None
        if loop is not None:
            loop.close()
