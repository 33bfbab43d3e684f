"""Tell the operator what to do about a cluster that is not healthy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from zkv.core.disk_room import LEAVE_FREE, MIB
from zkv.core.manager.admin.health import shown_health, shown_nodes, stalls_in
from zkv.core.stalls import SYNC
from zkv.text.render import as_text, counted
from zkv.text.stale_copies import ADOPT_COMMAND, absent_disks
from zkv.text.stalls import stall_steps

_DISK_STEPS: Final = {
    "full": (
        "delete keys, or files other than zkv's data, until more than {free_mib} MiB are free on the disk of {names}, "
        "or add a node on another disk"
    ),
    "paused": "free disk space on {names}",
    "hung": "check the disk of {names}, or move the data away with `zkv admin drain NAME`",
    "failed": "repair the disk of {names} or free space on it, or move the data away with `zkv admin drain NAME`",
}
_IF_DISKS_ARE_LOST: Final = 'If those disks are lost, see "Lost shards" in docs/operating/troubleshooting.md'
_IF_MOVED: Final = '. If a directory was only moved, see "Moving a node\'s directory" in docs/operating/backup.md'
_REMEDIES_SHOWN: Final = 5
_WATCH: Final = "`zkv status --watch` shows the progress"


def next_steps(status: Mapping[str, Any]) -> list[str]:
    """Return at least one line of advice, or none if the cluster is healthy and no node or standby is missing."""
    if status["health"] == "healthy":
        steps = [*_missing_node_steps(status)]
    else:
        steps = [*stall_steps(status), *_disk_steps(status), *_shard_steps(status), *_memory_steps(status)]
        steps = steps or ["look for the cause in `zkv admin events`"]
    if status.get("missing_standbys"):
        steps.append(
            f"start the missing standby managers{_restart_hint(status)}; if you have retired them, list only the "
            "others in ZKV_MANAGER, under the addresses above"
        )
    return [f"what to do: {step}" for step in steps]


def _missing_node_steps(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield what to do about missing nodes whose replicas the other nodes have taken over."""
    from zkv.core.manager.event_log import join_names

    names = sorted({node["name"] for node in status["missing_nodes"]} - _returning(status))
    if names:
        yield (
            f"bring back {join_names(names)}{_restart_hint(status, _argument(names))}, {_add_node(status)}, "
            f"or run `zkv admin forget {_argument(names)}` to keep the cluster smaller"
        )


def _shard_steps(status: Mapping[str, Any]) -> Iterator[str]:
    health = status["health"]
    if status.get("has_outdated_nodes"):
        yield "upgrade the nodes whose release is too old, as `zkv admin events` describes"
    elif status["reading"]:
        yield f"wait until the nodes have replayed their WALs; {_WATCH}"
    elif status.get("diverged"):
        yield _diverged_step(status, status["diverged"])
    elif status["recovery"] and status.get("copied_nodes"):
        yield from _copied_node_steps(status, status["copied_nodes"])
    elif status.get("unheard"):
        yield _unheard_step(status)
    elif shown_health(status) == "starting":
        yield f"wait until the nodes have started; {_WATCH}"
    elif status["recovery"] and health == "forming":
        yield f"stop the nodes that belong to other clusters, and restart the manager{_restart_hint(status, 'manager')}"
    elif status["recovery"]:
        yield (
            f"start the cluster's nodes that are not running{_restart_hint(status)}, and wait for them to join. "
            "Restart a node that runs without its data on the right directory"
        )
    elif health == "forming":
        missing = status["expected_nodes"] - len(status["nodes"])
        start = f"start {counted(missing, 'more node')}" if missing > 0 else "start the nodes that have not joined"
        yield f"{start} (`zkv node --name NAME --data-dir DIR`); the log of a running node says why it has not joined"
    elif status["lost_shards"]:
        yield from _lost_shard_steps(status)
    if not status["recovery"]:  # until then, the manager neither knows the state of the nodes nor repairs anything
        yield from _repair_steps(status)


