"""Let the kernel close a connection whose peer has vanished without closing it, as after a power failure.

The peer's kernel answers the probes, so a process that is idle, busy or stopped keeps its connections.
"""

from __future__ import annotations

import socket
from typing import Final

IDLE_S: Final = 10
"""Silence after which the first probe is sent. The system's default is two hours."""
INTERVAL_S: Final = 5
PROBES: Final = 10
"""Unanswered probes that end a connection. With `TCP_MAXRT`, which ZeroMQ sockets have, Linux ends it after one."""
_OPTIONS: Final = {"TCP_KEEPIDLE": IDLE_S, "TCP_KEEPALIVE": IDLE_S, "TCP_KEEPINTVL": INTERVAL_S, "TCP_KEEPCNT": PROBES}
"""`TCP_KEEPALIVE` is the name of `TCP_KEEPIDLE` on macOS."""


def keep_alive(connection: socket.socket) -> None:
    """Turn on the probes for a connection, or for those that a listening socket will accept. Raises OSError.

    This sets no `TCP_USER_TIMEOUT`, which would also disconnect a running peer that reads its replies late.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _OPTIONS.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
