"""Create, bind and connect ZeroMQ sockets, with options that make failures visible quickly.

With the default options, a socket queues messages for a dead peer, blocks the exit of its process, takes ten seconds to
notice that the network drops all packets, and accepts messages of any size. No other module sets socket options.
Options must be set first, so one function creates a socket and another binds or connects it.

ZMTP heartbeats are not used. They abort the process when a connecting socket is full (libzmq issue 4767), and they only
prove that an I/O thread is running. zkv has its own leases and heartbeats.

A socket may be used by one thread at a time. High-water marks limit the messages per peer, but only as a safeguard: the
application's own queues bound the memory.
"""

from __future__ import annotations

import errno
import os
import struct
from typing import TYPE_CHECKING, Final

import zmq

from zkv.core.derived_timers import HANDSHAKE_MAX_MS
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
from zkv.runtime.transport import keepalive
from zkv.runtime.transport.resolver import is_address

if TYPE_CHECKING:
    from zkv.runtime.transport.secret import CurveKeys

MESSAGE_LIMIT_BYTES: Final = 4 * 1024 * 1024
"""Maximum frame size of a DEALER or SUB. A longer frame closes the connection. A map of 65,536 shards is 1.6 MiB."""
NODE_LIMIT_BYTES: Final = FAST_WHOLE_FRAGMENTS * FRAGMENT_BYTES + KIB
"""Maximum frame size of a node's ROUTER. Longer messages arrive in fragments."""
MANAGER_LIMIT_BYTES: Final = FRAGMENT_BYTES + KIB
"""Maximum frame size of the manager's ROUTER. Longer messages arrive with one fragment per frame."""

NOW: Final = int(zmq.NOBLOCK)
"""The flag for a non-blocking `send` or `recv`. It is a plain integer because each use of an enum takes
microseconds.
"""
_MORE_NOW = NOW | int(zmq.SNDMORE)
send: Final = zmq.backend.Socket.send
"""pyzmq's `Socket.send` without its Python wrapper, for speed. The arguments are a socket, a frame and flags."""
_TCP_MAXRT_MS = 3000
"""Long enough to send a lost packet three times when a round trip takes half a second."""
_CONNECT_MS = 2000
"""Long enough for several such round trips. This hardly delays reconnection after a network failure, because TCP itself
retransmits after a second.
"""
_BACKLOG = 4096
"""Length of the accept queue. A connection beyond it loses its first packet, which costs a second."""
_RECONNECT_MS = 100
_RECONNECT_MAX_MS = 1000


CONTEXT_DESCRIPTORS: Final = 24
"""Descriptors that a context and its first sockets may need. libzmq aborts the process if it cannot get them."""
SOCKET_DESCRIPTORS: Final = 4
"""Descriptors that each further socket may need, including its connection."""
SOCKETS_LIMIT: Final = 65_535

_contexts: Final[dict[int, zmq.Context[zmq.Socket[bytes]]]] = {}
"""The shared context by process id. A context does not survive a fork, and the child must not destroy its copy."""
_retired_contexts: Final[list[zmq.Context[zmq.Socket[bytes]]]] = []
"""Earlier contexts, which are kept alive but not given to new clients."""


def reset_context() -> None:
    """Give the next client of this process a new context.

    This is needed after a change of network namespace, because a context's threads and connections stay in the
    namespace in which it was created.
    """
    former = _contexts.pop(os.getpid(), None)
    if former is not None:
        _retired_contexts.append(former)


def process_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return the context that all clients of this process share, so that there is only one set of I/O threads.

    The context is never terminated, because that would block on every socket that is still open. Raises zmq.ZMQError if
    the process has too few descriptors left.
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
    """Create the ROUTER of a node.

    A NOBLOCK send raises zmq.ZMQError if the peer has disconnected (EHOSTUNREACH) or its queue is full (EAGAIN).
    """
    return _router(context, NODE_FRAMES, NODE_LIMIT_BYTES)


