"""Reserves the ports of the manager and the services: the launcher listens on them, so they stay open in a restart."""

from __future__ import annotations

import errno
import ipaddress
import socket
from contextlib import suppress

from zkv.core.settings import WILDCARDS
from zkv.errors import LaunchError, SettingError

__all__ = ["HOST", "local_host", "parse_bind", "reserve"]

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


def parse_bind(text: str) -> str:
    """Return the IP address in the value of --bind, or "" for the default. Raises SettingError."""
    if text in ("", "localhost"):
        return ""
    try:
        return str(ipaddress.ip_address(text.removeprefix("[").removesuffix("]")))
    except ValueError:
        raise SettingError(
            f"invalid --bind {text!r}: give an IP address of this machine, or 0.0.0.0 for all of them (:: with IPv6). "
            "The manager's port is set with --port"
        ) from None


def local_host(bound: str) -> str:
    """Return the address at which this machine reaches a socket that listens on the address `bound`."""
    return _loopback() if bound in WILDCARDS else bound


def reserve(
    port: int, advice: str = "choose another with --port, or --port 0 for any free one", *, bind: str = ""
) -> socket.socket:
    """Return a socket that listens on `port`, or on any free port for 0. Raises LaunchError with `advice`.

    `bind` is an IP address; the default is loopback.

    Each manager process inherits the socket. So during a manager restart, connections wait instead of being refused,
    and no other program can take the port.
    """
    host = bind or _loopback()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        reserved = socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=host == "::")
    except ValueError:
        raise LaunchError("--bind :: cannot be used, because there is no IPv6: use 0.0.0.0", exit_status=2) from None
    except OSError as error:
        why = (error.strerror or str(error)).partition(" (while")[0].lower()
        if bind and error.errno not in (errno.EADDRINUSE, errno.EACCES):
            text = f"--bind {bind} cannot be used ({why}): give an address of this machine, or 0.0.0.0 for all of them"
        else:
            text = f"port {port} cannot be used ({why}): {advice}"
        raise LaunchError(text, exit_status=2) from None
    reserved.setblocking(False)
    return reserved
