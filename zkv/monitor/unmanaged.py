"""Find out from the nodes what a cluster serves while no manager responds. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from zkv.core.shardmap import STATE_NAMES, UP, ShardMap

UNMANAGED: Final = "unmanaged"
"""The health of a cluster that serves all its shards without a manager."""

Reports = Mapping[str, Mapping[str, Any]]
"""The replies of the nodes to one poll, by boot id in hex."""


def unserved_shards(map: ShardMap, reports: Reports) -> list[int]:
    """Return the shards that are not served, given the nodes that have just replied.

    A primary needs a lease from each other replica, and only a manager can remove a replica. One silent replica
    therefore stops a shard.
    """
    replied = {int(boot, 16): report for boot, report in reports.items()}
    active = {boot: set(report["active_shards"]) for boot, report in replied.items() if "active_shards" in report}
    unserved = []
    for number, shard in enumerate(map.shards):
        has_all_replicas = all(boot in replied for boot in shard.replicas)
        is_inactive = shard.primary in active and number not in active[shard.primary]
        if shard.withheld or is_inactive or not has_all_replicas:
            unserved.append(number)
    return unserved


def read_only_shards(reports: Reports) -> int:
    """Return the number of shards that refuse writes, because they have fewer replicas than `min_in_sync`."""
    return sum(report.get("thin_shards", 0) for report in reports.values())


def unmanaged_status(map: ShardMap, reports: Reports) -> dict[str, Any]:
    """Return what `zkv status --json` prints in place of the manager's status."""
    unserved = unserved_shards(map, reports)
    primaries = Counter(shard.primary for shard in map.shards)
    copies = Counter(boot for shard in map.shards for boot in shard.replicas)
    stopped = Counter(map.shards[number].primary for number in unserved)
    nodes = []
    for member in sorted(map.members.values(), key=lambda member: member.name):
        boot = f"{member.boot:016x}"
        if member.state != UP and not copies[member.boot]:
            continue
        is_silent = member.state == UP and boot not in reports
        nodes.append(
            {
                "name": member.name,
                "endpoint": member.endpoint,
                "state": "silent" if is_silent else STATE_NAMES[member.state],
                "primaries": primaries[member.boot],
                "backups": copies[member.boot] - primaries[member.boot],
                "served": primaries[member.boot] - stopped[member.boot],
                "boot": boot,
            }
        )
    return {
        "health": "unavailable" if unserved else UNMANAGED,
        "has_manager": False,
        "cluster": f"{map.cluster:016x}",
        "map_version": map.version,
        "shards": len(map.shards),
        "unserved_shards": unserved,
        "read_only_shards": read_only_shards(reports),
        "nodes": nodes,
    }