def _repair_steps(status: Mapping[str, Any]) -> Iterator[str]:
    health = status["health"]
    explained = {*status["reading"], *status["starting_nodes"], *(stall["node"] for stall in stalls_in(status))}
    explained.update(status.get("diverged", ()), status.get("copied_nodes", ()))
    awaited = sorted({node["name"] for node in status.get("stopped_nodes", ())} - explained)
    explained.update(awaited)
    explained.update(node["name"] for node in status["nodes"] if "absence" in node)
    silent = sorted({node["name"] for node in status["nodes"] if node["state"] not in ("up", "dead")} - explained)
    if silent:
        resume = f"run `zkv launch kill {' '.join(silent[:3])} --signal CONT`"
        resume = "send them SIGCONT" if status.get("started_by_hand") else resume
        yield f"check the machines and the network of the nodes that do not respond; if they are paused, {resume}"
    if health == "healing" and awaited:
        name = _argument(awaited)
        yield f"start {', '.join(awaited)}{_restart_hint(status, name)}, or end the wait with `zkv admin rebalance`"
    elif health == "healing" and status.get("is_adding_replicas"):
        yield f"wait while the new replicas are filled; {_WATCH}"
    elif health == "healing":
        yield f"wait while the cluster repairs itself; {_WATCH}"
    if status["withheld_shards"]:
        yield "assign a node that is up to every shard in the shard map file; `zkv admin map` shows the withheld shards"
    if health == "degraded" and status["short_shards"]:
        yield from _replacement_steps(status)
    up = sum(node["state"] == "up" for node in status["nodes"])
    if health == "degraded" and 0 < up < status.get("min_in_sync", 1):
        yield (
            f"writes are REFUSED until {status['min_in_sync']} nodes have each shard; to accept them with fewer "
            f"copies, run `zkv admin set --min-in-sync {up}`"
        )


def _copied_node_steps(status: Mapping[str, Any], names: list[str]) -> Iterator[str]:
    """Yield how to continue from copied directories while the manager waits for their originals."""
    from zkv.core.manager.event_log import join_names

    stopped = absent_disks(status)
    if stopped:
        yield f"start {join_names(stopped)}{_restart_hint(status, _argument(stopped))}, whose data may be newer"
    yield (
        f"if the original directories will never be used again, stop {join_names(names)}, run `zkv admin recover DIR` "
        "on each copy, and restart the nodes on the copies. Otherwise restart them on the originals"
    )


def _unheard_step(status: Mapping[str, Any]) -> str:
    """Return how to end the wait of a manager whose state was lost or restored."""
    from zkv.core.manager.event_log import join_names

    names = sorted({node["name"] for node in status["unheard"]})
    return (
        f"start {join_names(names)} with the data{_restart_hint(status, _argument(names))}, or give that data up with "
        f"`zkv admin declare-dead {join_names(names, ' ')}`"
    )


def _diverged_step(status: Mapping[str, Any], names: list[str]) -> str:
    """Return how to choose between the manager's map and that of nodes which keep other data.

    There may be nothing to choose once the stopped replicas of the lost shards are back.
    """
    from zkv.core.manager.event_log import join_names

    running = {node["name"] for node in status["nodes"] if node["state"] == "up"}.union(names)
    stopped = [name for name in _stopped_with_data(status) if name not in running]
    if stopped and status["lost_shards"]:
        return (
            f"restart {', '.join(stopped)}{_restart_hint(status, _argument(stopped))}, whose disks have data that "
            'may be newer. If those disks are lost, see "Diverged maps" in docs/operating/troubleshooting.md'
        )
    return (
        f"to continue with the data of {as_text(join_names(names))}, stop the manager and all other nodes, move their "
        "state and data directories aside, and start them again; to continue without that data, do so with those "
        'nodes instead. Keep what you move. To keep both sides, see "Diverged maps" in '
        "docs/operating/troubleshooting.md"
    )


def _stopped_with_data(status: Mapping[str, Any]) -> list[str]:
    """Return the names of the dead nodes that the map still lists as replicas, and that had a disk."""
    held = (node for node in status["nodes"] if node["state"] == "dead" and node["primaries"] + node["backups"])
    return sorted({node["name"] for node in held if node["disk"]})


def _returning(status: Mapping[str, Any]) -> set[str]:
    """Return the nodes that run and return by themselves: they replay their WAL, or wait for their disk."""
    return {*status["reading"], *(stall["node"] for stall in stalls_in(status) if stall["cause"] == SYNC)}


