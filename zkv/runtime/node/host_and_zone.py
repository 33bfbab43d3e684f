"""Detect a node's host and zone when they are not configured, so that replicas are spread across them by default."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from zkv.runtime import system


def host_of(environment: Mapping[str, str]) -> str:
    """Return this machine's name without white space. Slurm's name is preferred, because operators know that one."""
    return "-".join((environment.get("SLURMD_NODENAME") or socket.gethostname()).split())


def machine_of(environment: Mapping[str, str]) -> str:
    """Return an id that all containers of this machine share, or "" if it is unknown or Slurm names the machine."""
    return "" if environment.get("SLURMD_NODENAME") else system.boot_id()


def zone_of(environment: Mapping[str, str]) -> str:
    """Return the leaf switch in this machine's Slurm topology address, `top.leaf.machine`, or "" if there is none."""
    # Remove the machine's name first, because it may contain dots.
    address = environment.get("SLURM_TOPOLOGY_ADDR", "").removesuffix(environment.get("SLURMD_NODENAME", ""))
    switches = address.split(".")[:-1]
    return switches[-1] if switches else ""
