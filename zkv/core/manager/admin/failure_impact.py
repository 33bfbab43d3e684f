"""Compute what the loss of a host or a zone would cost, given the copies that are up now.

Shard counts are exact. Key counts are estimates: nodes report only their totals, and the hash spreads keys evenly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from zkv.core.placement.initial import natural_order
from zkv.core.protocol.messages import Load
from zkv.core.shardmap import UP, Member, ShardMap


def failure_impact(
    map: ShardMap, members: Collection[Member], load: Mapping[int, Load]
) -> dict[str, list[dict[str, Any]]]:
    """Return the "stakes" field of STATUS: a list of hosts and a list of zones, each with the worst loss first."""
    up = {member.boot: member for member in members if member.state == UP}
    sets = Counter(shard.replicas for shard in map.shards)
    # A node that has restarted reports its keys before the map gives it their shards.
    heard = up.keys() & load.keys() & {boot for replicas in sets for boot in replicas}
    copies = sum(count * len(heard.intersection(replicas)) for replicas, count in sets.items())
    shard_keys = sum(load[boot].keys for boot in heard) / max(1, copies)
    return {
        "hosts": _impact_by_domain({boot: member.host for boot, member in up.items()}, sets, shard_keys),
        "zones": _impact_by_domain({boot: member.zone for boot, member in up.items()}, sets, shard_keys),
    }


def _impact_by_domain(
    domains: Mapping[int, str], sets: Counter[tuple[int, ...]], shard_keys: float
) -> list[dict[str, Any]]:
    """Count, for each failure domain, the shards that have all their copies in it ("lost") or only some ("short").

    `domains` gives the host or zone of each node that is up, by boot id. `sets` counts the shards that have each tuple
    of replicas. `shard_keys` is the average number of keys in a shard.
    """
    lost: Counter[str] = Counter()
    short: Counter[str] = Counter()
    for replicas, count in sets.items():
        holding = {domains[boot] for boot in replicas if boot in domains}
        for name in holding:
            if len(holding) > 1:
                short[name] += count
            else:
                lost[name] += count
    return [
        {
            "name": name,
            "lost_shards": lost[name],
            "lost_keys": round(lost[name] * shard_keys),
            "short_shards": short[name],
            "short_keys": round(short[name] * shard_keys),
        }
        for name in sorted(set(domains.values()), key=lambda name: (-lost[name], -short[name], natural_order(name)))
    ]