def _lost_shard_steps(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield how to get back shards that have no replica that is up."""
    from zkv.core.manager.shards.lost_shards import describe_awaited, describe_offers

    up = {node["name"] for node in status["nodes"] if node["state"] == "up"}
    with_data = _stopped_with_data(status)
    if status.get("stale_copies"):
        yield from _adoption_steps(status, absent_disks(status))
    elif status.get("offering"):
        yield describe_offers(status["offering"])
    elif status["awaited"]:
        awaited = {node["name"] for node in status["awaited"]} - _returning(status)
        if awaited:
            yield describe_awaited(awaited)
    elif stopped := [name for name in with_data if name not in up]:
        restart = f"restart {', '.join(stopped)}{_restart_hint(status, _argument(stopped))}"
        yield f"{restart}, whose disks have the data. {_IF_DISKS_ARE_LOST}"
    elif with_data:
        names = ", ".join(with_data)
        yield f"read the log of {names}, which restarted without the data of the lost shards. {_IF_DISKS_ARE_LOST}"
    else:
        reset = "`zkv admin reset-shards --all-lost` recreates the shards empty"
        yield f"all replicas of the lost shards are dead: {reset}, and `zkv admin load FILE` restores a dump"
    planned = status.get("reset_waits_for")
    if planned:
        yield (
            f"--on-loss reset spares the shards of nodes that were stopped with their disks: {', '.join(planned)}. If "
            "they will not return, `zkv admin reset-shards --all-lost` recreates the shards empty"
        )
    if status["replicas"] > 1 and "stale_copies" not in status and any(node["disk"] for node in status["nodes"]):
        named = up.union(with_data, (node["name"] for node in status["awaited"]))
        if len(named) < status["expected_nodes"] or not named.issuperset(absent_disks(status)):
            yield "also start the nodes that stopped earlier, because their disks may have older copies"


def _adoption_steps(status: Mapping[str, Any], stopped: list[str]) -> Iterator[str]:
    """Yield how to continue lost shards from stale copies, unless the `stopped` nodes have better ones."""
    from zkv.core.manager.event_log import join_names
    from zkv.core.manager.shards.lost_shards import describe_awaited

    awaited = {node["name"] for node in status["awaited"]}.difference(status.get("copied_nodes", ()))
    if awaited:
        yield describe_awaited(awaited)
    stopped = [name for name in stopped if name not in awaited]
    if stopped:
        yield f"restart {join_names(stopped)}{_restart_hint(status, _argument(stopped))}, whose data may be newer"
    yield (
        f"once every node that still has its data is running, {ADOPT_COMMAND} continues with the newest copies, and "
        f"gives up any later writes{_IF_MOVED if any(copy['restored'] for copy in status['stale_copies']) else ''}"
    )


def _replacement_steps(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield how to provide a node for replicas that no running node can take."""
    from zkv.core.manager.event_log import join_names

    up = {node["name"] for node in status["nodes"] if node["state"] == "up"}
    absent = {node["name"] for node in shown_nodes(status)} - up
    stopped = sorted(absent - _returning(status))
    if absent and not stopped:
        return
    if status["layout"]:
        yield f"start the nodes that the shard map file names{_restart_hint(status)}, or name others in the file"
        return
    steps = [_add_node(status)]
    if stopped:
        steps.insert(0, f"bring back {join_names(stopped)}{_restart_hint(status, _argument(stopped))}")
    if status["draining"]:
        steps.append(f"cancel the drain with `zkv admin join {_argument(status['draining'])}`")
    yield ", or ".join(steps)


def _restart_hint(status: Mapping[str, Any], name: str = "NAME") -> str:
    """Return the launcher's command for a restart, in parentheses, or nothing if the cluster has no launcher."""
    return "" if status.get("started_by_hand") else f" (`zkv launch restart {name}`)"


def _add_node(status: Mapping[str, Any]) -> str:
    command = "zkv node --name NAME --data-dir DIR" if status.get("started_by_hand") else "zkv launch add"
    return f"add a node with `{command}`"


def _argument(names: list[str]) -> str:
    """Return the argument of a command that takes one of these nodes at a time."""
    return names[0] if len(names) == 1 else "NAME"


def _memory_steps(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield the remedies for nodes that refuse writes. The replicas of one large key share a remedy."""
    from zkv.core.manager.admin.full_nodes import RAISE_LIMIT, describe_remedy
    from zkv.core.manager.event_log import join_names

    refusing = status["memory"]["refusing"]
    remedies = dict.fromkeys(describe_remedy(full) for full in refusing if full["cause"] != "data")
    yield from list(remedies)[:_REMEDIES_SHOWN]
    names = [full["name"] for full in refusing if full["cause"] == "data"]
    if names:
        moves = (
            f"give {join_names(names)} fewer shards in the shard map file"
            if status["layout"]
            else f"{_add_node(status)}; shards move off {join_names(names)} if other nodes have room"
        )
        yield f"delete keys, {RAISE_LIMIT}, or {moves}"


def _disk_steps(status: Mapping[str, Any]) -> Iterator[str]:
    from zkv.core.manager.event_log import join_names

    for trouble, step in _DISK_STEPS.items():
        names = [node["name"] for node in status["nodes"] if node["disk_trouble"] == trouble]
        if names:
            yield step.format(names=join_names(names), free_mib=LEAVE_FREE.writes_bytes // MIB)
