"""Identify the shards that are much larger than the others, and keep them in place when copies are rearranged.

Placement counts copies and assumes that they are equally large. One collection or partition can make a single shard as
large as a node. Moving such a *heavy* shard for balance would only fill another node, so an ordinary shard moves in its
place. A heavy shard moves when its node leaves, or when `memory_pressure` or `outliers` has chosen another node.
Likewise, a *busy* shard keeps its primary, and ordinary shards change theirs to balance the numbers of primaries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from zkv.core.placement.initial import Candidate
from zkv.core.placement.rearrange import Arrangement, rearrange_in_slices
from zkv.core.protocol.messages import Load, MemoryReport
from zkv.core.shardmap import Member, ShardMap

HEAVY_FRACTION: Final = 0.1
"""A heavy shard uses at least this fraction of the limit of the node that reports it."""
HEAVY_FACTOR: Final = 4
"""A heavy shard is also this many times as large as the average of the small ones, or dominates its node."""
DOMINANT_FRACTION: Final = 2 / 3
"""A shard dominates a node if it makes up this fraction of the node's data."""
MAX_SEARCHED_NODES: Final = 16
"""Bounds the search for ordinary shards that can move in place of a heavy one. Each node costs a pass over the map."""


class Relocation(NamedTuple):
    """A move of one copy of a shard. The nodes are given by boot id."""

    shard: int
    donor: int
    receiver: int


class Handover(NamedTuple):
    """A change of a shard's primary to another of its replicas."""

    shard: int
    donor: int
    receiver: int


def find_heavy_shards(map: ShardMap, load: Mapping[int, Load], reports: Mapping[int, MemoryReport]) -> dict[int, int]:
    """Return the size in bytes of each heavy shard. `load` and `reports` are by boot id."""
    large: dict[int, int] = {}
    dominant = set()
    for boot, report in reports.items():
        held = load.get(boot, Load())
        for shard, reported_bytes in zip(report.shards, report.shard_bytes, strict=True):
            size = min(reported_bytes, held.bytes)
            is_held = shard < len(map.shards) and boot in map.shards[shard].replicas
            if is_held and size >= HEAVY_FRACTION * held.limit_bytes > 0:
                large[shard] = max(size, large.get(shard, 0))
                if size >= DOMINANT_FRACTION * held.bytes:
                    dominant.add(shard)
    if not large:
        return {}
    small_copies = sum(len(entry.replicas) for shard, entry in enumerate(map.shards) if shard not in large)
    large_bytes = sum(size * len(map.shards[shard].replicas) for shard, size in large.items())
    small_bytes = sum(held.bytes for held in load.values()) - large_bytes
    threshold = HEAVY_FACTOR * small_bytes / small_copies if small_copies else float("inf")
    return {shard: size for shard, size in sorted(large.items()) if size > threshold or shard in dominant}


def heavy_shards_on(boot: int, map: ShardMap, heavy: Mapping[int, int]) -> dict[int, int]:
    """Return the part of `heavy` of which a node holds a copy."""
    return {shard: size for shard, size in heavy.items() if boot in map.shards[shard].replicas}


def can_replace(replicas: Sequence[int], donor: int, receiver: int, nodes: Mapping[int, Candidate | Member]) -> bool:
    """Return whether `receiver` can take the copy of `donor` without putting the shard in fewer zones or hosts."""
    if donor not in replicas or receiver in replicas:
        return False

    def crowding(boot: int) -> tuple[int, int]:
        """Return how many of the other copies are in the zone and on the host of a node."""
        node = nodes[boot]
        others = [nodes[other] for other in replicas if other != donor]
        same_zone = [other for other in others if other.zone == node.zone]
        return len(same_zone), sum(bool(node.host) and other.host == node.host for other in same_zone)

    return all(after <= before for after, before in zip(crowding(receiver), crowding(donor), strict=True))