def manager_router(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """Create the ROUTER of the manager."""
    return _router(context, MANAGER_FRAMES, MANAGER_LIMIT_BYTES)


def _router(context: zmq.Context[zmq.Socket[bytes]], frames: int, limit_bytes: int) -> zmq.Socket[bytes]:
    socket = _socket(context, zmq.ROUTER, sends=REPLY_QUEUE_FRAMES, takes=frames, limit_bytes=limit_bytes)
    socket.set(zmq.ROUTER_MANDATORY, 1)
    return socket


def dealer(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """Create a DEALER for exactly one peer. With several, ZeroMQ would distribute the messages round-robin.

    Until it is connected, a NOBLOCK send raises zmq.Again, so nothing is queued for a later process at that endpoint.
    """
    socket = _socket(context, zmq.DEALER, sends=4096, takes=1024)
    socket.set(zmq.IMMEDIATE, 1)
    return socket


def send_reply(router: zmq.Socket[bytes], route: bytes, frame: bytes) -> None:
    """Send a frame to one peer of a ROUTER without blocking.

    Raises zmq.ZMQError if the peer has disconnected or its queue is full.
    """
    send(router, route, _MORE_NOW)
    send(router, frame, NOW)


def publisher(context: zmq.Context[zmq.Socket[bytes]], kind: int = zmq.PUB) -> zmq.Socket[bytes]:
    """Create a PUB or XPUB socket. It drops frames for a slow subscriber, so subscribers must be able to detect
    gaps.
    """
    return _socket(context, kind, takes=SUBSCRIPTIONS, limit_bytes=SUBSCRIPTION_BYTES)


def heartbeat_publisher(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """Create an XPUB for one peer. It receives a subscription for each connection, and a cancellation at its end."""
    socket = publisher(context, zmq.XPUB)
    socket.set(zmq.IMMEDIATE, 1)
    return socket


def subscriber(context: zmq.Context[zmq.Socket[bytes]], limit_bytes: int = MESSAGE_LIMIT_BYTES) -> zmq.Socket[bytes]:
    """Create a SUB socket that subscribes to everything."""
    socket = _socket(context, zmq.SUB, limit_bytes=limit_bytes)
    socket.set(zmq.SUBSCRIBE, b"")
    return socket


def bind(socket: zmq.Socket[bytes], endpoint: str, listen_fd: int | None = None) -> str:
    """Bind a socket and return the actual endpoint, with port 0 replaced by the chosen port. Raises zmq.ZMQError.

    `listen_fd` is a socket that already listens at `endpoint`. It stays open when the ZeroMQ socket is closed.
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
    """Return why `bind` failed and what the user can do."""
    host, port = split_endpoint(endpoint)
    if error.errno == zmq.EADDRINUSE:
        return f"port {port} is in use: choose another one, or 0 for any free port"
    if error.errno in (errno.ENODEV, zmq.EADDRNOTAVAIL):
        return f"{host} is not an address of this machine: use a local address, or 0.0.0.0 for all ([::] with IPv6)"
    return os.strerror(error.errno or 0)


def connect(socket: zmq.Socket[bytes], endpoint: str, keys: CurveKeys | None = None) -> None:
    """Start connecting to an IP address. ZeroMQ retries in the background.

    Raises zmq.ZMQError for an invalid endpoint and for a host name, which ZeroMQ would resolve on the thread that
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
    """Enable CURVE for the next `bind` or `connect`.

    A listener needs a ZAP `domain` (see `zkv.runtime.transport.auth`). Without one, ZeroMQ would accept any peer that
    knows the listener's public key.
    """
    socket.set(zmq.MAXMSGSIZE, max(int(socket.get(zmq.MAXMSGSIZE)), HANDSHAKE_BYTES))
    socket.set(zmq.CURVE_PUBLICKEY, keys.own.public)
    socket.set(zmq.CURVE_SECRETKEY, keys.own.private)
    if keys.listener is not None:
        socket.set(zmq.CURVE_SERVERKEY, keys.listener)
    else:
        assert domain
        # libzmq 4.3.5 aborts the process if a peer under backpressure sends a PING and then disconnects. So the receive
        # queue is unbounded, and `connection_limits` disconnects peers that are too far ahead.
        socket.set(zmq.RCVHWM, 0)
        socket.set(zmq.CURVE_SERVER, 1)
        socket.set(zmq.ZAP_DOMAIN, domain)
        socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)


def monitor(socket: zmq.Socket[bytes], events: int) -> zmq.Socket[bytes]:
    """Return a new socket that receives the given monitor events of `socket`."""
    address = f"inproc://events-{os.urandom(8).hex()}"
    watcher = _socket(socket.context, zmq.PAIR, takes=0)  # unbounded: a full queue would block ZeroMQ's I/O thread
    socket.monitor(address, events)
    watcher.connect(address)
    return watcher


def unmonitor(socket: zmq.Socket[bytes], watcher: zmq.Socket[bytes]) -> None:
    """Stop monitoring and then close the watcher. In the reverse order, an event could block the I/O thread."""
    socket.monitor(None, 0)
    watcher.close()


def event_of(watcher: zmq.Socket[bytes]) -> tuple[int, int]:
    """Receive the next event from a `monitor` socket, and return it with its value."""
    event: tuple[int, int] = struct.unpack("=HI", watcher.recv())
    watcher.recv()
    return event


def authenticator(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    """Create the socket on which ZeroMQ sends authentication requests (ZAP, ZeroMQ RFC 27)."""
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
    """Create a socket with zkv's common options. Raises zmq.ZMQError if the process has no descriptors left.

    `sends` and `takes` are the high-water marks for outgoing and incoming frames per connection. `limit_bytes` is the
    maximum size of an incoming frame.
    """
    check_spare(SOCKET_DESCRIPTORS)
    socket: zmq.Socket[bytes] = context.socket(kind)
    socket.set(zmq.LINGER, 0)
    socket.set(zmq.BACKLOG, _BACKLOG)
    socket.set(zmq.SNDHWM, sends)
    socket.set(zmq.RCVHWM, takes)
    socket.set(zmq.MAXMSGSIZE, limit_bytes)
    socket.set(zmq.HANDSHAKE_IVL, HANDSHAKE_MAX_MS)  # a listener gives up earlier: see `handshake_deadlines`
    socket.set(zmq.TCP_MAXRT, _TCP_MAXRT_MS)
    socket.set(zmq.TCP_KEEPALIVE, 1)
    socket.set(zmq.TCP_KEEPALIVE_IDLE, keepalive.IDLE_S)
    socket.set(zmq.TCP_KEEPALIVE_INTVL, keepalive.INTERVAL_S)
    socket.set(zmq.TCP_KEEPALIVE_CNT, keepalive.PROBES)
    socket.set(zmq.CONNECT_TIMEOUT, _CONNECT_MS)
    socket.set(zmq.RECONNECT_IVL, _RECONNECT_MS)
    socket.set(zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS)
    return socket
