"""Give all nodes of one machine the same host, although each container has a hostname of its own.

A node that has only its hostname to go by also reports the id of its kernel's boot, which containers share. The first
host that the manager hears with such an id is given to all later nodes with that id. A machine without containers
therefore keeps its name, and a container that is created again takes the host of its neighbours.

The ids are not stored, because members repeat their JOIN as soon as they hear a new manager.
"""

from __future__ import annotations

from typing import Final

MACHINES_KEPT: Final = 16_384
"""Number of ids that are remembered. Each reboot of a machine adds one."""


class Machines:
    """The host of each machine that a node has reported."""

    def __init__(self) -> None:
        self._hosts: dict[str, str] = {}
        """By the id of a kernel's boot. The one that was reported last is at the end."""

    def host_of(self, machine: str, proposed: str) -> str:
        """Return the host of the nodes on `machine`. It is `proposed` if no node has reported that machine before."""
        host = self._hosts.pop(machine, proposed)
        self._hosts[machine] = host
        if len(self._hosts) > MACHINES_KEPT:
            del self._hosts[next(iter(self._hosts))]
        return host
