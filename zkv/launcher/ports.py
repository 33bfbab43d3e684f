"""Reserves the manager's port: the launcher listens on it, so it stays open while the manager is restarted."""

from __future__ import annotations

import socket
from contextlib import suppress

from zkv.errors import LaunchError

__all__ = ["HOST", "reserve"]

HOST = "127.0.0.1"
BACKLOG = 1024
"""Maximum number of connections that wait for the manager to accept them."""


def _loopback() -> str:
    """Return the address on which a local cluster listens: 127.0.0.1, or ::1 on a machine that has only that."""
    for family, address in ((socket.AF_INET, HOST), (socket.AF_INET6, "::1")):
        with suppress(OSError), socket.socket(family) as probe:
            probe.bind((address, 0))
            return address
    return HOST  # `reserve` reports why it cannot be used


def reserve(port: int, advice: str = "choose another with --port, or --port 0 for any free one") -> socket.socket:
    """Return a socket that listens on `port`, or on any free port for 0. Raises LaunchError with `advice`.

    Each manager process inherits the socket. So during a manager restart, connections wait instead of being refused,
    and no other program can take the port.
    """
    host = _loopback()
    reserved = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, port))
        reserved.listen(BACKLOG)
        reserved.setblocking(False)
    except OSError as error:
        reserved.close()
        raise LaunchError(
            f"port {port} cannot be used ({(error.strerror or str(error)).lower()}): {advice}", exit_status=2
        ) from None
    return reserved
