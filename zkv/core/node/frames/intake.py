"""Check each frame that a node receives, and pass it to the handler of its kind."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from zkv.core import cluster_version
from zkv.core.node.cluster.map_sync import MapSync
from zkv.core.node.serving.guard import Guard
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.access import (
    CLIENT_TO_NODE,
    PEER_KINDS,
    Forbidden,
    check_client,
    code_of,
    is_from_peer,
    protocol_refusal,
)
from zkv.core.protocol.addresses import MANAGER, PUBLISH, UNIDENTIFIED, Address, ClientRoute
from zkv.core.protocol.messages import Refused, Welcome, read
from zkv.core.protocol.wire import Malformed
from zkv.core.transport.fragments import Fragments

Handler = Callable[[Address, wire.Header, bytes], None]
"""Takes the source of a frame, its header and the whole frame."""
FREQUENT_KINDS: Final = frozenset((wire.REQUEST, wire.BATCH, wire.ACK, wire.RESOLVE, wire.REST))
"""Frames that trigger a tick only if their handler requests one. All other frames always trigger one."""


@dataclass
class Intake:
    """Admits the frames that are well formed, are addressed to this node, and come from a sender that may send them."""

    state: NodeState
    fragments: Fragments
    map_sync: MapSync
    guard: Guard
    handlers: Mapping[int, Handler]
    manager_handlers: Mapping[int, Handler]
    """The handlers for frames that are accepted only from the manager's address."""
    on_foreign_manager: Callable[[wire.Header], None]
    _refused_manager: int | None = None
    """The boot id of a manager whose release is too old for this node."""

    def receive(self, source: Address, frame: bytes) -> None:
        """Handle a frame, or keep it until its remaining fragments or a newer map have arrived."""
        state = self.state
        try:
            received = self.fragments.receive(source, frame, state.now_ms)
            if received is None:
                return
            header, frame = received
            if isinstance(source, ClientRoute):
                checked = self._check_client(source, header)
                if checked is None:
                    return
                header = checked
            if not self._check_addressee(source, header):
                return
            if header.kind not in FREQUENT_KINDS:
                state.timer.request()
                if source in (MANAGER, PUBLISH) and not self._check_manager(header, frame):
                    return
            if header.map_version != state.map.version and self.map_sync.defer_or_drop(source, header, frame):
                return
            if header.kind in PEER_KINDS and not is_from_peer(source, header, state.map):
                if header.map_version == state.map.version:  # otherwise the sender may be a member in its own map
                    raise Forbidden("only cluster members may send this message")
                return
            handler = self.handlers.get(header.kind)
            if handler is None and source in (MANAGER, PUBLISH):
                handler = self.manager_handlers.get(header.kind)
            if handler is None:
                raise Malformed(f"a node does not accept messages of kind {header.kind}")
            handler(source, header, frame)
        except wire.UNPARSABLE as error:
            self.reject(source, frame, error)

    def reject(self, source: Address, frame: bytes, error: Exception) -> None:
        """Drop and count an invalid frame. Such errors are the sender's; a bug in this node raises AssertionError."""
        state = self.state
        counter = "forbidden frames" if isinstance(error, Forbidden) else "malformed frames"
        state.counters[counter] += 1
        state.stats.rejections.add(source, frame, state.now_ms)
        if isinstance(source, bytes):  # an incoming connection
            refusal = protocol_refusal(frame)  # None unless the frame has another protocol version
            if refusal:
                state.outbox.send_frame(source, refusal)
        with suppress(Malformed):
            if wire.decode_header(frame).kind == wire.REQUEST:
                reason = str(error)[: wire.REASON_CHARS]
                state.outbox.send(source, Refused(wire.first_number(frame), code_of(error), reason))

    def _check_client(self, source: ClientRoute, header: wire.Header) -> wire.Header | None:
        """Check that a client may send this frame (SAFETY 38), and return its header with the client's id at this node.

        Return None while the node cannot identify the client's user. The client then repeats its frame (SAFETY 57).
        """
        check_client(header, CLIENT_TO_NODE, self.state.map.members)
        if not self.state.users.is_current or source.user == UNIDENTIFIED:
            return None
        return header._replace(sender=self.guard.client_id(source, header.sender))

    def _check_manager(self, header: wire.Header, frame: bytes) -> bool:
        """Return whether to follow the manager that has sent a frame. Its WELCOME shows whether it is too old."""
        if header.kind == wire.WELCOME:
            settings = read(Welcome, frame).settings
            refusal = cluster_version.manager_refusal(settings, self.state.cluster_version)
            self._refused_manager = header.sender if refusal else None
            if refusal:
                self.map_sync.manager_link.on_refused(wire.UNSUPPORTED, refusal, self.state.now_ms)
        return header.sender != self._refused_manager

    def _is_for_this_boot(self, header: wire.Header) -> bool:
        return header.target in (0, self.state.boot)  # 0 addresses any boot

    def _check_addressee(self, source: Address, header: wire.Header) -> bool:
        """Return whether a frame is addressed to this boot in this cluster, and refuse it if not (SAFETY 2, 3)."""
        cluster = self.state.map.cluster
        if header.kind == wire.REFUSED:
            return self._is_for_this_boot(header)  # never refuse a REFUSED, or two nodes would loop forever
        if header.cluster != cluster and header.cluster and cluster:  # 0 means that the cluster is not known yet
            if source in (MANAGER, PUBLISH):
                self.on_foreign_manager(header)
                return False
            self.state.outbox.send(
                source, Refused.of_message(wire.WRONG_CLUSTER, "this node belongs to another cluster")
            )
            return False
        if not self._is_for_this_boot(header):
            self.state.outbox.send(
                source, Refused.of_message(wire.WRONG_BOOT, "the message is addressed to an earlier boot of this node")
            )
            return False
        return True
