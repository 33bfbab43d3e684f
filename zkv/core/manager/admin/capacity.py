"""Compare the memory use of nodes with their limits, and estimate whether the data would fit on fewer nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.manager.shards.scheduler import candidates
from zkv.core.placement.initial import natural_order, shares
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, ShardMap

DRAIN_MAX_USAGE: Final = 0.85
"""Fraction of its memory limit to which a drain may fill a node. It leaves a margin, because a node refuses writes at
0.9 and shards differ in size.
"""


class Shortage(NamedTuple):
    """A node that a drain would fill beyond `DRAIN_MAX_USAGE`."""

    name: str
    needed_bytes: int
    limit_bytes: int


def is_over_limit(load: Load) -> bool:
    """Return whether a node uses more memory than its limit."""
    return 0 < load.limit_bytes < load.bytes


def _required_bytes(load: Load) -> int:
    """Return the memory that a node needs for its data, not counting values that it could spill to disk."""
    return max(0, load.bytes - load.loose_bytes)


def memory_status(
    map: ShardMap, members: Collection[Member], load: Mapping[int, Load], replicas: int
) -> dict[str, Any]:
    """Return the "memory" field of STATUS.

    `load` holds the last reported load of each node, by boot id. `replicas` is the configured number of copies.
    """
    up = sorted((member for member in members if member.state == UP), key=lambda member: natural_order(member.name))
    loads = {member.boot: load.get(member.boot, Load()) for member in up}
    limits = [node_load.limit_bytes for node_load in loads.values()]
    largest = max(
        (member for member in up if not member.draining),
        key=lambda member: _required_bytes(loads[member.boot]),
        default=None,
    )
    return {
        "bytes": sum(node_load.bytes for node_load in loads.values()),
        "limit_bytes": sum(limits) if limits and all(limits) else 0,
        "over": [member.name for member in up if is_over_limit(loads[member.boot])],
        "largest": largest.name if largest is not None else "",
        "fits_after_loss": _fits_without(map, up, loads, replicas, largest),
    }


def _fits_without(
    map: ShardMap, up: Collection[Member], loads: Mapping[int, Load], replicas: int, lost: Member | None
) -> bool | None:
    """Return whether the other nodes have room for all copies after `lost` fails, or None if that is unknown because a
    node has no limit.

    A node holds each shard at most once, so room beyond one full copy of the data does not count. If fewer than
    `replicas` nodes remain, each needs room for a full copy.
    """
    other_limits = [loads[member.boot].limit_bytes for member in up if member is not lost and not member.draining]
    if lost is None or not map.version or not all(load.limit_bytes for load in loads.values()):
        return None
    copies = sum(len(shard.replicas) for shard in map.shards) / len(map.shards)
    data_set_bytes = sum(_required_bytes(load) for load in loads.values()) / copies
    if not other_limits:
        return False
    room_bytes = sum(min(limit, data_set_bytes) for limit in other_limits)
    needed_bytes = data_set_bytes * min(replicas, len(other_limits))
    return room_bytes + 1 >= needed_bytes  # one extra byte allows for rounding errors


def find_shortage(
    map: ShardMap, remaining: Sequence[Member], load: Mapping[int, Load], settings: ClusterSettings
) -> Shortage | None:
    """Return the node that would exceed `DRAIN_MAX_USAGE` the most if `remaining` held all copies, or None if all have
    room.

    Invariant: an accepted drain, together with all drains in progress, fills no node beyond `DRAIN_MAX_USAGE` with data
    that it can neither evict nor spill to disk. The estimate starts from the size of the whole data set, so it does not
    depend on the progress of those drains.
    """
    limits = [
        load[member.boot].limit_bytes if member.boot in load else settings.memory_limit_bytes for member in remaining
    ]
    copies = Counter(boot for shard in map.shards for boot in shard.replicas if boot in load)
    if not any(limits) or not copies:
        return None
    replicas = min(settings.replicas, len(remaining))
    loads = [load[boot] for boot in copies]
    data_sets = copies.total() / len(map.shards)
    # A node evicts only from shards of which it is the primary, which is one in `replicas` of those that it holds.
    kept = 1 - _evictable_fraction(loads, settings.eviction) / replicas
    with_disk = kept * sum(_required_bytes(node_load) for node_load in loads) / data_sets
    without_disk = kept * sum(node_load.bytes + node_load.away_bytes for node_load in loads) / data_sets
    found = []
    for node, limit, share in zip(remaining, limits, shares(candidates(remaining), replicas), strict=True):
        data_set_bytes = with_disk if node.disk else without_disk
        needed = round(share * data_set_bytes)
        gains_copies = share * len(map.shards) > copies[node.boot]
        if limit and needed > DRAIN_MAX_USAGE * limit and gains_copies:
            found.append(Shortage(node.name, needed, limit))
    return max(found, key=lambda shortage: shortage.needed_bytes / shortage.limit_bytes, default=None)


def _evictable_fraction(loads: Collection[Load], eviction: str) -> float:
    """Return the fraction of all entries that the eviction policy may remove."""
    if eviction == "ttl":
        return min(1.0, sum(load.expiring_keys for load in loads) / max(1, sum(load.keys for load in loads)))
    return 1.0 if eviction == "lru" else 0.0
