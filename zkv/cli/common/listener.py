"""Open the listening socket of `zkv web` or `zkv gateway`."""

from __future__ import annotations

import socket

from zkv.errors import SettingError
from zkv.runtime.transport.resolver import wait_for_addresses


def listen(host: str, port: int, flags: str) -> socket.socket:
    """Return a listening socket. Raises SettingError, with the advice to change `flags`."""
    try:
        address = wait_for_addresses(host, 30.0)[0] if host else ""
        return socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    except OSError as error:
        why = str(error.strerror).partition(" (while")[0]
        raise SettingError(f"cannot listen on {host}:{port} ({why}): choose another {flags}") from None
