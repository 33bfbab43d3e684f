"""Choose the address on which a node listens, and the endpoint that it advertises to other processes.

Every process can reach the manager, so it can normally also reach the local address that this machine uses for the
route to the manager. That address is the default. A cluster on one machine thus stays on loopback, and a node on
another machine finds its address without configuration. `zkv.runtime.own_address` has the rule for a node on the
manager's machine.
"""

from __future__ import annotations

import logging
import time
from typing import Final, NamedTuple

from zkv.core.settings import WILDCARDS, NodeConfig, is_loopback, join_endpoint, managers_in, split_endpoint
from zkv.errors import SettingError
from zkv.runtime.clock import now_s
from zkv.runtime.own_address import first_route, is_own_loopback_name, own_address
from zkv.runtime.transport.addresses import is_local

logger = logging.getLogger("zkv.node")

NETWORK_S: Final = 30.0
"""How long a node waits for the network and for the manager's name to resolve. Both may still be starting up."""
RETRY_S: Final = 0.5


class NodeAddress(NamedTuple):
    """Where a node listens, and where other processes reach it."""

    bind: str
    """The endpoint to listen on."""
    host: str
    """The advertised host."""
    port: int
    """The advertised port, or 0 for the port that was bound."""

    def endpoint(self, bound: str) -> str:
        """Return the endpoint to advertise, given the endpoint that was bound."""
        return join_endpoint(self.host, self.port or split_endpoint(bound)[1])

    def is_direct(self, bound: str) -> bool:
        """Return whether peers connect directly to the bound port, without port forwarding."""
        host, port = split_endpoint(bound)
        listens = host == self.host or (host in WILDCARDS and is_local(self.host))
        return listens and self.port in (0, port)


def wait_for_address(config: NodeConfig) -> NodeAddress:
    """Return `choose_address(config)`, waiting up to `NETWORK_S` for the network. Raises SettingError."""
    deadline_s = now_s() + NETWORK_S
    waiting = False
    while True:
        try:
            return choose_address(config)
        except OSError as error:
            why = f"no route to {config.manager} ({error.strerror or error})"
            if now_s() >= deadline_s:
                text = f"{why}, so this node cannot determine its own address: use --bind tcp://ADDRESS:0"
                raise SettingError(text) from error
            if not waiting:
                logger.warning("%s: waiting for the network", why)
                waiting = True
            time.sleep(RETRY_S)


def choose_address(config: NodeConfig) -> NodeAddress:
    """Return the address of a node with these settings.

    Raises SettingError if other processes could not reach it, and OSError if the choice needs a route to the manager
    and there is none.
    """
    if config.advertise is not None:
        host, port = _split_reachable("advertise", config.advertise, config.manager)
        if config.bind is not None:
            return NodeAddress(config.bind, host, port)
        own = host if is_local(host) else _own_address(config)
        if config.secret and is_own_loopback_name(host):
            own = "::" if ":" in own else "0.0.0.0"  # local peers connect over loopback, and the others do not
        return NodeAddress(join_endpoint(own, port), host, port)
    if config.bind is None:
        own = _own_address(config)
        return NodeAddress(join_endpoint(own, 0), own, 0)
    host, _ = split_endpoint(config.bind)
    if host in WILDCARDS:
        own = _own_address(config, is_exposed=True, ipv6=host == "::")
        if ":" in own and host != "::":
            raise SettingError(
                f"bind address {config.bind} is IPv4 only, but this machine reaches the manager over IPv6: "
                f"use {join_endpoint('::', split_endpoint(config.bind)[1])}"
            )
        return NodeAddress(config.bind, own, 0)
    return NodeAddress(config.bind, _split_reachable("bind", config.bind, config.manager)[0], 0)


def _hosts_in(manager: str) -> list[str]:
    return [split_endpoint(endpoint)[0] for endpoint in managers_in(manager)]


def _own_address(config: NodeConfig, *, is_exposed: bool = False, ipv6: bool = True) -> str:
    hosts = _hosts_in(config.manager)
    may_leave_loopback = config.secret or config.insecure
    return own_address(first_route(hosts).own, hosts if may_leave_loopback else (), is_exposed=is_exposed, ipv6=ipv6)


def _split_reachable(name: str, endpoint: str, manager: str) -> tuple[str, int]:
    """Return the host and port of the setting `name`. Raises SettingError if other processes could not reach them."""
    host, port = split_endpoint(endpoint, name)
    if not is_loopback(endpoint):
        return host, port
    route = first_route(_hosts_in(manager))
    if not route.is_local:
        raise SettingError(
            f"{name} address {endpoint} is reachable only from this machine, but the manager is on another one: "
            f"omit it, or use {join_endpoint(route.own, port)}"
        )
    return host, port
