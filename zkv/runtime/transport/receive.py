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

from zkv.core.limits import AHEAD_FRAMES, SHARE_FRAMES, SHORT_BYTES, TURN_BYTES, TURN_FRAMES
from zkv.core.protocol.access import NOISE
from zkv.core.protocol.addresses import Address, ClientRoute, ReaderRoute
from zkv.core.protocol.wire import FRAGMENT, FRAGMENT_ACK, may_be_frame
from zkv.runtime.transport.connection_limits import Connections, end_connection
from zkv.runtime.transport.poller import has_frames
from zkv.runtime.transport.secret import CLIENT, MEMBER, READER
from zkv.runtime.transport.sockets import NOW

BANNED: Final = 4096
"""Routes that are remembered as such."""
BEHIND_TURNS: Final = 8
SOUNDED_FRAMES: Final = 16 * AHEAD_FRAMES
_PIECES: Final = (bytes((FRAGMENT,)), bytes((FRAGMENT_ACK,)))
_ROUTES: Final[dict[object, type[bytes]]] = {MEMBER: bytes, CLIENT: ClientRoute, READER: ReaderRoute}
_SUBSCRIBES: Final = b"\1"
_LEAVES: Final = b"\0"
_DESCRIPTOR: Final = int(zmq.SRCFD)
_ENVELOPE_BYTES: Final = 42
"""The most that ZeroMQ and CURVE add to a frame."""
_UNSEEN_PARTS: Final = 14
"""Of a message with countless parts so many are dropped without a look whether it ends, which takes longer than all
else. That may take a few frames of others along, who ask again. Even, so that routes and frames are not missed for
ever."""
Routed = TypeVar("Routed", list[tuple[Address, bytes]], list[tuple[bytes, bytes]])


class Intake:
    """Takes the frames of one process. `keyed`: whether connections have roles."""

    def __init__(self, connections: Connections, *, keyed: bool) -> None:
        self._connections = connections
        self._accounts = connections.accounts
        self._keyed = keyed
        self._banned: dict[bytes, bool] = {}
        """Route -> whether its connection was ended. That is done once: its descriptor is soon somebody else's."""
        self._behind = 0
        """Turns in a row that have left frames."""
        self.dropped: Counter[str] = Counter()

    def ban(self, routes: Iterable[bytes], *, ended: bool = False) -> None:
        """Take nothing more from these connections, and end each with its next frame, unless it was `ended`."""
        if len(self._banned) > BANNED:
            self._banned.clear()
        for route in routes:
            self._banned[route] = ended or self._banned.get(route, False)

    def routed(
        self, socket: zmq.Socket[bytes], frames: Routed, most: int = TURN_FRAMES, each: int = SHARE_FRAMES
    ) -> None:
        """Add the frames that wait at a ROUTER, as (route, frame). ZeroMQ hands them out in turn: when one connection
        has had `each`, all others have had as many as they wanted, and the turn need not be longer."""
        self._behind = 0 if self._connections.has_caught_up else self._behind + 1
        if not self._keyed or self._behind < BEHIND_TURNS:
            self._take(socket, frames, most, each)
            return
        # Somebody may be flooding. That shows if much more is taken at once, as nothing is answered meanwhile.
        self._behind = 0
        self._take(socket, frames, SOUNDED_FRAMES, 2 * AHEAD_FRAMES)
        asked = Counter(
            route for route, frame in frames if isinstance(route, ClientRoute) and frame[3:4] not in _PIECES
        )
        if floods := {route for route, count in asked.items() if count > AHEAD_FRAMES}:
            self.ban(floods)
            self.dropped["flood"] += len(floods)
            frames[:] = [one for one in frames if one[0] not in floods]

    def _take(self, socket: zmq.Socket[bytes], frames: Routed, most: int, each: int) -> None:
        had: dict[bytes, int] = {}
        receive, left_bytes = socket.recv, TURN_BYTES
        self._connections.has_caught_up = True
        try:
            for taken in range(most):
                route = receive(NOW)
                frame = receive(NOW, copy=False)
                size = len(frame)
                if route in self._banned or frame.more or (size > SHORT_BYTES and not may_be_frame(frame.buffer, size)):
                    self._drop(socket, frame, route)
                    continue
                if self._keyed:
                    route = _ROUTES[frame.get("User-Id")](route)
                frames.append((route, frame.bytes))
                if self._accounts:
                    self._book(route, frame)
                if most == 1 or (not taken and not has_frames(socket)):
                    return
                left_bytes -= size
                had[route] = count = had.get(route, 0) + 1
                if left_bytes <= 0 or count >= each:
                    break
            self._connections.has_caught_up = not has_frames(socket)
        except zmq.Again:
            pass

    def _book(self, route: bytes, frame: zmq.Frame) -> None:
        """Note a frame that was taken. Of members only a message without end counts."""
        descriptor = int(frame.get(_DESCRIPTOR))
        if type(route) is bytes:
            self._accounts.pop(descriptor, None)
        elif (account := self._accounts.get(descriptor)) is not None:
            account.route = route
            account.taken += len(frame) + _ENVELOPE_BYTES

    def published(self, socket: zmq.Socket[bytes], frames: list[tuple[bytes, bytes]], most: int) -> None:
        """Add the frames that wait at a SUB, as (b"", frame). The socket itself limits their length."""
        for _ in range(most):
            if not has_frames(socket):  # cheaper than a failed receive, which is the usual case in an idle manager
                return
            frame = socket.recv(NOW, copy=False)
            if frame.more:
                self._drop(socket, frame)
            else:
                frames.append((b"", frame.bytes))
                if self._accounts:
                    self._book(b"", frame)

    def subscriptions(self, socket: zmq.Socket[bytes]) -> None:
        """Read the subscriptions at an XPUB. zkv's subscribers ask for everything. Any other subscription costs memory,
        and time with every published frame: its connection is ended."""
        for _ in range(TURN_FRAMES):
            if not has_frames(socket):
                return
            frame = socket.recv(NOW, copy=False)
            if frame.bytes != _SUBSCRIBES and not frame.bytes.startswith(_LEAVES):
                self._drop(socket, frame)

    def _drop(self, socket: zmq.Socket[bytes], first: zmq.Frame, route: bytes = b"") -> None:
        """Drop a message, and end the connection by which it came."""
        if not self._banned.get(route):
            self.dropped[NOISE] += route not in self._banned
            with suppress(zmq.ZMQError):
                end_connection(int(first.get(_DESCRIPTOR)))
            if route:
                self.ban((route,), ended=True)
        frame, parts = first, 0
        try:
            while frame.more:
                parts += 1
                for _ in range(_UNSEEN_PARTS if parts > TURN_FRAMES else 0):
                    socket.recv(NOW)
                frame = socket.recv(NOW, copy=False)
        except zmq.Again:
            pass
