"""Determine the health of the cluster from the state of its shards, and from its stalls (`zkv.core.stalls`).

- *unavailable*: a shard has no replica that is up, or the placement file assigns it to no node. If all such
  shards are starting, people are shown *starting* instead (`shown_health`). STATUS also reports this state while a
  stall blocks a shard, unless the cluster is healing.
- *healing*: a shard's primary does not serve it yet, or a shard has too few copies and can get more.
- *degraded*: a shard has too few copies and no node could take another. STATUS also reports this state while a node has
  a disk problem or refuses writes for lack of memory, and during any other stall.
- *healthy*: none of the above. Shards may still be moving for balance, which interrupts each briefly but does not
  reduce its number of copies.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final, NamedTuple

from zkv.core.placement.layout import Layout
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, ShardMap
from zkv.core.stalls import SYNC, limit_ms

RepairCheck = Callable[[int, frozenset[int]], bool]
"""Given a shard and its replicas that are up, return whether some node could take another copy."""

_EMPTY_NODE: Final = {**dict.fromkeys(Load._fields, 0), "primaries": 0, "backups": 0, "draining": False}


class HealthReport(NamedTuple):
    """The cluster's health, with counts of shards."""

    health: str
    inactive: int = 0
    """Shards whose primary has not reported that it serves them."""
    lost: int = 0
    """Shards that should have replicas but have none that is up, and are not starting."""
    withheld: int = 0
    """Shards that the placement file assigns to no node."""
    short: int = 0
    """Shards with too few in-sync replicas that are up."""
    moving: int = 0
    """Shards with learners."""
    starting: int = 0
    """Shards that have no replica that is up, but whose data is on its way back."""


def assess_health(
    map: ShardMap,
    members: Collection[Member],
    active: Sequence[int],
    graceful: AbstractSet[int],
    starting: AbstractSet[int],
    wanted: Callable[[int], int],
    can_repair: RepairCheck,
) -> HealthReport:
    """Return the health of the cluster.

    `active` gives, by shard, the newest epoch that its primary has reported as active.

    `graceful` holds the shards that have just moved for balance with all their copies, and may therefore be inactive
    briefly. `starting` holds the shards whose data is on its way back. `wanted(shard)` is the number of copies that a
    shard should have.
    """
    if not map.version:
        return HealthReport("forming")
    up = {member.boot for member in members if member.state == UP}
    living: dict[tuple[int, ...], frozenset[int]] = {}
    unserved = inactive = lost = returning = withheld = short = moving = 0
    repairing = False
    for number, shard in enumerate(map.shards):
        alive = living.get(shard.replicas)
        if alive is None:
            alive = living[shard.replicas] = frozenset(up.intersection(shard.replicas))
        if shard.learners:
            moving += 1
        if shard.withheld:
            withheld += 1
            continue
        if active[number] != shard.epoch or shard.replicas[0] not in up:
            inactive += 1
            if number not in graceful:
                unserved += 1
        if len(alive) < wanted(number):
            short += 1
            if not alive and number in starting:
                returning += 1
            elif not alive:
                lost += 1
            elif not repairing:
                repairing = bool(shard.learners) or can_repair(number, alive)
    health = "healthy"
    if lost or returning or withheld:
        health = "unavailable"
    elif unserved:
        health = "healing"
    elif short:
        health = "healing" if repairing else "degraded"
    return HealthReport(health, inactive, lost, withheld, short, moving, returning)


def reported_health(health: str, stalls: Sequence[Mapping[str, Any]], *, has_troubled_nodes: bool) -> str:
    """Return the health in a STATUS, given that of the shard map and what the nodes have reported."""
    if health in ("healthy", "degraded") and any(stall["shards"] for stall in stalls):
        return "unavailable"
    if health == "healthy" and (stalls or has_troubled_nodes):
        return "degraded"
    return health


