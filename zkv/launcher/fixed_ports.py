"""The ports that a user can fix for a firewall, besides the manager's main port and the gateway's."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zkv.core.settings import ports_in
from zkv.errors import SettingError

FixedPorts = Mapping[str, int | str]
"""The name of an option -> a port, or a range such as "5560-5579"."""
OF_MANAGERS: Final = ("heartbeat_port", "map_port")
OF_NODES: Final = ("port_range",)
PORT_OPTIONS: Final = (*OF_MANAGERS, *OF_NODES, "web_port")


def port_flags(ports: FixedPorts, *names: str) -> list[str]:
    """Return the flags for those of the named options that are set. The servers have the same flags as `zkv start`."""
    return [word for name in names if name in ports for word in (_flag(name), str(ports[name]))]


def check_ports(ports: FixedPorts) -> None:
    """Raise SettingError if a range is invalid, or if two options name the same port."""
    owners: dict[int, str] = {}
    for name, given in ports.items():
        numbers = ports_in(given) if isinstance(given, str) else (given,)
        for port in numbers:
            if owners.setdefault(port, name) != name:
                raise SettingError(f"{_flag(owners[port])} and {_flag(name)} both use port {port}: change one of them")


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
