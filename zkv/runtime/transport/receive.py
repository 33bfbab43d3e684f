"""Read from listening sockets, accepting only well-formed zkv frames and a bounded amount per step.

ZeroMQ limits the number of queued frames but not their bytes, and it delivers any content. The length and kind of a
frame are therefore checked before it is copied. A peer that sends anything other than zkv frames is disconnected.

Frames beyond a step's limit stay in the socket. Without a secret, this applies backpressure to the sender. With a
secret it cannot (see `sockets.secure`), so a client that floods the process is disconnected instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, TypeVar

import zmq

from zkv.core.limits import CLIENT_BACKLOG_FRAMES, CONNECTION_STEP_FRAMES, SHORT_BYTES, STEP_BYTES, STEP_FRAMES
from zkv.core.protocol.access import FLOOD, NOISE
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.wire import FRAGMENT, FRAGMENT_ACK, KIND_SLICE, may_be_frame
from zkv.runtime.transport.connection_limits import ConnectionLimits, close_connection
from zkv.runtime.transport.identities import Identities
from zkv.runtime.transport.poller import has_frames
from zkv.runtime.transport.sockets import NOW

BANNED_LIMIT: Final = 4096
"""Number of banned routes at which the list is cleared."""
BEHIND_STEPS: Final = 8
"""With a secret, the receiver checks for a flooding client after this many consecutive steps have left frames unread.
"""
FLOOD_CHECK_FRAMES: Final = 16 * CLIENT_BACKLOG_FRAMES
"""Maximum number of frames that this check reads."""
_FRAGMENT_KINDS: Final = (bytes((FRAGMENT,)), bytes((FRAGMENT_ACK,)))
_SUBSCRIBES: Final = b"\1"
_UNSUBSCRIBES: Final = b"\0"
_DESCRIPTOR: Final = int(zmq.SRCFD)
_ENVELOPE_BYTES: Final = 42
"""The maximum overhead that ZeroMQ and CURVE add to a frame."""
_UNCHECKED_PARTS: Final = 14
"""When a message with very many parts is dropped, this many parts at a time are read without the slow check for its
end. That may also drop a few frames of other peers, which retry. The number is even, so that routes and frames stay
paired.
"""
Routed = TypeVar("Routed", list[tuple[Address, bytes]], list[tuple[bytes, bytes]])


class Receiver:
    """Reads the incoming frames of one process. `identities` is None unless connections are authenticated."""

    def __init__(self, connections: ConnectionLimits, identities: Identities | None = None) -> None:
        self._connections = connections
        self._accounts = connections.accounts
        self._identities = identities
        self._banned: dict[bytes, bool] = {}
        """For each banned route, whether its connection was closed. It is closed only once, because its descriptor is
        soon reused.
        """
        self._behind = 0
        """Number of consecutive steps that have left frames unread."""
        self.dropped: Counter[str] = Counter()

    def ban(self, routes: Iterable[bytes], *, closed: bool = False) -> None:
        """Drop all further frames on these routes. Unless already `closed`, each connection is closed at its next
        frame.
        """
        if len(self._banned) > BANNED_LIMIT:
            self._banned.clear()
        for route in routes:
            self._banned[route] = closed or self._banned.get(route, False)

    def read_router(
        self,
        socket: zmq.Socket[bytes],
        frames: Routed,
        limit: int = STEP_FRAMES,
        peer_limit: int = CONNECTION_STEP_FRAMES,
    ) -> None:
        """Append up to `limit` waiting frames of a ROUTER to `frames`, as (route, frame).

        Reading stops when one connection has delivered `peer_limit` frames. ZeroMQ reads connections round-robin, so
        every other connection has had its fair share by then.
        """
        self._behind = 0 if self._connections.has_caught_up else self._behind + 1
        if self._identities is None or self._behind < BEHIND_STEPS:
            self._read(socket, frames, limit, peer_limit)
            return
        # A client may be flooding. Read much more at once: a correct client stops sending while it gets no replies.
        self._behind = 0
        self._read(socket, frames, FLOOD_CHECK_FRAMES, 2 * CLIENT_BACKLOG_FRAMES)
        requests = Counter(
            route
            for route, frame in frames
            if isinstance(route, ClientRoute) and frame[KIND_SLICE] not in _FRAGMENT_KINDS
        )
        floods = {route for route, count in requests.items() if count > CLIENT_BACKLOG_FRAMES}
        if floods:
            self.ban(floods)
            self.dropped[FLOOD] += len(floods)
            frames[:] = [received for received in frames if received[0] not in floods]

    def _read(self, socket: zmq.Socket[bytes], frames: Routed, limit: int, peer_limit: int) -> None:
        counts: dict[bytes, int] = {}
        receive = socket.recv
        left_bytes = STEP_BYTES
        self._connections.has_caught_up = True
        try:
            for taken in range(limit):
                route = receive(NOW)
                frame = receive(NOW, copy=False)
                size = len(frame)
                if route in self._banned or frame.more:  # zkv's messages have one part
                    self._drop(socket, frame, route)
                    continue
                if size > SHORT_BYTES and not may_be_frame(frame.buffer, size):  # check a long frame before copying it
                    self._drop(socket, frame, route)
                    continue
                if self._identities is not None:
                    own = self._identities.route_of(route, frame.get("User-Id"), int(frame.get(_DESCRIPTOR)))
                    if own is None:
                        continue
                    route = own
                frames.append((route, frame.bytes))
                if self._accounts:
                    self._account(route, frame)
                if limit == 1:
                    return
                if taken == 0 and not has_frames(socket):  # cheaper than a failed receive
                    return
                left_bytes -= size
                counts[route] = count = counts.get(route, 0) + 1
                if left_bytes <= 0 or count >= peer_limit:
                    break
            self._connections.has_caught_up = not has_frames(socket)
        except zmq.Again:
            pass

    def _account(self, route: bytes, frame: zmq.Frame) -> None:
        """Record a frame in its connection's account. Members are limited only for a message that never completes."""
        descriptor = int(frame.get(_DESCRIPTOR))
        if type(route) is bytes:
            self._accounts.pop(descriptor, None)
            return
        account = self._accounts.get(descriptor)
        if account is not None:
            account.route = route
            account.read_bytes += len(frame) + _ENVELOPE_BYTES

    def read_subscriber(self, socket: zmq.Socket[bytes], frames: list[tuple[bytes, bytes]], limit: int) -> None:
        """Append the waiting frames of a SUB socket to `frames`, as (b"", frame). The socket itself limits their
        length.
        """
        for _ in range(limit):
            if not has_frames(socket):  # cheaper than a failed receive, which is the usual case in an idle manager
                return
            frame = socket.recv(NOW, copy=False)
            if frame.more:
                self._drop(socket, frame)
            else:
                frames.append((b"", frame.bytes))
                if self._accounts:
                    self._account(b"", frame)

    def read_subscriptions(self, socket: zmq.Socket[bytes]) -> None:
        """Read the subscriptions on an XPUB socket, and disconnect peers that subscribe to a specific topic.

        zkv subscribes to everything. Any other subscription would cost memory, and time for every published frame.
        """
        for _ in range(STEP_FRAMES):
            if not has_frames(socket):
                return
            frame = socket.recv(NOW, copy=False)
            if frame.bytes != _SUBSCRIBES and not frame.bytes.startswith(_UNSUBSCRIBES):
                self._drop(socket, frame)

    def _drop(self, socket: zmq.Socket[bytes], first: zmq.Frame, route: bytes = b"") -> None:
        """Drop a message, and close the connection on which it arrived."""
        if not self._banned.get(route):
            # A banned route is not counted again.
            self.dropped[NOISE] += 0 if route in self._banned else 1
            with suppress(zmq.ZMQError):
                close_connection(int(first.get(_DESCRIPTOR)))
            if route:
                self.ban((route,), closed=True)
        frame = first
        parts = 0
        try:
            while frame.more:
                parts += 1
                if parts > STEP_FRAMES:
                    for _ in range(_UNCHECKED_PARTS):
                        socket.recv(NOW)
                frame = socket.recv(NOW, copy=False)
        except zmq.Again:
            pass
