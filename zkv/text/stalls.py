"""Describe the stalls in a status, and what an operator can safely do about them (see `zkv.core.stalls`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from zkv.core import stalls
from zkv.core.manager.admin.health import stalls_in

LINES_SHOWN: Final = 10
STEPS_SHOWN: Final = 5
_CHECK_PEER: Final = "check the network between {node} and {peer}, and the logs of both"
_CHECK_MANAGER: Final = "check the network between {node} and the manager, and the logs of both"
_CHECK_DISK: Final = "check the disk of {node}; if it stays slow, move the data away with `zkv admin drain {node}`"
_STEPS: Final = {
    **dict.fromkeys((*stalls.REPLICATION_CAUSES, stalls.LOCKS), _CHECK_PEER),
    **dict.fromkeys((stalls.FENCED, stalls.EPOCHS, stalls.CLOCK, stalls.USERS), _CHECK_MANAGER),
    **dict.fromkeys((stalls.SYNC, stalls.READ), _CHECK_DISK),
    stalls.SILENT: "check the machine, the network and the log of {node}; the process may be paused",
}
_READ_LOG: Final = "read the log of {node}"


def stall_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each stall."""
    found = stalls_in(status)
    lines = [stall["text"] for stall in found[:LINES_SHOWN]]
    if len(found) > LINES_SHOWN:
        lines.append("further stalls are listed by `zkv status --json`")
    return lines


def stall_steps(status: Mapping[str, Any]) -> list[str]:
    """Return the next steps for the stalls. None of them can lose data.

    A stall that only follows from a restart needs no step of its own.
    """
    found = [stall for stall in stalls_in(status) if not _follows_from_restart(stall, status)]
    return list(dict.fromkeys(_step(stall, status) for stall in found))[:STEPS_SHOWN]


def _follows_from_restart(stall: Mapping[str, Any], status: Mapping[str, Any]) -> bool:
    if stall["cause"] in (stalls.SYNC, stalls.READ):
        return False
    return bool(status["recovery"]) or stall["node"] in status["reading"] or stall["peer"] in status["reading"]


def nodes_with_slow_syncs(status: Mapping[str, Any]) -> list[str]:
    """Return the nodes that acknowledge writes although their disks do not keep up with syncing them."""
    slow = {stall["node"] for stall in stalls_in(status) if stall["cause"] == stalls.SYNC}
    return sorted({node["name"] for node in status["nodes"] if node["durability"] == "process"} & slow)


def _step(stall: Mapping[str, Any], status: Mapping[str, Any]) -> str:
    cause = stall["cause"]
    node = stall["node"]
    peer = stall["peer"]
    may_be_drained = any((listed["name"], listed["state"]) == (node, "up") for listed in status["nodes"])
    if cause == stalls.SYNC and not may_be_drained:
        return f"check the disk of {node}; it continues by itself when the disk responds"
    step = _READ_LOG if cause == stalls.LOCKS and not peer else _STEPS.get(cause, _READ_LOG)
    if cause in stalls.REPLICATION_CAUSES and _has_spare_replicas(status):
        restart = "restart {peer}" if status.get("started_by_hand") else "run `zkv launch restart {peer}`"
        step += f"; if the stall persists, {restart}, whose shards all have other replicas"
    return step.format(node=node, peer=peer)


def _has_spare_replicas(status: Mapping[str, Any]) -> bool:
    """Return whether every shard has several replicas that are up. A placement file may give some shards only one."""
    return status["replicas"] > 1 and not status["short_shards"] and not status["layout"]
