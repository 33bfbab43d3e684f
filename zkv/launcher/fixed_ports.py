"""The ports that a user can fix for a firewall, besides the manager's main port and the gateway's."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count
from typing import Final

from zkv.core.settings import join_endpoint, split_endpoint
from zkv.errors import SettingError

STEP: Final = 2
"""The distance between the ports of two nodes on one host. A node's own two ports can thus be adjacent."""
PORTS: Final = {
    "heartbeat": "The managers' port for heartbeats.",
    "map": "The managers' port for shard maps.",
    "node": f"The port of the first node on each host. Each further node there adds {STEP}.",
    "direct": "Like --node-port, for direct connections.",
    "web": "The port of --web, instead of 8550.",
}
"""The keys of `ClusterSpec.ports`, each with the help of its option `--KEY-port`."""


def check_ports(ports: Mapping[str, int], manager_port: int) -> None:
    """Raise SettingError if the fixed ports conflict."""
    if "direct" in ports and "node" not in ports:
        raise SettingError("--direct-port needs --node-port: give both, or --direct-port 0")
    flags = {manager_port: "--port"}
    for name, port in ports.items():
        if port in flags:
            raise SettingError(f"{flags[port]} and --{name}-port are both {port}: choose different ones")
        flags[port] = f"--{name}-port"


class NodePorts:
    """Gives the nodes of each host different ports. A node keeps its ports when it is restarted."""

    def __init__(self, ports: Mapping[str, int]) -> None:
        self._first, self._first_direct = ports.get("node", 0), ports.get("direct", 0)
        self._places: dict[str, tuple[str, int]] = {}
        """Node -> its address and its main port."""

    def assign(self, name: str, address: str) -> list[str]:
        """Choose the ports of a node that is about to start, and return the flags with which it listens on them."""
        if not self._first:
            return ["--bind", join_endpoint(address, 0)]
        last_address, port = self._places.get(name, ("", 0))
        if last_address != address:
            taken = set(self._places.values())
            port = next(port for port in count(self._first, STEP) if (address, port) not in taken)
            self._places[name] = address, port
        direct = ["--direct-port", str(self._first_direct + port - self._first)] if self._first_direct else []
        return ["--bind", join_endpoint(address, port), *direct]

    def record(self, name: str, endpoint: str) -> None:
        """Record where a node listens. One that has outlived its launcher may hold the port assigned to another."""
        place = split_endpoint(endpoint)
        self._places = {other: held for other, held in self._places.items() if held != place} | {name: place}

    def release(self, name: str) -> None:
        """Free the ports of a node that has left."""
        self._places.pop(name, None)
