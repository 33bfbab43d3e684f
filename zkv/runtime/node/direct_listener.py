"""Accept and serve a node's incoming direct connections (`zkv.core.transport.direct`).

The listener has no queue of its own, so a connection costs at most one incomplete frame and its kernel buffers. It
closes a connection that violates the framing, sends a kind of frame that does not belong there, or does not read its
replies. A correct peer then continues on its DEALER.

With a secret, a connection must first pass `zkv.runtime.node.direct_handshakes`.
"""

from __future__ import annotations

import logging
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

from zkv.core.limits import DIRECT_CONNECTIONS, DIRECT_IDLE_MS, STEP_FRAMES
from zkv.core.protocol import wire
from zkv.core.protocol.access import NOISE, Rejections
from zkv.core.protocol.addresses import Address, ClientRoute, DirectRoute, direct_route, user_of
from zkv.core.protocol.messages import DirectPort
from zkv.core.shares import Shares
from zkv.core.transport.direct import DIRECT_HELLO, DIRECT_TLS_HELLO
from zkv.runtime.node.own_ports import bind_first_free
from zkv.runtime.transport.poller import Poller
from zkv.runtime.transport.zmtp import Channel, Stream

if TYPE_CHECKING:
    from zkv.runtime.node.direct_handshakes import Handshakes

logger = logging.getLogger("zkv.node")

ACCEPTS: Final = 16
"""Maximum number of connections accepted in a step."""
PAUSE_MS: Final = 1000.0
"""How long the listener is not polled after `accept` has failed, for example for lack of descriptors."""
_KINDS: Final = wire.REQUEST, wire.BATCH, wire.RESOLVE, wire.HELLO
_PREFIXES: Final = tuple(wire.MAGIC + bytes((wire.PROTOCOL, kind)) for kind in _KINDS)
"""The first bytes of the frames that a direct connection may deliver."""


class DirectConnection(Stream):
    """One incoming direct connection."""

    def __init__(self, connection: socket.socket, route: DirectRoute, channel: Channel) -> None:
        super().__init__(connection, channel)
        self.route = route
        self.is_used = True
        """Whether it is new or has delivered a frame since the last check for idle connections."""


