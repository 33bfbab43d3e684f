"""Identify the network stack of this process, and the address at which other processes reach it."""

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
    """Return a number below 2**63 that identifies the network stack of this thread, or 0 if it is unknown.

    The number is a hash of the machine's boot id and the network namespace. Each container has its own stack, unless it
    uses the host's network.
    """
    name = network_id()
    if not name:
        return 0
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest()) >> 1


class Route(NamedTuple):
    """The local and the remote address of a connection."""

    own: str
    """This machine's address. The other end can reach it there, unless there is NAT in between."""
    other: str

    @property
    def is_local(self) -> bool:
        """Whether both ends are on this machine."""
        return self.own == self.other or ipaddress.ip_address(self.other).is_loopback


def route_to(host: str, wait_s: float = 30.0) -> Route:
    """Return the route to `host`, which is an address or a name. A name's IPv4 address is preferred.

    Waits up to `wait_s` for the lookup. Raises OSError if there is no route or no such name.
    """
    errors = []
    for address in resolver.wait_for_addresses(host, wait_s):
        try:
            return _route_to_address(address)
        except OSError as error:
            errors.append(error)
    raise errors[0]


def _route_to_address(host: str) -> Route:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, _ANY_PORT))
        return Route(str(probe.getsockname()[0]), str(probe.getpeername()[0]))


def is_local(host: str) -> bool:
    """Return whether `host` is currently an address of this machine. A name gives False, because a lookup would
    block.
    """
    try:
        # Binding the address would prove nothing: with net.ipv4.ip_nonlocal_bind any address can be bound.
        return ipaddress.ip_address(host).is_loopback or route_to(host).is_local
    except (OSError, ValueError):
        return False
