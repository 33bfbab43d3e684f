"""Collect the frames that a node sends at the end of a step."""

from __future__ import annotations

from typing import Any, Final

from zkv.core.node.entries.stored import size_of_all_stored
from zkv.core.node.environment.context import NodeContext
from zkv.core.node.measurements.stats import NodeStats
from zkv.core.node.requests.replies import MAX_STEP_REPLY_BYTES, PendingReply
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import PUBLISH, Address, DirectRoute
from zkv.core.protocol.messages import KIND_OF, Refused, packed
from zkv.core.protocol.wire import HEADER, MAGIC, PROTOCOL
from zkv.core.transport.direct import DIRECT_BYTES

_DIRECT_ENTRY_BYTES: Final = DIRECT_BYTES // 2 - 256
"""Memory of the largest entries whose reply fits a direct connection. A string can be twice as long in UTF-8."""


class Outbox:
    """The outgoing frames of the current step, in order."""

    def __init__(self, context: NodeContext, stats: NodeStats) -> None:
        self._context = context
        self._stats = stats
        self.frames: list[tuple[Address, bytes]] = []
        """(destination, frame). Read-only for other classes."""
        self._reply_bytes = 0
        """Total size of the large replies in `frames`."""
        self._manager_boot = 0

    def set_manager(self, boot: int) -> None:
        """Address frames for the manager to this boot id, so that a successor can detect stale ones."""
        self._manager_boot = boot

    def send(self, to: Address, message: tuple[Any, ...]) -> None:
        """Queue a message (see `messages`) to a boot id, MANAGER, PUBLISH or a route. `to` also sets the target."""
        self.send_packed(to, KIND_OF[type(message)], packed(message))

    def send_packed(self, to: Address, kind: int, packed: bytes) -> None:
        """Queue a message whose body is already packed."""
        if isinstance(to, bytes):  # a route names no boot id
            target = 0
        elif to > PUBLISH:  # the boot id of a peer
            target = to
        else:  # MANAGER or PUBLISH
            target = self._manager_boot
        context = self._context
        header = HEADER.pack(MAGIC, PROTOCOL, kind, context.map.cluster, context.boot, target, context.map.version)
        self.frames.append((to, header + packed))

    def send_reply(self, reply: PendingReply) -> None:
        """Queue a REPLY with as many of its values as the size limits allow."""
        if (
            reply.entries
            and isinstance(reply.route, DirectRoute)
            and size_of_all_stored(reply.entries) > _DIRECT_ENTRY_BYTES
        ):
            self._refuse_direct(reply)  # without building the body
            return
        if self._reply_bytes > MAX_STEP_REPLY_BYTES and (reply.values or reply.entries):
            reply.withhold()  # this step has sent enough, so the client must retry
        reply.truncate()
        body = reply.body(self._context.now_ms)
        if isinstance(reply.route, DirectRoute) and HEADER.size + len(body) > DIRECT_BYTES:
            self._refuse_direct(reply)
            return
        if len(body) > wire.SMALL_BYTES:
            self._reply_bytes += len(body)
        self.send_packed(reply.route, wire.REPLY, body)
        if reply.timing is not None:
            op, key, executed_ms, request_id = reply.timing
            arrived_ms = self._stats.latency.arrivals.pop(request_id, executed_ms)
            replied = op, len(reply.shards), key, arrived_ms, executed_ms, reply.statuses, reply.route
            self._stats.latency.replied.append(replied)

    def _refuse_direct(self, reply: PendingReply) -> None:
        """Tell the client that its reply is too long for a direct connection."""
        self.send(reply.route, Refused(reply.request, wire.TOO_LONG, "repeat the request on the DEALER"))

    def send_frame(self, to: Address, frame: bytes) -> None:
        """Queue a complete frame."""
        self.frames.append((to, frame))

    def take(self) -> list[tuple[Address, bytes]]:
        """Remove and return the frames of this step."""
        frames = self.frames
        self.frames = []
        self._reply_bytes = 0
        return frames
