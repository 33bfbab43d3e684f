"""Reserves the manager's port: the launcher listens on it, so it stays open while the manager is restarted."""

from __future__ import annotations

import socket
from contextlib import suppress

from zkv.errors import LaunchError

__all__ = ["HOST", "reserve"]

HOST = "127.0.0.1"
BACKLOG = 1024
"""Connections that may wait for the manager."""


def _loopback() -> str:
    """Return the address at which a local cluster listens: 127.0.0.1, or ::1 on a machine that has only that."""
    for family, address in ((socket.AF_INET, HOST), (socket.AF_INET6, "::1")):
        with suppress(OSError), socket.socket(family) as probe:
            probe.bind((address, 0))
            return address
    return HOST  # `reserve` reports why it cannot be used


def reserve(port: int, advice: str = "name another with --port, or --port 0 for any free one") -> socket.socket:
    """Return a socket that listens at `port` (0: any free one); each manager of the cluster inherits it. Raises
    LaunchError, with `advice`.

    So connections that are made while the manager is restarted wait instead of being refused, and no other program can
    take the port meanwhile.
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