def _replaced(replicas: tuple[int, ...], donor: int, receiver: int) -> tuple[int, ...]:
    return tuple(receiver if boot == donor else boot for boot in replicas)


def _led_by(replicas: tuple[int, ...], primary: int) -> tuple[int, ...]:
    """Return `replicas` with `primary` first, if it is among them."""
    return tuple(sorted(replicas, key=primary.__ne__))


def rearrange_around(
    heavy: Collection[int],
    relocation: Relocation | Handover | None,
    nodes: Sequence[Candidate],
    current: Sequence[tuple[int, ...]],
    replicas: int,
    scatter_width: int,
    busy: Collection[int] = (),
) -> Iterator[Arrangement | None]:
    """Do the work of `rearrange_in_slices`, but carry out `relocation`, and otherwise avoid moving the copies of
    `heavy` shards and of `busy` shards, and changing the primaries of the latter.
    """
    start = list(current)
    heavy = {*heavy, *busy}
    busy = frozenset(busy)
    if isinstance(relocation, Handover):
        start[relocation.shard] = _led_by(start[relocation.shard], relocation.receiver)
    elif relocation is not None:
        shard, donor, receiver = relocation
        start[shard] = tuple(dict.fromkeys(_replaced(start[shard], donor, receiver)))
    for plan in rearrange_in_slices(nodes, start, replicas, scatter_width, busy):
        if plan is not None and plan.is_final and _take_back(plan.sets, heavy, start, nodes):
            for shard in busy:
                plan.sets[shard] = _led_by(plan.sets[shard], start[shard][0])
            yield plan._replace(is_final=False)
            # The numbers of copies are unchanged, so this only balances the primaries again.
            yield from rearrange_in_slices(nodes, plan.sets, replicas, scatter_width, busy)
        else:
            yield plan


def _take_back(
    target: list[tuple[int, ...]], heavy: Collection[int], start: Sequence[tuple[int, ...]], nodes: Sequence[Candidate]
) -> bool:
    """Change `target` so that ordinary shards make the moves that it plans for heavy ones. Return whether it changed.

    A move stays if the donor cannot pass an ordinary copy to the receiver, directly or through other nodes.
    """
    by_boot = {node.boot: node for node in nodes}
    changed = False
    for shard in sorted(heavy):
        donors = [boot for boot in start[shard] if boot in by_boot and boot not in target[shard]]
        for donor in donors:
            receivers = [
                boot
                for boot in target[shard]
                if boot not in start[shard] and can_replace(target[shard], boot, donor, by_boot)
            ]
            if not receivers:
                continue
            chain = _find_chain(target, heavy, donor, receivers, by_boot)
            if chain:
                for moved, source, destination in (*chain, Relocation(shard, chain[-1].receiver, donor)):
                    target[moved] = _replaced(target[moved], source, destination)
                changed = True
    return changed


def _find_chain(
    target: Sequence[tuple[int, ...]],
    heavy: Collection[int],
    donor: int,
    receivers: Collection[int],
    nodes: Mapping[int, Candidate],
) -> list[Relocation]:
    """Return the fewest moves of different ordinary shards that take one copy from `donor`, give one to any of the
    `receivers`, and leave all other nodes with as many as they have. Return an empty list if there are none.
    """
    chains: dict[int, list[Relocation]] = {donor: []}
    queue = deque([donor])
    for _ in range(MAX_SEARCHED_NODES):
        if not queue:
            break
        source = queue.popleft()
        used = {move.shard for move in chains[source]}
        copysets = {
            holders: shard
            for shard, holders in enumerate(target)
            if source in holders and shard not in heavy and shard not in used
        }
        for destination in (*receivers, *nodes):
            if destination in chains:
                continue
            fitting = (shard for holders, shard in copysets.items() if can_replace(holders, source, destination, nodes))
            shard = next(fitting, None)
            if shard is not None:
                chains[destination] = [*chains[source], Relocation(shard, source, destination)]
                if destination in receivers:
                    return chains[destination]
                queue.append(destination)
    return []
