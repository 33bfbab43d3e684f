"""Reads from sockets that anybody may connect to: only whole frames of zkv, and a limited amount in each turn.

ZeroMQ limits the number of frames, not of bytes, and delivers any content. So length and kind are checked before a
frame is copied. Frames beyond a turn's limit stay in the socket. In an open cluster that slows down their sender; in a
closed one it cannot (`sockets.secure`), and a client that floods loses its connection. So does a peer that sends
something else than frames of zkv.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, TypeVar

import zmq

from zkv.core.limits import CLIENT_BACKLOG_FRAMES, CONNECTION_STEP_FRAMES, SHORT_BYTES, STEP_BYTES, STEP_FRAMES
from zkv.core.protocol.access import NOISE
from zkv.core.protocol.addresses import Address, ClientRoute, ReaderRoute
from zkv.core.protocol.wire import FRAGMENT, FRAGMENT_ACK, may_be_frame
from zkv.runtime.transport.connection_limits import ConnectionLimits, close_connection
from zkv.runtime.transport.poller import has_frames
from zkv.runtime.transport.secret import CLIENT, MEMBER, READER
from zkv.runtime.transport.sockets import NOW

BANNED_LIMIT: Final = 4096
"""Routes that are remembered as such."""
BEHIND_STEPS: Final = 8
FLOOD_CHECK_FRAMES: Final = 16 * CLIENT_BACKLOG_FRAMES
_FRAGMENT_KINDS: Final = (bytes((FRAGMENT,)), bytes((FRAGMENT_ACK,)))
_ROUTES: Final[dict[object, type[bytes]]] = {MEMBER: bytes, CLIENT: ClientRoute, READER: ReaderRoute}
_SUBSCRIBES: Final = b"\1"
_UNSUBSCRIBES: Final = b"\0"
_DESCRIPTOR: Final = int(zmq.SRCFD)
_ENVELOPE_BYTES: Final = 42
"""The most that ZeroMQ and CURVE add to a frame."""
_UNCHECKED_PARTS: Final = 14
"""Of a message with countless parts so many are dropped without a look whether it ends, which takes longer than all
else. That may take a few frames of others along, who ask again. Even, so that routes and frames are not missed for
ever."""
Routed = TypeVar("Routed", list[tuple[Address, bytes]], list[tuple[bytes, bytes]])


class Receiver:
    """Takes the frames of one process. `keyed`: whether connections have roles."""

    def __init__(self, connections: ConnectionLimits, *, has_roles: bool) -> None:
        self._connections = connections
        self._accounts = connections.accounts
        self._has_roles = has_roles
        self._banned: dict[bytes, bool] = {}
        """Route -> whether its connection was ended. That is done once: its descriptor is soon somebody else's."""
        self._behind = 0
        """Turns in a row that have left frames."""
        self.dropped: Counter[str] = Counter()

    def ban(self, routes: Iterable[bytes], *, closed: bool = False) -> None:
        """Take nothing more from these connections, and end each with its next frame, unless it was `ended`."""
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
        """Add the frames that wait at a ROUTER, as (route, frame). ZeroMQ hands them out in turn: when one connection
        has had `each`, all others have had as many as they wanted, and the turn need not be longer."""
        self._behind = 0 if self._connections.has_caught_up else self._behind + 1
        if not self._has_roles or self._behind < BEHIND_STEPS:
            self._read(socket, frames, limit, peer_limit)
            return
        # Somebody may be flooding. That shows if much more is taken at once, as nothing is answered meanwhile.
        self._behind = 0
        self._read(socket, frames, FLOOD_CHECK_FRAMES, 2 * CLIENT_BACKLOG_FRAMES)
        requests = Counter(
            route for route, frame in frames if isinstance(route, ClientRoute) and frame[3:4] not in _FRAGMENT_KINDS
        )
        if floods := {route for route, count in requests.items() if count > CLIENT_BACKLOG_FRAMES}:
            self.ban(floods)
            self.dropped["flood"] += len(floods)
            frames[:] = [one for one in frames if one[0] not in floods]

    def _read(self, socket: zmq.Socket[bytes], frames: Routed, limit: int, peer_limit: int) -> None:
        counts: dict[bytes, int] = {}
        receive, left_bytes = socket.recv, STEP_BYTES
        self._connections.has_caught_up = True
        try:
            for taken in range(limit):
                route = receive(NOW)
                frame = receive(NOW, copy=False)
                size = len(frame)
                if route in self._banned or frame.more or (size > SHORT_BYTES and not may_be_frame(frame.buffer, size)):
                    self._drop(socket, frame, route)
                    continue
                if self._has_roles:
                    route = _ROUTES[frame.get("User-Id")](route)
                frames.append((route, frame.bytes))
                if self._accounts:
                    self._account(route, frame)
                if limit == 1 or (not taken and not has_frames(socket)):
                    return
                left_bytes -= size
                counts[route] = count = counts.get(route, 0) + 1
                if left_bytes <= 0 or count >= peer_limit:
                    break
            self._connections.has_caught_up = not has_frames(socket)
        except zmq.Again:
            pass

    def _account(self, route: bytes, frame: zmq.Frame) -> None:
        """Note a frame that was taken. Of members only a message without end counts."""
        descriptor = int(frame.get(_DESCRIPTOR))
        if type(route) is bytes:
            self._accounts.pop(descriptor, None)
        elif (account := self._accounts.get(descriptor)) is not None:
            account.route = route
            account.read_bytes += len(frame) + _ENVELOPE_BYTES

    def read_subscriber(self, socket: zmq.Socket[bytes], frames: list[tuple[bytes, bytes]], limit: int) -> None:
        """Add the frames that wait at a SUB, as (b"", frame). The socket itself limits their length."""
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
        """Read the subscriptions at an XPUB. zkv's subscribers ask for everything. Any other subscription costs memory,
        and time with every published frame: its connection is ended."""
        for _ in range(STEP_FRAMES):
            if not has_frames(socket):
                return
            frame = socket.recv(NOW, copy=False)
            if frame.bytes != _SUBSCRIBES and not frame.bytes.startswith(_UNSUBSCRIBES):
                self._drop(socket, frame)

    def _drop(self, socket: zmq.Socket[bytes], first: zmq.Frame, route: bytes = b"") -> None:
        """Drop a message, and end the connection by which it came."""
        if not self._banned.get(route):
            self.dropped[NOISE] += route not in self._banned
            with suppress(zmq.ZMQError):
                close_connection(int(first.get(_DESCRIPTOR)))
            if route:
                self.ban((route,), closed=True)
        frame, parts = first, 0
        try:
            while frame.more:
                parts += 1
                for _ in range(_UNCHECKED_PARTS if parts > STEP_FRAMES else 0):
                    socket.recv(NOW)
                frame = socket.recv(NOW, copy=False)
        except zmq.Again:
            pass
