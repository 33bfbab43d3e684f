"""Accept and serve a node's incoming direct connections (`zkv.core.transport.direct`).

The listener has no queue of its own, so a connection costs at most one incomplete frame and its kernel buffers. It
closes a connection that violates the framing, sends a kind of frame that does not belong there, or does not read its
replies. A correct peer then continues on its DEALER.
"""

from __future__ import annotations

import socket
from collections import Counter
from itertools import count
from typing import Final

from zkv.core.limits import DIRECT_CONNECTIONS, DIRECT_IDLE_MS, STEP_FRAMES
from zkv.core.protocol import wire
from zkv.core.protocol.access import NOISE, Rejections
from zkv.core.protocol.addresses import Address, DirectRoute
from zkv.runtime.transport.poller import Poller
from zkv.runtime.transport.zmtp import Stream

ACCEPTS: Final = 16
"""Maximum number of connections accepted in a step."""
PAUSE_MS: Final = 1000.0
"""How long the listener is not polled after `accept` has failed, for example for lack of descriptors."""
_PREFIXES: Final = tuple(wire.MAGIC + bytes((wire.PROTOCOL, kind)) for kind in (wire.REQUEST, wire.BATCH, wire.HELLO))
"""The first bytes of the frames that a direct connection may deliver."""


class DirectConnection(Stream):
    """One incoming direct connection."""

    def __init__(self, connection: socket.socket, route: DirectRoute) -> None:
        super().__init__(connection)
        self.route = route
        self.is_used = True
        """Whether it is new or has delivered a frame since the last check for idle connections."""


class DirectListener:
    """The direct listener of one node, and its connections. It listens only after `listen` has succeeded."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._listener: socket.socket | None = None
        self.fd = -1
        self.by_fd: dict[int, DirectConnection] = {}
        self._by_route: dict[bytes, DirectConnection] = {}
        self._numbers = count()
        self._dropped: Counter[str] = Counter()
        self._idle_check_ms = float("-inf")
        self._resume_ms = float("inf")

    def listen(self, listener: socket.socket) -> None:
        """Start accepting connections on a listening socket, which the caller must close."""
        listener.setblocking(False)
        self._listener, self.fd = listener, listener.fileno()
        self._poller.register(self.fd)

    def accept(self, now_ms: float, *, has_room: bool) -> None:
        """Accept the waiting connections. Close them at once if there are too many or `has_room` is false."""
        assert self._listener is not None
        for _ in range(ACCEPTS):
            try:
                accepted = self._listener.accept()[0]
            except BlockingIOError:
                return
            except OSError:
                self._poller.unregister(self.fd)
                self._resume_ms = now_ms + PAUSE_MS
                return
            if not (has_room and len(self.by_fd) < DIRECT_CONNECTIONS and self._add(accepted)):
                accepted.close()

    def _add(self, accepted: socket.socket) -> bool:
        # A peer may choose the route of its ROUTER connection, but ZeroMQ limits that to 255 bytes.
        route = DirectRoute(b"direct %256d" % next(self._numbers))
        try:
            connection = DirectConnection(accepted, route)
        except OSError:
            return False
        if not connection.greet(b"ROUTER"):
            return False
        self.by_fd[connection.fd] = self._by_route[route] = connection
        self._poller.register(connection.fd)
        return True

    def receive(self, connection: DirectConnection, frames: list[tuple[Address, bytes]]) -> None:
        """Read from a readable connection, and append (route, frame) to `frames` unless the step has enough."""
        if len(frames) >= STEP_FRAMES:
            return
        arrived = connection.read()
        if arrived is None:
            self._close(connection)
            return
        for frame in arrived:
            if not frame.startswith(_PREFIXES):
                self._dropped[NOISE] += 1
                self._close(connection)
                return
            connection.is_used = True
            frames.append((connection.route, frame))

    def send(self, route: bytes, frame: bytes) -> None:
        """Send a reply, or drop it if its connection is gone."""
        connection = self._by_route.get(route)
        if connection is not None and not connection.send(frame):
            self._close(connection)

    def tick(self, rejections: Rejections, now_ms: float) -> None:
        """Close the connections that are idle or have sent too many invalid frames."""
        if rejections.offenders:
            for route in rejections.offenders & self._by_route.keys():
                self._close(self._by_route[route])
        if self._dropped:
            rejections.counts += self._dropped
            self._dropped.clear()
        if now_ms >= self._resume_ms:
            self._resume_ms = float("inf")
            self._poller.register(self.fd)
        if now_ms >= self._idle_check_ms:
            self._idle_check_ms = now_ms + DIRECT_IDLE_MS
            for connection in list(self.by_fd.values()):
                if not connection.is_used:
                    self._close(connection)
                connection.is_used = False

    def _close(self, connection: DirectConnection) -> None:
        del self.by_fd[connection.fd], self._by_route[connection.route]
        self._poller.unregister(connection.fd)
        connection.socket.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in list(self.by_fd.values()):
            self._close(connection)


def open_listener(host: str) -> socket.socket:
    """Return a socket that listens on a free port of an IP address. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, 0), family=family, dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6())
