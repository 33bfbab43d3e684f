"""Finds a node's host and zone where nobody has said them, so that copies are kept apart without being asked for."""

from __future__ import annotations

import socket
from collections.abc import Mapping


def host_of(environment: Mapping[str, str]) -> str:
    """The name of this machine, as one word. Slurm's comes first: operators know the machine by it."""
    return "-".join((environment.get("SLURMD_NODENAME") or socket.gethostname()).split())


def zone_of(environment: Mapping[str, str]) -> str:
    """The leaf switch in Slurm's address of this machine, `top.leaf.machine`; "" if there is none."""
    # The machine's name may have dots of its own.
    address = environment.get("SLURM_TOPOLOGY_ADDR", "").removesuffix(environment.get("SLURMD_NODENAME", ""))
    switches = address.split(".")[:-1]
    return switches[-1] if switches else ""
