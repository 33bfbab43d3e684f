"""Tell the operator what to do about a cluster that is not healthy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from zkv.core.manager.admin.health import shown_health, stalls_in
from zkv.text.render import as_text, counted
from zkv.text.stalls import stall_steps

_DISK_STEPS: Final = {
    "full": "free disk space on {names}, or add a node with `zkv launch add`",
    "failed": "repair the disk of {names}, or move the data away with `zkv admin drain NAME`",
    "rewriting": "wait until the WAL of {names} has been rewritten",
}
_REMEDIES_SHOWN: Final = 5
_WATCH: Final = "`zkv status --watch` shows the progress"


def next_steps(status: Mapping[str, Any]) -> list[str]:
    """Return at least one line of advice, or none if the cluster is healthy."""
    if status["health"] == "healthy":
        return []
    steps = [*stall_steps(status), *_shard_steps(status), *_disk_steps(status), *_memory_steps(status)] or [
        "look for the cause in `zkv admin events`"
    ]
    return [f"what to do: {step}" for step in steps]


def _shard_steps(status: Mapping[str, Any]) -> Iterator[str]:
    health = status["health"]
    if status["reading"]:
        yield f"wait until the nodes have replayed their WALs; {_WATCH}"
    elif diverged := status.get("diverged"):
        yield _diverged_step(status, diverged)
    elif shown_health(status) == "starting":
        yield f"wait until the nodes have started; {_WATCH}"
    elif status["recovery"] and health == "forming":
        yield "stop the nodes that belong to other clusters, and restart the manager (`zkv launch restart manager`)"
    elif status["recovery"]:
        yield "start the cluster's nodes that are not running (`zkv launch restart NAME`), and wait for them to join"
    elif health == "forming":
        missing = status["expected_nodes"] - len(status["nodes"])
        start = f"start {counted(missing, 'more node')}" if missing > 0 else "start the nodes that have not joined"
        yield f"{start} (`zkv-node --name NAME`); the log of a running node says why it has not joined"
    elif status["lost_shards"]:
        yield _lost_shard_step(status)
    explained = {*status["reading"], *status.get("starting_nodes", ()), *(stall["node"] for stall in stalls_in(status))}
    explained.update(status.get("diverged", ()))
    if silent := sorted({node["name"] for node in status["nodes"] if node["state"] not in ("up", "dead")} - explained):
        resume = f"zkv launch kill {' '.join(silent[:3])} --signal CONT"
        yield f"check the machines and the network of the nodes that do not respond; if they are paused, run `{resume}`"
    if health == "healing":
        yield f"wait while the cluster repairs itself; {_WATCH}"
    if status["withheld_shards"]:
        yield "assign a node that is up to every shard in the shard map file; `zkv admin map` shows the withheld shards"
    if health == "degraded" and status["short_shards"]:
        yield _replacement_step(status)


def _diverged_step(status: Mapping[str, Any], names: list[str]) -> str:
    """Return how to choose between the manager's map and that of nodes which keep other data.

    There may be nothing to choose once the stopped replicas of the lost shards are back.
    """
    from zkv.core.manager.event_log import join_names

    running = {node["name"] for node in status["nodes"] if node["state"] == "up"}.union(names)
    stopped = [name for name in _stopped_with_data(status) if name not in running]
    if stopped and status["lost_shards"]:
        return (
            f"restart {', '.join(stopped)} (`zkv launch restart {_argument(stopped)}`), whose disks have data that "
            'may be newer. If those disks are lost, see "Diverged maps" in docs/operating/troubleshooting.md'
        )
    return (
        f"to continue with the data of {as_text(join_names(names))}, stop the manager and all other nodes, move their "
        "state and data directories aside, and start them again; to continue without that data, do so with those "
        "nodes instead. Keep what you move"
    )


def _stopped_with_data(status: Mapping[str, Any]) -> list[str]:
    """Return the names of the dead nodes that the map still lists as replicas, and that had a disk."""
    held = (node for node in status["nodes"] if node["state"] == "dead" and node["primaries"] + node["backups"])
    return sorted({node["name"] for node in held if node["disk"]})


def _lost_shard_step(status: Mapping[str, Any]) -> str:
    """Return how to get back shards that have no replica that is up."""
    from zkv.core.manager.shards.lost_shards import describe_awaited, describe_offers

    if offering := status.get("offering"):
        return describe_offers(offering)
    if status["awaited"]:
        return describe_awaited(node["name"] for node in status["awaited"])
    if names := _stopped_with_data(status):
        return (
            f"restart {', '.join(names)} (`zkv launch restart {_argument(names)}`), whose disks have the data; if one "
            f"is already running, its log says why it did not use its data. If those disks are lost, see "
            '"Lost shards" in docs/operating/troubleshooting.md'
        )
    reset = "`zkv admin reset-shards --all-lost` recreates the shards empty"
    return f"all replicas of the lost shards are dead: {reset}, and `zkv admin load FILE` restores a dump"


def _replacement_step(status: Mapping[str, Any]) -> str:
    """Return how to provide a node for replicas that no running node can take."""
    from zkv.core.manager.event_log import join_names

    if status["layout"]:
        return "start the nodes that the shard map file names (`zkv launch restart NAME`), or name others in the file"
    up = {node["name"] for node in status["nodes"] if node["state"] == "up"}
    steps = ["add a node with `zkv launch add`"]
    if absent := sorted({node["name"] for node in status["nodes"]} - up):
        steps.insert(0, f"bring back {join_names(absent)} (`zkv launch restart {_argument(absent)}`)")
    if status["draining"]:
        steps.append(f"cancel the drain with `zkv admin join {_argument(status['draining'])}`")
    return ", or ".join(steps)


def _argument(names: list[str]) -> str:
    """Return the argument of a command that takes one of these nodes at a time."""
    return names[0] if len(names) == 1 else "NAME"


def _memory_steps(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield the remedies for nodes that refuse writes. The replicas of one large key share a remedy."""
    from zkv.core.manager.admin.full_nodes import RAISE_LIMIT, describe_remedy
    from zkv.core.manager.event_log import join_names

    refusing = status["memory"].get("refusing", ())
    remedies = dict.fromkeys(describe_remedy(full) for full in refusing if full["cause"] != "data")
    yield from list(remedies)[:_REMEDIES_SHOWN]
    if names := [full["name"] for full in refusing if full["cause"] == "data"]:
        moves = (
            f"give {join_names(names)} fewer shards in the shard map file"
            if status["layout"]
            else f"add a node with `zkv launch add`; shards move off {join_names(names)} if other nodes have room"
        )
        yield f"delete keys, {RAISE_LIMIT}, or {moves}"


def _disk_steps(status: Mapping[str, Any]) -> Iterator[str]:
    from zkv.core.manager.event_log import join_names

    for trouble, step in _DISK_STEPS.items():
        if names := [node["name"] for node in status["nodes"] if node.get("disk_trouble") == trouble]:
            yield step.format(names=join_names(names))