class DirectListener:
    """The direct listener of one node, and its connections. It listens only after `listen` has succeeded."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._listener: socket.socket | None = None
        self._handshakes: Handshakes | None = None
        """None unless connections are encrypted."""
        self.fd = -1
        self.by_fd: dict[int, DirectConnection] = {}
        self._by_route: dict[bytes, DirectConnection] = {}
        self.has_several_users = False
        """If so, a user that has its share of the direct connections uses ZeroMQ for further clients."""
        self._shares = Shares()
        self._numbers = count()
        self._dropped: Counter[str] = Counter()
        self._idle_check_ms = float("-inf")
        self._resume_ms = float("inf")

    def open(self, host: str, ports: Sequence[int] = (0,), *, encrypted: bool) -> socket.socket | None:
        """Listen on one of `ports`, and return the socket for the caller to close. Log a failure, and return None."""
        try:
            handshakes = _new_handshakes(self._poller) if encrypted else None
            listener = bind_first_free(partial(open_listener, host), ports)
        except Exception as error:  # noqa: BLE001 - `cryptography` may be missing, broken, or restricted by a policy
            logger.warning("cannot listen for direct connections, so small calls are slower: %s", error)
            return None
        self.listen(listener, handshakes)
        return listener

    def listen(self, listener: socket.socket, handshakes: Handshakes | None = None) -> None:
        """Start accepting connections on a listening socket, which the caller must close."""
        self._handshakes = handshakes
        listener.setblocking(False)
        self._listener = listener
        self.fd = listener.fileno()
        self._poller.register(self.fd)

    def offer(self, route: bytes, body: object, now_ms: float) -> DirectPort | None:
        """Return the reply to a HELLO with this body, if it asks for this listener and may have it."""
        handshakes = self._handshakes
        expected = DIRECT_HELLO if handshakes is None else DIRECT_TLS_HELLO
        if self._listener is None or body != expected:
            return None
        port = self._listener.getsockname()[1]
        if handshakes is None:
            return DirectPort(port)
        if isinstance(route, DirectRoute) or len(self.by_fd) >= DIRECT_CONNECTIONS or self._lacks_share(route):
            return None
        return DirectPort(port, handshakes.certificate, handshakes.tokens.issue(route, now_ms))

    def _lacks_share(self, route: bytes) -> bool:
        return self.has_several_users and self._shares.lacks_room(user_of(route), DIRECT_CONNECTIONS)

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
            if not (has_room and self._admit(accepted, now_ms)):
                accepted.close()

    def _admit(self, accepted: socket.socket, now_ms: float) -> bool:
        handshakes = self._handshakes
        if handshakes is None:
            return len(self.by_fd) < DIRECT_CONNECTIONS and self._add(accepted, accepted, b"")
        if not handshakes.tokens.any_valid(now_ms):  # no handshake could succeed
            return False
        is_full = len(self.by_fd) + len(handshakes.by_fd) >= DIRECT_CONNECTIONS
        # Replace the oldest handshake if there is no room, so that silent connections cannot lock out other peers.
        if is_full and not handshakes.close_oldest():
            return False
        return handshakes.begin(accepted, now_ms)

    def is_handshake(self, fd: object) -> bool:
        """Return whether a descriptor belongs to a connection that is not authenticated yet."""
        return self._handshakes is not None and fd in self._handshakes.by_fd

    def continue_handshake(self, fd: int, now_ms: float) -> None:
        """Read from a readable connection that is not authenticated yet."""
        assert self._handshakes is not None
        finished = self._handshakes.advance(fd, now_ms)
        if finished is not None:
            handshake, origin = finished
            if self._lacks_share(origin) or not self._add(handshake.socket, handshake.channel, origin):
                handshake.socket.close()

    def _add(self, accepted: socket.socket, channel: Channel, origin: bytes) -> bool:
        """Start serving a connection with the identity of the route `origin`. Return False if it is broken."""
        # A peer may choose the route of its ROUTER connection, but ZeroMQ limits that to 255 bytes.
        route = direct_route(b"direct %256d" % next(self._numbers), origin)
        try:
            connection = DirectConnection(accepted, route, channel)
        except OSError:
            return False
        if not connection.greet(b"ROUTER"):
            return False
        self.by_fd[connection.fd] = self._by_route[route] = connection
        self._shares.add(user_of(route))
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
        if self._handshakes is not None:
            self._handshakes.tick(rejections.counts, now_ms)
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
        self._shares.add(user_of(connection.route), -1)
        self._poller.unregister(connection.fd)
        connection.socket.close()

    def close_those(self, is_excluded: Callable[[ClientRoute], bool]) -> None:
        """Close the connections of the clients whose routes `is_excluded` selects, and invalidate their tokens."""
        if self._handshakes is not None:
            self._handshakes.tokens.remove_those(is_excluded)
        for connection in list(self.by_fd.values()):
            if isinstance(connection.route, ClientRoute) and is_excluded(connection.route):
                self._close(connection)

    def close(self) -> None:
        """Close all connections, and invalidate all tokens. The listener keeps accepting new ones."""
        if self._handshakes is not None:
            self._handshakes.revoke()
        for connection in list(self.by_fd.values()):
            self._close(connection)


def _new_handshakes(poller: Poller) -> Handshakes:
    # Imported late, because `cryptography` and `ssl` take time and memory that only a node with a secret must spend.
    from zkv.runtime.node.certificate import new_credentials
    from zkv.runtime.node.direct_handshakes import Handshakes

    return Handshakes(poller, new_credentials())


def open_listener(host: str, port: int = 0) -> socket.socket:
    """Return a socket that listens on an IP address, by default on any free port. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server(
        (host, port), family=family, dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6()
    )
