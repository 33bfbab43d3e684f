"""Finds out which network stack this process uses, and by which address others reach it."""

from __future__ import annotations

import hashlib
import ipaddress
import socket
from typing import Final, NamedTuple

from zkv.runtime.system import network_id
from zkv.runtime.transport import resolver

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


def route_to(host: str, wait_s: float = 30.0) -> Route:
    """Return the route to `host`, an address or a name. Waits for at most `wait_s` for the lookup of a name. Raises
    OSError if there is no route, or no such name. A name's IPv4 address is preferred."""
    errors = []
    for address in resolver.wait_for_addresses(host, wait_s):
        try:
            return _route_to_address(address)
        except OSError as error:
            errors.append(error)
    raise errors[0]


def _route_to_address(host: str) -> Route:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, _ANY_PORT))
        return Route(str(probe.getsockname()[0]), str(probe.getpeername()[0]))


def is_local(host: str) -> bool:
    """Whether `host` is an address of this machine now. False for names: looking them up would block."""
    try:
        # Binding the address would prove nothing: with net.ipv4.ip_nonlocal_bind any address can be bound.
        return ipaddress.ip_address(host).is_loopback or route_to(host).is_local
    except (OSError, ValueError):
        return False
