"""Makes, binds and connects ZeroMQ sockets, with options that make failures show quickly. Says why a port is not free.

Without these options a socket queues messages for a peer that is gone, hangs the exit of its process, needs ten seconds
to notice that the network drops everything, or accepts messages of any size. No other module sets options. They have to
be set first, so a socket is made by one function, and bound or connected by another. ZMTP heartbeats are not used: they
abort the process when a connecting socket is full (libzmq 4767), and only prove that an I/O thread runs. zkv has leases
and heartbeats of its own.

A socket may be used by one thread at a time. High-water marks limit the messages per peer, but only as a safeguard: the
application's own queues bound the memory.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import TYPE_CHECKING, Final

import zmq

from zkv.core.limits import (
    HANDSHAKE_BYTES,
    KIB,
    MANAGER_FRAMES,
    NODE_FRAMES,
    REPLY_QUEUE_FRAMES,
    SUBSCRIPTION_BYTES,
    SUBSCRIPTIONS,
)
from zkv.core.protocol.wire import FRAGMENT_BYTES
from zkv.core.settings import join_endpoint, split_endpoint
from zkv.core.transport.fragments import FAST_WHOLE_FRAGMENTS
from zkv.errors import SettingError
from zkv.runtime.descriptors import check_spare
from zkv.runtime.transport.resolver import is_address

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import CurveKeys

MESSAGE_LIMIT_BYTES: Final = 4 * 1024 * 1024
"""Longest frame that a DEALER or a SUB takes; a longer one ends the connection. A map of 65,536 shards has 1.6 MiB."""
NODE_LIMIT_BYTES: Final = FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES + KIB
"""The same for a node's ROUTER: longer frames come in pieces."""
MANAGER_LIMIT_BYTES: Final = FRAGMENT_BYTES + KIB
"""The same for the manager's ROUTER: longer frames come in pieces, one in each frame."""

NOW: Final = int(zmq.NOBLOCK)
"""Flag of a `send` or `recv` that does not wait. (A plain number: pyzmq takes microseconds for each use of an enum.)"""
_MORE_NOW = NOW | int(zmq.SNDMORE)
send: Final = zmq.backend.Socket.send
"""pyzmq's own `Socket.send` without what it adds in Python. Takes a socket, a frame and flags."""
_HANDSHAKE_MS = 3000
_TCP_MAXRT_MS = 3000
"""Enough to send a lost packet three times if a round trip takes half a second."""
_CONNECT_MS = 2000
"""Several such round trips. This hardly delays the next connection after a network failure, because TCP itself tries
again after a second."""
_BACKLOG = 4096
"""Connections that wait to be accepted. One more would lose its first packet, and a second."""
_RECONNECT_MS = 100
_RECONNECT_MAX_MS = 1000


CONTEXT_DESCRIPTORS: Final = 24
"""Descriptors that a context and its first sockets may need: without them libzmq aborts the process."""
SOCKET_DESCRIPTORS: Final = 4
"""The same for each further socket, with its connection."""
SOCKETS_LIMIT: Final = 65_535

_contexts: Final[dict[int, zmq.Context[zmq.Socket[bytes]]]] = {}
"""Process id -> context. A context does not survive a fork, and its copy in the child must not be collected there."""
_retired_contexts: Final[list[zmq.Context[zmq.Socket[bytes]]]] = []
"""Former contexts, not for new clients."""


def reset_context() -> None:
    """Give the next client of this process a new context. The threads and connections of a context stay in the network
    namespace in which it was made."""
    former = _contexts.pop(os.getpid(), None)
    if former is not None:
        _retired_contexts.append(former)


def process_context() -> zmq.Context[zmq.Socket[bytes]]:
    """The context that all clients of this process share, so that its threads exist once. It is never terminated: that
    would wait for each socket that was not closed.

    Raises zmq.ZMQError if the process has no descriptors left for it.
    """
    found = _contexts.get(os.getpid())
    if found is None:
        check_spare(CONTEXT_DESCRIPTORS)
        new: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        new.set(zmq.MAX_SOCKETS, SOCKETS_LIMIT)
        found = _contexts.setdefault(os.getpid(), new)
        if found is not new:
            new.term()  # another thread was faster
    return found


