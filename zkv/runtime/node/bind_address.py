"""Chooses where a node listens, and the endpoint that it tells others, at which they can reach it.

All processes reach the manager. So they also reach this machine by the address that it uses towards the manager. A
cluster on one machine thus stays on its loopback addresses, and a node on another machine finds its address by itself.
"""

from __future__ import annotations

import ipaddress
import logging
import time
from contextlib import suppress
from typing import Final, NamedTuple

from zkv.core.settings import WILDCARDS, NodeConfig, is_loopback, join_endpoint, managers_in, split_endpoint
from zkv.errors import SettingError
from zkv.runtime.clock import now_s
from zkv.runtime.transport import resolver
from zkv.runtime.transport.addresses import Route, is_local, route_to

logger = logging.getLogger("zkv.node")

NETWORK_S: Final = 30.0
"""How long a node waits for a network, or until the manager's name can be looked up: both may be just starting."""
RETRY_S: Final = 0.5
LOOKUP_S: Final = 1.0
"""How long a slow lookup of one manager's name delays the use of the others."""
OUTSIDE: Final = "192.0.2.1"
"""An address that nobody has (RFC 5737): the route to it is the default route."""
OUTSIDE_IPV6: Final = "2001:db8::1"
"""The same for IPv6 (RFC 3849)."""


class NodeAddress(NamedTuple):
    """A node's endpoints."""

    bind: str
    """The endpoint to listen on."""
    host: str
    """The host to which others connect."""
    port: int
    """The port to which they connect; 0: the bound one."""

    def endpoint(self, bound: str) -> str:
        """The endpoint for others, once it listens on `bound`."""
        return join_endpoint(self.host, self.port or split_endpoint(bound)[1])

    def is_direct(self, bound: str) -> bool:
        """Whether others connect directly to the port that the node has bound, without a forwarder in between."""
        host, port = split_endpoint(bound)
        listens = host == self.host or (host in WILDCARDS and is_local(self.host))
        return listens and self.port in (0, port)


def wait_for_address(config: NodeConfig) -> NodeAddress:
    """`place_of(config)`; waits until there is a network. Raises SettingError."""
    deadline_s = now_s() + NETWORK_S
    waiting = False
    while True:
        try:
            return choose_address(config)
        except OSError as error:
            why = f"there is no way to {config.manager} ({error.strerror or error})"
            if now_s() >= deadline_s:
                text = (
                    f"{why}, so it is not known by which address others reach this node: write --bind tcp://ADDRESS:0"
                )
                raise SettingError(text) from error
            if not waiting:
                logger.warning("%s: waiting for it", why)
                waiting = True
            time.sleep(RETRY_S)


def choose_address(config: NodeConfig) -> NodeAddress:
    """Return the place of a node with these settings. Raises SettingError if others could not reach it, OSError if it
    depends on the route to the manager, and there is none."""
    if config.advertise is not None:
        host, port = _split_reachable("advertise", config.advertise, config.manager)
        if config.bind is not None:
            return NodeAddress(config.bind, host, port)
        own = host if is_local(host) else _route(config.manager).own
        return NodeAddress(join_endpoint(own, port), host, port)
    if config.bind is None:
        own = _route(config.manager).own
        return NodeAddress(join_endpoint(own, 0), own, 0)
    host, _ = split_endpoint(config.bind)
    if host in WILDCARDS:
        own = _external_address(_route(config.manager), ipv6=host == "::")
        if ":" in own and host != "::":
            raise SettingError(
                f"bind is {config.bind}, which listens on IPv4 only, and this machine reaches the manager by IPv6: "
                f"write {join_endpoint('::', split_endpoint(config.bind)[1])}"
            )
        return NodeAddress(config.bind, own, 0)
    return NodeAddress(config.bind, _split_reachable("bind", config.bind, config.manager)[0], 0)


def _route(manager: str) -> Route:
    hosts = [split_endpoint(endpoint)[0] for endpoint in managers_in(manager)]
    for host in hosts:
        resolver.refresh(host)
    for host in hosts[:-1]:
        with suppress(OSError):
            return route_to(host, LOOKUP_S)
    return route_to(hosts[-1], LOOKUP_S)


def _external_address(route: Route, *, ipv6: bool) -> str:
    """The address that others are told if a node listens on all: not a loopback one, if there is another. `ipv6`:
    whether the node listens on IPv6, too."""
    if ipaddress.ip_address(route.own).is_loopback:
        for outside in (OUTSIDE, OUTSIDE_IPV6) if ipv6 else (OUTSIDE,):
            with suppress(OSError):
                return route_to(outside).own
    return route.own


def _split_reachable(name: str, endpoint: str, manager: str) -> tuple[str, int]:
    """Host and port of the setting `name`, to which others connect. Raises SettingError if they could not."""
    host, port = split_endpoint(endpoint, name)
    if is_loopback(endpoint) and not (route := _route(manager)).is_local:
        raise SettingError(
            f"{name} is {endpoint}, which only this machine can reach, and the manager is on another one: "
            f"leave it out, or write {join_endpoint(route.own, port)}"
        )
    return host, port
