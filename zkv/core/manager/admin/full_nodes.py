"""Explain why a node is full: because of one key, because of one shard, or because of its data as a whole."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from zkv.core.manager.membership.memory_reports import MemoryReports
from zkv.core.manager.shards.heavy_shards import DOMINANT_FRACTION, find_heavy_shards, heavy_shards_on
from zkv.core.manager.shards.memory_pressure import RECEIVER_MAX
from zkv.core.placement.initial import natural_order
from zkv.core.protocol.messages import Load, MemoryReport
from zkv.core.shardmap import UP, Member, ShardMap
from zkv.core.text import one_line

KEY_CAUSE_FRACTION: Final = 0.5
"""A key is the cause if it makes up this fraction of the shard that fills a node."""

RAISE_LIMIT: Final = "raise the limit with `zkv admin set --memory-limit`"
ONE_SHARD: Final = (
    "a further node helps only after you give the cluster more than its one shard (docs/operating/resharding.md)"
)


def explain_full_nodes(
    map: ShardMap, members: Mapping[int, Member], load: Mapping[int, Load], reports: MemoryReports
) -> dict[int, dict[str, Any]]:
    """Return, by boot id, a description of each node that is up and refuses writes or reports that it is nearly full.

    The field "cause" is "key" or "shard" if another node of the same size would not help, and otherwise "data".
    """
    heavy = find_heavy_shards(map, load, reports.largest)
    up = {boot: member for boot, member in members.items() if member.state == UP and boot in load}
    described = {}
    for boot in sorted(up.keys() & {*reports.refusing, *reports.largest}, key=lambda b: natural_order(up[b].name)):
        held = load[boot]
        report = reports.largest.get(boot, MemoryReport())
        sizes = heavy_shards_on(boot, map, heavy)
        shard = max(sizes, key=sizes.__getitem__, default=None)
        cause = "data"
        if shard is not None:
            others = [load[other] for other, member in up.items() if other != boot and not member.draining]
            rest_fits = len(sizes) == 1 and held.bytes - sizes[shard] <= sum(_room(other) for other in others)
            if sizes[shard] >= DOMINANT_FRACTION * held.bytes or rest_fits:
                cause = "key" if report.key_bytes >= KEY_CAUSE_FRACTION * sizes[shard] else "shard"
        described[boot] = {
            "name": up[boot].name,
            "cause": cause,
            "largest_key": one_line(report.key) if report.key_bytes else None,
            "largest_key_bytes": report.key_bytes,
            "heavy_shard": shard,
            "heavy_shard_bytes": 0 if shard is None else sizes[shard],
            "is_only_shard": len(map.shards) == 1,
        }
    return described


def _room(load: Load) -> float:
    """Return how many bytes a node could receive."""
    return max(0.0, RECEIVER_MAX * load.limit_bytes - load.bytes) if load.limit_bytes else float("inf")


def describe_remedy(full: Mapping[str, Any]) -> str:
    """Return what to do about a node that one key or shard fills. `full` is a result of `explain_full_nodes`."""
    if full["cause"] == "key" and full["largest_key"].startswith("queue "):
        remedy = f"work off the jobs of {full['largest_key']}, use several queues"
    elif full["cause"] == "key":
        remedy = f"shrink or delete the key {full['largest_key']}, split it into several keys"
    elif full["is_only_shard"]:
        return f"delete keys, or {RAISE_LIMIT}; {ONE_SHARD}"
    else:
        remedy = f"delete keys of shard {full['heavy_shard']}, spread its tuple keys over more partitions"
    return f"{remedy}, or {RAISE_LIMIT}; adding a node gives this {full['cause']} no more room"