def node_router(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """The ROUTER of a node. Send with NOBLOCK: if the peer is gone or its queue is full, this raises zmq.ZMQError
    (EHOSTUNREACH, EAGAIN)."""
    return _router(context, NODE_FRAMES, NODE_LIMIT_BYTES)


def manager_router(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """The ROUTER of the manager."""
    return _router(context, MANAGER_FRAMES, MANAGER_LIMIT_BYTES)


def _router(context: zmq.Context[zmq.Socket[bytes]], frames: int, limit_bytes: int) -> zmq.Socket[bytes]:
    socket = _socket(context, zmq.ROUTER, sends=REPLY_QUEUE_FRAMES, takes=frames, limit_bytes=limit_bytes)
    socket.set(zmq.ROUTER_MANDATORY, 1)
    return socket


def dealer(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """A DEALER for exactly one peer (several would get messages in turn).

    Until it is connected a NOBLOCK send raises zmq.Again: nothing is kept for a later incarnation of the peer.
    """
    socket = _socket(context, zmq.DEALER, sends=4096, takes=1024)
    socket.set(zmq.IMMEDIATE, 1)
    return socket


def send_reply(router: zmq.Socket[bytes], route: bytes, frame: bytes) -> None:
    """Send a frame to one peer of a ROUTER, without waiting. Raises zmq.ZMQError if the peer is gone or its queue
    full."""
    send(router, route, _MORE_NOW)
    send(router, frame, NOW)


def publisher(context: zmq.Context[zmq.Socket[bytes]], kind: int = zmq.PUB) -> zmq.Socket[bytes]:
    """A PUB, or an XPUB. It never blocks; what a subscriber cannot take is dropped, so receivers need a way to notice a
    gap."""
    return _socket(context, kind, takes=SUBSCRIPTIONS, limit_bytes=SUBSCRIPTION_BYTES)


def subscriber(context: zmq.Context[zmq.Socket[bytes]], limit_bytes: int = MESSAGE_LIMIT_BYTES) -> zmq.Socket[bytes]:
    """A SUB that receives everything from the publishers that it is connected to."""
    socket = _socket(context, zmq.SUB, limit_bytes=limit_bytes)
    socket.set(zmq.SUBSCRIBE, b"")
    return socket


def bind(socket: zmq.Socket[bytes], endpoint: str, listen_fd: int | None = None) -> str:
    """Bind, and return the real endpoint (port 0 becomes the port chosen). Raises zmq.ZMQError.

    `listen_fd`: a socket that listens there already. It stays open, also when this one is closed.
    """
    host, port = split_endpoint(endpoint)
    if listen_fd is not None:
        socket.set(zmq.USE_FD, os.dup(listen_fd))
    if ":" in host:
        socket.set(zmq.IPV6, 1)
        socket.bind(f"tcp://[{host}]:{port or '*'}")
    else:
        socket.bind(f"tcp://{host}:{port or '*'}")
    return bytes(socket.get(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()


def explain_bind_error(endpoint: str, error: zmq.ZMQError) -> str:
    """Why `bind` failed, and what to do."""
    host, port = split_endpoint(endpoint)
    if error.errno == zmq.EADDRINUSE:
        return f"port {port} is taken: choose another one, or 0 for any that is free"
    if error.errno in (errno.ENODEV, zmq.EADDRNOTAVAIL):
        return f"{host} is no address of this machine: write one that is, or 0.0.0.0 for all ([::] with IPv6)"
    return os.strerror(error.errno or 0)


def connect(socket: zmq.Socket[bytes], endpoint: str, keys: CurveKeys | None = None) -> None:
    """Start to connect to a literal address; ZeroMQ keeps trying.

    Raises zmq.ZMQError for an invalid endpoint, and for a host name: ZeroMQ would look that up on the thread that
    serves all connections (see `zkv.runtime.transport.address_selection`).
    """
    try:
        host, port = split_endpoint(endpoint)
    except SettingError:
        raise zmq.ZMQError(errno.EINVAL) from None
    if not is_address(host):
        raise zmq.ZMQError(errno.EINVAL)
    if ":" in host:
        socket.set(zmq.IPV6, 1)
    if keys is not None:
        secure(socket, keys)
    socket.connect(join_endpoint(host, port))


def disconnect(socket: zmq.Socket[bytes], endpoint: str) -> None:
    """Undo `connect`. Raises zmq.ZMQError if the socket is not connecting there."""
    socket.disconnect(join_endpoint(*split_endpoint(endpoint)))


def secure(socket: zmq.Socket[bytes], keys: CurveKeys, domain: bytes = b"") -> None:
    """Encrypt the connections of the next `bind` or `connect`. A listener has a `domain`, for `zkv.runtime.transport.auth`: without
    one ZeroMQ would let in whoever knows its public key."""
    socket.set(zmq.MAXMSGSIZE, max(int(socket.get(zmq.MAXMSGSIZE)), HANDSHAKE_BYTES))
    socket.set(zmq.CURVE_PUBLICKEY, keys.own.public)
    socket.set(zmq.CURVE_SECRETKEY, keys.own.private)
    if keys.listener is not None:
        socket.set(zmq.CURVE_SERVERKEY, keys.listener)
    else:
        assert domain
        # libzmq 4.3.5 aborts the process if a peer that it has held up has sent a PING, and then breaks its connection.
        # So nobody is held up: `zkv.runtime.transport.connection_limits` ends those who are too far ahead.
        socket.set(zmq.RCVHWM, 0)
        socket.set(zmq.CURVE_SERVER, 1)
        socket.set(zmq.ZAP_DOMAIN, domain)
        socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)


def monitor(socket: zmq.Socket[bytes], events: int) -> zmq.Socket[bytes]:
    """A socket at which these events of another arrive."""
    address = f"inproc://events-{os.urandom(8).hex()}"
    watcher = _socket(socket.context, zmq.PAIR, takes=0)  # if it were full, ZeroMQ's thread would stand still
    socket.monitor(address, events)
    watcher.connect(address)
    return watcher


def unmonitor(socket: zmq.Socket[bytes], watcher: zmq.Socket[bytes]) -> None:
    """Close a `monitor`, in the order in which no event can wait for it."""
    socket.monitor(None, 0)
    watcher.close()


def event_of(watcher: zmq.Socket[bytes]) -> tuple[int, int]:
    """The next event at a `monitor`, and its value."""
    event: tuple[int, int] = struct.unpack("=HI", watcher.recv())
    watcher.recv()
    return event


def authenticator(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """The socket at which ZeroMQ asks whether a key is let in (ZAP, its RFC 27)."""
    socket = _socket(context, zmq.ROUTER)
    socket.bind("inproc://zeromq.zap.01")
    return socket


def _socket(
    context: zmq.Context[zmq.Socket[bytes]],
    kind: int,
    *,
    sends: int = 1000,
    takes: int = 1000,
    limit_bytes: int = MESSAGE_LIMIT_BYTES,
) -> zmq.Socket[bytes]:
    """`sends`, `takes`: most frames that wait for each connection, or from it. `limit_bytes`: the longest frame that is
    accepted. Raises zmq.ZMQError if the process has no descriptors left."""
    check_spare(SOCKET_DESCRIPTORS)
    socket: zmq.Socket[bytes] = context.socket(kind)
    socket.set(zmq.LINGER, 0)
    socket.set(zmq.BACKLOG, _BACKLOG)
    socket.set(zmq.SNDHWM, sends)
    socket.set(zmq.RCVHWM, takes)
    socket.set(zmq.MAXMSGSIZE, limit_bytes)
    socket.set(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
    socket.set(zmq.TCP_MAXRT, _TCP_MAXRT_MS)
    socket.set(zmq.TCP_KEEPALIVE, 1)
    socket.set(zmq.CONNECT_TIMEOUT, _CONNECT_MS)
    socket.set(zmq.RECONNECT_IVL, _RECONNECT_MS)
    socket.set(zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS)
    return socket
