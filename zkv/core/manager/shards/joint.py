"""Keep joint shards alike, and decide when shards gather and part (SAFETY 76).

Under a *joint* map, all shards have the same entry, and the primary applies a step on any of them as one write. That
write lies in one batch and one WAL append, so each replica has all of it or none.

Invariant: while a map has a *bond*, the next one changes all shards alike or none. The bond ends only after all shards
have been active under a map that allows no joint step, or when an operator has accepted a loss.

| bond      | changes to | when                                                         | new epochs |
|-----------|------------|--------------------------------------------------------------|------------|
| `SPREAD`  | `JOINT`    | all shards should have the same replicas, and now serve so   | yes        |
| `JOINT`   | `PARTING`  | they should not, for example because a node has been added   | yes        |
| `PARTING` | `SPREAD`   | all shards are active, which has committed every joint write | no         |

A primary activates and backfills bound shards together, so its report about one of them holds for all.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from zkv.core.manager.shards.reconfigure import next_entry
from zkv.core.manager.shards.scheduler import ClusterView
from zkv.core.shardmap import JOINT, PARTING, SPREAD, Shard, ShardMap


def deciding_part(map: ShardMap) -> ShardMap:
    """Return `map` with only those shards for which a decision is needed. The first stands for all that are bound."""
    return replace(map, shards=map.shards[:1]) if map.bond else map


def alike(map: ShardMap, changes: dict[int, Shard]) -> dict[int, Shard]:
    """Return the entries that follow `map`, given the change of some shards. If they are bound, all change alike."""
    if not (map.bond and changes):
        return changes
    return _for_all(map, changes[min(changes)])


def next_bond(view: ClusterView, target: Sequence[tuple[int, ...]]) -> int:
    """Return the bond that the next map should have, given the scheduler's target."""
    map = view.map
    if map.bond == PARTING:
        return SPREAD if _are_active(map, view.active) else PARTING
    if map.bond == JOINT:
        return PARTING if not view.gathers and _are_served(view) else JOINT
    if view.gathers and target and _have_reached(map, target[0]) and _are_served(view):
        return JOINT
    return SPREAD


def is_bond_changing(view: ClusterView, target: Sequence[tuple[int, ...]]) -> bool:
    """Return whether the shards are parting, or are about to gather or part."""
    return view.map.bond == PARTING or next_bond(view, target) != view.map.bond


def with_one_epoch(view: ClusterView) -> dict[int, Shard]:
    """Return entries that give all shards the same new epoch. They must be active, and have the same members."""
    map = view.map
    first = map.shards[0]
    entry = next_entry(first, map.version + 1, view.members, view.active[0], first.replicas, first.learners)
    return _for_all(map, entry._replace(epoch=1 + max(shard.epoch for shard in map.shards)))


def _for_all(map: ShardMap, entry: Shard) -> dict[int, Shard]:
    """Return `entry` for each shard. Only the epoch of its creation stays, because a reset may have changed that."""
    creations = {shard.created_epoch for shard in map.shards}
    entries: Mapping[int, Shard] = {epoch: entry._replace(created_epoch=epoch) for epoch in creations}
    return {number: entries[shard.created_epoch] for number, shard in enumerate(map.shards)}


def _are_active(map: ShardMap, active: Sequence[int]) -> bool:
    """Return whether every shard has been reported as active in its present epoch."""
    return all(shard.epoch == epoch for shard, epoch in zip(map.shards, active, strict=True))


def _are_served(view: ClusterView) -> bool:
    """Return whether shards that have the same replicas are active, and could at once be so in a new epoch."""
    replicas = view.map.shards[0].replicas
    if not view.fresh >= set(replicas):
        return False
    if not (view.absent.isdisjoint(replicas) and view.disks.paused.isdisjoint(replicas)):
        return False
    return _are_active(view.map, view.active)


def _have_reached(map: ShardMap, target: tuple[int, ...]) -> bool:
    """Return whether all shards have the primary and the backups of `target`, in any order, and no learners."""
    for replicas, learners, withheld in {(shard.replicas, shard.learners, shard.withheld) for shard in map.shards}:
        if learners or withheld or replicas[:1] != target[:1] or set(replicas) != set(target):
            return False
    return True