def stalls_in(status: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the stalls in a STATUS."""
    stalls: Sequence[Mapping[str, Any]] = status["stalls"]
    return stalls


def shown_nodes(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the nodes in a STATUS that concern people: those that are up, hold replicas or are missing."""
    nodes = [node for node in status["nodes"] if node["state"] == "up" or node["primaries"] + node["backups"]]
    names = {node["name"] for node in nodes}
    nodes += [_EMPTY_NODE | node for node in status["missing_nodes"] if node["name"] not in names]
    nodes.sort(key=lambda node: node["name"])
    return nodes


def shown_state(node: Mapping[str, Any], status: Mapping[str, Any]) -> str:
    """Return the state to show to people for one of the `shown_nodes`. A node that is expected back is not dead."""
    if node["state"] == "up":
        return "draining" if node["draining"] else "up"
    if any((other["name"], other["state"]) == (node["name"], "up") for other in status["nodes"]):
        return "replaced" if node["state"] == "dead" else str(node.get("absence", node["state"]))
    if node["name"] in status["reading"]:
        return "starting"
    return str(node.get("absence", node["state"]))


def namespaces_refusing(status: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the namespaces in a STATUS that refuse writes at their quota. They do not affect the cluster's health."""
    return [row for row in status["namespaces"] if row["refusing"]]


def has_only_disk_problems(status: Mapping[str, Any]) -> bool:
    """Return whether a cluster serves with all its replicas, and is degraded only by disks or by a lack of memory."""
    are_disks = all(stall["cause"] == SYNC for stall in stalls_in(status))
    return status["health"] == "degraded" and not status["short_shards"] and are_disks


def starting_shards(status: Mapping[str, Any]) -> int:
    """Return the number of starting shards in a STATUS."""
    return int(status["starting_shards"])


def shown_health(status: Mapping[str, Any]) -> str:
    """Return the health to show to people: "starting" if a restart is the only reason why shards are unavailable.

    The field "health" never has that value, because programs rely on "unavailable" to know that calls fail.
    """
    is_starting = starting_shards(status) and not (status["lost_shards"] or status["withheld_shards"])
    return "starting" if is_starting else str(status["health"])


def is_recovering(status: Mapping[str, Any]) -> bool:
    """Return whether the manager in a STATUS waits for nodes to confirm its map, or to return with their data."""
    return bool(status["recovery"] or starting_shards(status))


def may_have_stale_users(status: Mapping[str, Any]) -> bool:
    """Return whether nodes that the manager has not heard may know a newer table of users than the one in a STATUS."""
    return bool(status["recovery"]) or not any(node["state"] == "up" for node in status["nodes"])


def health_apart_from_memory(status: Mapping[str, Any]) -> str:
    """Return the health in a STATUS as it would be if no node refused writes for lack of memory.

    Use this to wait for repairs or to decide whether a node may stop. A full cluster has all its replicas, and stays
    full for as long as its clients keep it so.
    """
    health: str = status["health"]
    if health != "degraded":
        return health
    if status["short_shards"] or stalls_in(status):
        return health  # it is degraded for another reason
    if not status["memory"].get("refusing"):
        return health
    if any(node.get("disk_trouble") for node in status["nodes"]):
        return health
    return "healthy"


def make_repair_check(eligible: Collection[Member], layout: Layout | None) -> RepairCheck:
    """Return a `RepairCheck`. A new copy can go to any node in `eligible`, or, with a `layout`, to those listed for the
    shard.
    """
    if layout is None:
        boots = {member.boot for member in eligible}
        return lambda _, living: not boots <= living
    names = {member.name: member.boot for member in eligible}
    return lambda number, living: any(names.get(name, 0) not in (0, *living) for name in layout.shards[number])


def move_timeout_ms(settings: ClusterSettings) -> float:
    """Return how long a shard that has moved may be inactive in a healthy cluster."""
    return min(settings.dead_ms, limit_ms(settings))


class GracefulMoves:
    """Shards that moved for balance and are not active yet. They do not affect health until `timeout_ms` has passed."""

    def __init__(self, timeout_ms: float) -> None:
        self.timeout_ms = timeout_ms
        self.since_ms: dict[int, float] = {}

    def begin(self, shards: Iterable[int], now_ms: float) -> None:
        """Record that `shards` have just moved."""
        self.since_ms.update(dict.fromkeys(shards, now_ms))

    def end(self, shards: Iterable[int]) -> None:
        """Stop tracking `shards`, which are active or have changed for another reason."""
        for number in shards:
            self.since_ms.pop(number, None)

    def expire(self, now_ms: float) -> bool:
        """Stop tracking shards that have been inactive for too long, and return whether there were any."""
        late = [number for number, since_ms in self.since_ms.items() if now_ms - since_ms > self.timeout_ms]
        self.end(late)
        return bool(late)
