"""Waits until a drain has ended, a node can be stopped, or a cluster has settled. Each generator polls the manager and
yields what it saw, so that the caller can show progress, and decides how long to go on. A poll that the manager misses
is repeated, because the work goes on while the manager is overloaded or restarts.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, ShardMap
from zkv.errors import Unavailable
from zkv.runtime.client.admin_link import AdminLink, AdminRefused, with_retries

POLL_S: Final = 0.1
"""Interval of polling."""
MAP_POLL_S: Final = 0.25
"""Interval of polling for the whole shard map."""


Processes = Callable[[], Iterable[Mapping[str, Any]]]
"""Returns the node processes that a launcher knows: `{"boot", "up", "heard"}` each. `heard`, where it is known: whether
the manager can hear it, so it is neither stopped nor cut off."""


def poll_until_settled(link: AdminLink, processes: Processes, *, healthy: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the cluster's status until the manager knows the state of all `processes`, and all shards are placed as
    well as possible; with `healthy` until it is healthy, too. The last status is the final one.

    Raises ManagerUnreachable if the manager stays silent (see `retried`).
    """
    while True:
        status = with_retries(link.status)
        yield status
        well = status["health"] == "healthy" or not healthy
        if well and _matches_processes(status, processes()) and _is_settled(link, status):
            return
        time.sleep(POLL_S)


def _matches_processes(status: Mapping[str, Any], processes: Iterable[Mapping[str, Any]]) -> bool:
    """Whether the manager takes those processes to be up that it can hear, and no others."""
    states = {node["boot"]: node["state"] for node in status["nodes"]}
    for one in processes:
        state, heard = states.get(one["boot"]), one.get("heard") if one["up"] else False
        if state is None if heard is None else (state == "up") is not heard:
            return False
    return True


def _is_settled(link: AdminLink, status: Mapping[str, Any]) -> bool:
    if status["health"] in ("forming", "healing") or status["moving"]["shards"] or status["draining"]:
        return False
    if status["inactive_shards"] > status["lost_shards"]:
        return False
    # Nothing moves between two steps of a move either. (Checked last: in a large cluster the plan takes a while.)
    try:
        return bool(status["lost_shards"] or with_retries(link.plan)["balanced"])
    except AdminRefused:
        # The status may be out of date: a manager that was paused, or has restarted, can have no plan for a moment.
        if with_retries(link.status)["health"] == status["health"]:
            raise
        return False


def poll_until_drained(link: AdminLink, name: str, boot: str | None = None) -> Iterator[int]:
    """Yield the number of copies that the draining node still holds, until it has left. `boot`: its boot id, which
    tells it from earlier and later processes with the same name.

    Raises Unavailable if it dies before it is empty, or its drain is cancelled; ManagerUnreachable if the manager stays
    silent (see `retried`).
    """
    left: int | None = None
    while True:
        nodes = with_retries(link.status)["nodes"]
        found = [one for one in nodes if one["name"] == name and boot in (None, one["boot"])]
        node = next((one for one in found if one["draining"]), None)
        if node is None:
            if found and found[0]["state"] == "up":
                raise Unavailable(f"{name} is not drained any more: its drain was taken back")
            # A drained node is removed before its process ends. One that is still listed has died as a member.
            if boot and found and found[0]["state"] == "dead" and left != 0:
                raise Unavailable(f"{name} died before it was empty: the others make new copies of what it held")
            return
        boot, left = node["boot"], node["primaries"] + node["backups"]
        yield left
        time.sleep(POLL_S)


def shards_needing(shard_map: ShardMap, name: str, settings: ClusterSettings) -> int:
    """Count the shards for which stopping the node `name` would be worse than the loss of one copy.

    Copies on draining nodes do not count, because those nodes may stop at the same moment.
    """
    up = [member for member in shard_map.members.values() if member.state == UP]
    own = {member.boot for member in up if member.name == name}
    staying = {member.boot for member in up if not member.draining} - own
    wanted = max(settings.min_in_sync, settings.replicas - 1)
    return sum(
        # With ack=primary, the primary may have acknowledged writes that no backup has yet.
        len(staying.intersection(shard.replicas)) < wanted or (settings.ack != "all" and shard.primary in own)
        for shard in shard_map.shards
        if not own.isdisjoint(shard.replicas)
    )


def poll_until_stoppable(link: AdminLink, name: str) -> Iterator[int]:
    """Begin to drain a node, and yield the number of shards that still need it until there are none.

    The drain begins before the first check. So of several nodes that stop at once, no two rely on each other's copies.

    Raises AdminRefused if the node cannot be drained, Unavailable if its drain cannot go on, and ManagerUnreachable.
    A silent manager is not waited for, because it may be stopping as well.
    """
    settings = link.settings()
    if not _is_draining(link.map(), name):
        link.drain(name)
    while needing := shards_needing(shard_map := link.map(), name, settings):
        if not _is_draining(shard_map, name):
            raise Unavailable(f"the drain of {name} was cancelled, and {needing} shards still need the node")
        staying = sum(member.state == UP and not member.draining for member in shard_map.members.values())
        if staying < settings.replicas:
            raise Unavailable(
                f"the drain of {name} cannot finish: {staying} nodes remain for {settings.replicas} copies"
            )
        yield needing
        time.sleep(MAP_POLL_S)


def _is_draining(shard_map: ShardMap, name: str) -> bool:
    return any(member.name == name and member.state == UP and member.draining for member in shard_map.members.values())
