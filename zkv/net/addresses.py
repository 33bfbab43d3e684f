"""Finds out which network stack this process uses, and by which address others reach it."""

from __future__ import annotations

import hashlib
import ipaddress
import socket
from contextlib import suppress
from typing import Final, NamedTuple

from zkv.net.system import network_id

_ANY_PORT: Final = 9
"""Connecting a datagram socket only chooses a route: no packet is sent to this port."""


def stack_id() -> int:
    """Return a number below 2**63 that identifies the network stack of this thread: a hash of the machine's last boot
    and the network namespace. 0: not known.

    Each container has its own stack, unless it uses its host's.
    """
    if not (name := network_id()):
        return 0
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest()) >> 1


class Route(NamedTuple):
    """The two addresses of a connection."""

    own: str
    """This machine's address. The other end reaches it there, unless addresses are translated on the way."""
    other: str

    @property
    def is_local(self) -> bool:
        """Whether both ends are on this machine."""
        return self.own == self.other or ipaddress.ip_address(self.other).is_loopback


def route_to(host: str) -> Route:
    """Return the route to `host`, an address or a name. Looking up a name may take a while. Raises OSError if there is
    no route, or no such name. A name's IPv4 address is preferred."""
    if ":" in host:
        return _route_in(socket.AF_INET6, host)
    try:
        return _route_in(socket.AF_INET, host)
    except OSError:
        if not host.replace(".", "").isdecimal():
            with suppress(OSError):
                return _route_in(socket.AF_INET6, host)
        raise


def _route_in(family: socket.AddressFamily, host: str) -> Route:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, _ANY_PORT))
        return Route(str(probe.getsockname()[0]), str(probe.getpeername()[0]))


def is_local(host: str) -> bool:
    """Whether `host` is an address of this machine now. False for names: looking them up would block."""
    try:
        # Binding the address would prove nothing: with net.ipv4.ip_nonlocal_bind any address can be bound.
        return ipaddress.ip_address(host).is_loopback or route_to(host).is_local
    except (OSError, ValueError):
        return False
