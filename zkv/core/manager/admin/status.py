"""Build the description of nodes and shards that `zkv status --json` prints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.manager.admin.capacity import memory_status
from zkv.core.manager.admin.failure_impact import failure_impact
from zkv.core.manager.admin.health import HealthReport, reported_health
from zkv.core.manager.effects import Departure
from zkv.core.manager.membership.disk_reports import FAILED
from zkv.core.protocol.messages import DURABILITIES, Load, SettingsReport
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, STATE_NAMES, UP, Member, ShardMap

_NOT_REPORTED: Final = SettingsReport(fingerprint=-1, own_limit_bytes=None)


class NodeReports(NamedTuple):
    """What the members have reported, by boot id."""

    load: Mapping[int, Load]
    version_of: Callable[[int], str | None]
    disk_troubles: Mapping[int, str]
    refusing: Sequence[Mapping[str, Any]]
    """The nodes that refuse writes for lack of memory, as described by `explain_full_nodes`."""
    settings: Mapping[int, SettingsReport | None]
    stalls: Sequence[Mapping[str, Any]] = ()
    """As `StallReports.current`."""


def status(
    map: ShardMap,
    settings: ClusterSettings,
    members: Collection[Member],
    weighted: Collection[Member],
    health: HealthReport,
    reports: NodeReports,
) -> dict[str, Any]:
    """Return the fields of STATUS that describe nodes and shards.

    `members` are those of the map, or those that have joined so far. `weighted` holds the same members with the weight
    factors of `MemoryPressure` applied.
    """
    load = reports.load
    primaries, copies = count_copies(map)
    # Omit the earlier processes of a restarted node, unless they still hold copies.
    back = {member.name for member in members if member.state == UP}
    weights = {member.boot: member.weight for member in weighted}
    nodes = []
    for member in sorted(members, key=lambda member: (member.name, -member.state, member.boot)):
        if member.state != UP and not copies[member.boot] and member.name in back:
            continue
        held = load.get(member.boot, Load())
        applied = reports.settings.get(member.boot, _NOT_REPORTED)
        disk_trouble = reports.disk_troubles.get(member.boot, "")
        durability = 0 if disk_trouble == FAILED else min(held.durability, len(DURABILITIES) - 1)
        nodes.append(
            {
                "name": member.name,
                "endpoint": member.endpoint,
                "state": STATE_NAMES[member.state],
                "zone": member.zone,
                "host": member.host,
                "weight": member.weight,
                "placed_weight": round(weights[member.boot], 6),
                "draining": member.draining and member.state != DEAD,
                "primaries": primaries[member.boot],
                "backups": copies[member.boot] - primaries[member.boot],
                "keys": held.keys,
                "bytes": held.bytes,
                "fill_keys": held.fill_keys,
                "fill_bytes": held.fill_bytes,
                "fill_left_keys": held.fill_left_keys,
                "operations": held.operations,
                "busy_permille": held.busy_permille,
                "rss_bytes": held.rss_bytes,
                "limit_bytes": held.limit_bytes,
                "expiring_keys": held.expiring_keys,
                "expired": held.expired,
                "evicted": held.evicted,
                "refused": held.refused,
                "lag_us": held.lag_us,
                "durability": DURABILITIES[durability],
                "disk_trouble": disk_trouble,
                "version": reports.version_of(member.boot),
                "disk": member.disk,
                "log_bytes": held.log_bytes,
                "away_bytes": held.away_bytes,
                "loose_bytes": held.loose_bytes,
                "fetched": held.fetched,
                "secrets": held.secrets,
                "has_settings": None if applied is None else settings.is_confirmed_by(applied.fingerprint),
                "own_limit_bytes": None if applied is None else applied.own_limit_bytes,
                "rejected": held.rejected or {},
                "boot": f"{member.boot:016x}",
            }
        )
    loads = load.values()
    return {
        "health": reported_health(
            health.health, reports.stalls, has_troubled_nodes=bool(reports.disk_troubles or reports.refusing)
        ),
        "stalls": list(reports.stalls),
        "map_version": map.version,
        "shards": settings.shards,
        "joint": map.is_joint,
        "replicas": settings.replicas,
        "min_in_sync": settings.min_in_sync,
        "ack": settings.ack,
        "cluster": f"{map.cluster:016x}",
        "expected_nodes": settings.nodes,
        "inactive_shards": health.inactive if map.version else settings.shards,
        "lost_shards": health.lost,
        "starting_shards": health.starting,
        "withheld_shards": health.withheld,
        "short_shards": health.short,
        "moving": {
            "shards": health.moving,
            "left_keys": sum(node_load.fill_left_keys for node_load in loads),
            "fill_keys": sum(node_load.fill_keys for node_load in loads),
            "fill_bytes": sum(node_load.fill_bytes for node_load in loads),
        },
        "draining": sorted(member.name for member in members if member.draining and member.state != DEAD),
        "on_loss": settings.on_loss,
        "eviction": settings.eviction,
        "overflow": settings.overflow,
        "memory": memory_status(map, members, load, settings.replicas) | {"refusing": list(reports.refusing)},
        "stakes": failure_impact(map, members, load),
        "balance": balance(map, weighted),
        "nodes": nodes,
    }


def missing_nodes(missing: Iterable[Departure], members: Iterable[Member]) -> list[dict[str, Any]]:
    """Describe the missing nodes, except those that are up among the `members` but not yet in the map."""
    up = {member.name for member in members if member.state == UP}
    return [
        {
            "name": member.name,
            "endpoint": member.endpoint,
            "state": STATE_NAMES[member.state],
            "zone": member.zone,
            "host": member.host,
            "weight": member.weight,
            "disk": member.disk,
            "boot": f"{member.boot:016x}",
            "since_ms": since_ms,
        }
        for member, since_ms, _ in missing
        if member.name not in up
    ]


def add_absences(nodes: Iterable[dict[str, Any]], absence_of: Callable[[int], str]) -> None:
    """Add the field "absence" to the descriptions of the nodes that are not up, if that is expected."""
    for node in nodes:
        if node["state"] == "up":
            continue
        absence = absence_of(int(node["boot"], 16))
        if absence:
            node["absence"] = absence


def count_copies(map: ShardMap) -> tuple[Counter[int], Counter[int]]:
    """Return the number of primaries and the number of copies of each node, by boot id."""
    sets = Counter(shard.replicas for shard in map.shards)
    primaries: Counter[int] = Counter()
    copies: Counter[int] = Counter()
    for replicas, count in sets.items():
        primaries[replicas[0]] += count
        for boot in replicas:
            copies[boot] += count
    return primaries, copies


def balance(map: ShardMap, members: Collection[Member]) -> dict[str, float]:
    """Return the largest difference, in shards, between what a node holds and its share by weight. Zones and hosts are
    ignored.
    """
    nodes = [member for member in members if member.state == UP and not member.draining]
    if not map.version or not nodes:
        return {"primaries": 0.0, "copies": 0.0}
    primaries, copies = count_copies(map)
    off = {}
    for name, held in (("primaries", primaries), ("copies", copies)):
        parts = _weighted_shares([node.weight for node in nodes], sum(held.values()), len(map.shards))
        off[name] = round(max(abs(held[node.boot] - part) for node, part in zip(nodes, parts, strict=True)), 2)
    return off


def _weighted_shares(weights: Sequence[float], total: float, limit: float) -> list[float]:
    """Divide `total` by weight, with no share above `limit`, because a node cannot hold a shard twice."""
    parts = [0.0] * len(weights)
    free = list(range(len(weights)))
    while free:
        scale = total / sum(weights[place] for place in free)
        full = [place for place in free if weights[place] * scale > limit]
        if not full:
            for place in free:
                parts[place] = weights[place] * scale
            break
        for place in full:
            parts[place] = limit
        total -= limit * len(full)
        free = [place for place in free if place not in full]
    return parts
