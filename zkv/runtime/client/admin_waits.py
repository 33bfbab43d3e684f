"""Wait until a drain has finished, a node can be stopped, a cluster has settled, or a census is complete.

Each generator polls the manager and yields what it saw, so the caller can show progress and decide how long to wait. A
poll that gets no reply is retried, because the work continues while the manager is overloaded or restarting.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from zkv.core.manager.admin.health import health_apart_from_memory
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, ShardMap
from zkv.errors import Unavailable
from zkv.runtime.client.admin_link import AdminLink, AdminRefused, with_retries

POLL_S: Final = 0.1
"""Interval between status polls."""
MAP_POLL_S: Final = 0.25
"""Interval between polls that fetch the whole shard map."""
CENSUS_WAIT_MS: Final = 2000
"""If a node's next census begins later than this, its last one is shown."""
_ANY_AGE_MS: Final = 2**40


Processes = Callable[[], Iterable[Mapping[str, Any]]]
"""A function that returns `{"boot", "up", "heard"}` for each node process that a launcher knows. The optional `heard`
says whether the node can reach the manager, that is, whether it is neither paused nor partitioned.
"""


def poll_until_settled(link: AdminLink, processes: Processes, *, healthy: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the cluster's status until the cluster has settled. The last status yielded is the settled one.

    A cluster has settled when the manager knows the state of all `processes` and all shards are placed as well as
    possible. With `healthy`, it must also be healthy, but may be full. Raises ManagerUnreachable if the manager does
    not reply (see `with_retries`).
    """
    while True:
        status = with_retries(link.status)
        yield status
        well = health_apart_from_memory(status) == "healthy" or not healthy
        if well and has_settled(link, status, processes()):
            return
        time.sleep(POLL_S)


def _matches_processes(status: Mapping[str, Any], processes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether the manager lists exactly those processes as up that can reach it."""
    states = {node["boot"]: node["state"] for node in status["nodes"]}
    for process in processes:
        state = states.get(process["boot"])
        heard = process.get("heard") if process["up"] else False
        is_up = state == "up"
        if heard is None:
            # It is unknown whether the node is heard, so the manager need only list it, in any state.
            if state is None:
                return False
        elif is_up is not heard:
            return False
    return True


def has_settled(link: AdminLink, status: Mapping[str, Any], processes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a cluster with this `status` has settled, as `poll_until_settled` defines it."""
    if not _matches_processes(status, processes):
        return False
    if status["health"] in ("forming", "healing") or status["moving"]["shards"] or status["draining"]:
        return False
    if status["inactive_shards"] > status["lost_shards"]:
        return False
    # The status also shows no moves between two stages of a move, so check the placement itself. This check comes last
    # because it is slow in a large cluster.
    try:
        return bool(status["lost_shards"] or with_retries(link.plan)["balanced"])
    except AdminRefused:
        # The status may be stale: after a pause or a restart, the manager briefly cannot compute a placement.
        if with_retries(link.status)["health"] == status["health"]:
            raise
        return False


def check_rebalanced(settled: Mapping[str, Any], names: Iterable[str]) -> None:
    """Raise Unavailable if a cluster has settled without giving the new nodes `names` their share."""
    up = {node["name"] for node in settled["nodes"] if node["state"] == "up"}
    absent = [name for name in names if name not in up]
    if absent:
        raise Unavailable(f"no longer up: {', '.join(absent)}")
    if settled["lost_shards"]:
        raise Unavailable("some shards are lost, and cannot move")


def poll_until_drained(link: AdminLink, name: str, boot: str | None = None) -> Iterator[int]:
    """Yield the number of replicas that a draining node still holds, until it has left the cluster.

    `boot` is the node's boot id, which distinguishes it from earlier and later processes with the same name. Raises
    Unavailable if the node dies before it is empty or the drain is cancelled, and ManagerUnreachable if the manager
    does not reply (see `with_retries`).
    """
    left: int | None = None
    while True:
        nodes = with_retries(link.status)["nodes"]
        found = [node for node in nodes if node["name"] == name and boot in (None, node["boot"])]
        node = next((node for node in found if node["draining"]), None)
        if node is None:
            if found and found[0]["state"] == "up":
                raise Unavailable(f"the drain of {name} was cancelled")
            # A drained node is removed before its process exits. A dead node that is still listed died as a member.
            # It is not listed any more once a new process has taken its name.
            has_died = found[0]["state"] == "dead" if found else _has_successor(nodes, name)
            if boot and has_died and left != 0:
                raise Unavailable(f"{name} died before its drain finished: other nodes will replace its replicas")
            return
        boot = node["boot"]
        left = node["primaries"] + node["backups"]
        yield left
        time.sleep(POLL_S)


def poll_until_settings_apply(link: AdminLink) -> Iterator[list[dict[str, Any]]]:
    """Yield the status of the nodes that are up, until none of them reports other settings than the manager's.

    Raises ManagerUnreachable if the manager does not reply (see `with_retries`).
    """
    while True:
        nodes = [node for node in with_retries(link.status)["nodes"] if node["state"] == "up"]
        yield nodes
        if all(node["has_settings"] is not False for node in nodes):
            return
        time.sleep(POLL_S)


def _has_successor(nodes: Iterable[Mapping[str, Any]], name: str) -> bool:
    return any(node["name"] == name and node["state"] == "up" for node in nodes)


def shards_needing(shard_map: ShardMap, name: str, settings: ClusterSettings) -> int:
    """Count the shards for which stopping the node `name` would be worse than the loss of one replica.

    Replicas on draining nodes do not count, because those nodes may stop at the same moment.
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
    """Start draining a node, and yield the number of shards that still need it until there are none.

    The drain starts before the first check, so two nodes that stop at the same time never rely on each other's
    replicas.

    Raises AdminRefused if the node cannot be drained, Unavailable if the drain cannot continue, and ManagerUnreachable.
    Requests are not retried, because the manager may be stopping as well.
    """
    settings = link.settings()
    if not _is_draining(link.map(), name):
        link.drain(name)
    while True:
        shard_map = link.map()
        needing = shards_needing(shard_map, name, settings)
        if not needing:
            return
        if not _is_draining(shard_map, name):
            raise Unavailable(f"the drain of {name} was cancelled, and {needing} shards still need the node")
        staying = sum(member.state == UP and not member.draining for member in shard_map.members.values())
        if staying < settings.replicas:
            raise Unavailable(
                f"the drain of {name} cannot finish: {staying} nodes remain for {settings.replicas} replicas"
            )
        yield needing
        time.sleep(MAP_POLL_S)


def _is_draining(shard_map: ShardMap, name: str) -> bool:
    return any(member.name == name and member.state == UP and member.draining for member in shard_map.members.values())


def wait_for_census(link: AdminLink, status: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    """Ask the nodes for a new census, wait up to `timeout_s` for it, and return their replies by boot id."""
    replies = dict(link.timings(status, census_age_ms=0))
    deadline_s = time.monotonic() + timeout_s
    while (left_s := deadline_s - time.monotonic()) > 0:
        counting = [node for node in status["nodes"] if _is_counting(replies.get(node["boot"], {}).get("top"))]
        if not counting:
            break
        time.sleep(POLL_S)
        newer = link.timings({"nodes": counting}, min(left_s, 1.0), census_age_ms=_ANY_AGE_MS)
        replies |= {boot: reply for boot, reply in newer.items() if reply.get("top")}
    return replies


def _is_counting(report: Any) -> bool:
    return bool(report) and report["next_census_ms"] is not None and report["next_census_ms"] <= CENSUS_WAIT_MS
