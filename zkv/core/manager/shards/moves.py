"""Compute the next change that brings one shard closer to its target.

A copy moves in two changes, each with a new epoch. First the new node becomes a learner. Once it is backfilled, it
joins the in-sync replicas; in the same change, replicas that are no longer wanted leave, and the primary changes if
necessary (SAFETY 1, 20, 22). No change therefore reduces the number of in-sync replicas below the wanted number.

Each new epoch interrupts the shard briefly and restarts its backfills. For that reason nothing changes while a wanted
learner is being backfilled, all learners that are ready are promoted together, and backups are never merely reordered.
The exception is a shard that refuses writes for lack of replicas (`promotion_for_writes`).
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import NamedTuple

from zkv.core.shardmap import Shard


class MoveKind(Enum):
    """The reason for a change of a shard."""

    REPAIR = "add learners for missing copies"
    MOVE = "add learners for copies that should move"
    PROMOTION = "promote backfilled learners"
    TRIM = "remove unwanted replicas or learners"
    HANDOVER = "make another replica the primary"


class MoveStep(NamedTuple):
    """The replicas and learners of a shard's next entry."""

    kind: MoveKind
    replicas: tuple[int, ...]
    learners: tuple[int, ...] = ()


class SpecialMembers(NamedTuple):
    """Members whose copies need special treatment."""

    on_probation: AbstractSet[int] = frozenset()
    """These keep their copies but receive no new ones."""
    draining: AbstractSet[int] = frozenset()
    """These are the first to be removed from a shard."""
    forced: AbstractSet[int] = frozenset()
    """These are removed even if no other node takes over their copy."""


def next_step(
    shard: Shard, target: tuple[int, ...], wanted: int, backfilled: AbstractSet[int], special: SpecialMembers
) -> MoveStep | None:
    """Return the next change of `shard`, or None if none is needed or a backfill must finish first.

    `target` lists the nodes that should hold the shard, primary first. It is shorter than `wanted`, the desired number
    of copies, if too few nodes are up. `backfilled` holds the learners reported as backfilled in the current epoch. The
    shard must be active, with all replicas up.
    """
    if not target:
        return None
    if shard.learners:
        return _after_backfills(shard, target, wanted, backfilled, special)
    replicas = shard.replicas
    missing = tuple(boot for boot in target if boot not in replicas)
    held = any(boot in special.on_probation and boot not in target for boot in replicas)
    if missing and len(replicas) < wanted:
        if held:
            missing = missing[: wanted - len(replicas)]  # the replica on probation is not replaced
        return MoveStep(MoveKind.REPAIR, replicas, missing)
    if held:
        return None
    if missing:
        return MoveStep(MoveKind.MOVE, replicas, missing)
    best = _best_replicas(replicas, target, wanted, special)
    if set(best) != set(replicas):
        return MoveStep(MoveKind.TRIM, best)
    if best[0] != replicas[0]:
        return MoveStep(MoveKind.HANDOVER, best)
    return None


def promotion_for_writes(shard: Shard, backfilled: AbstractSet[int], min_in_sync: int) -> MoveStep | None:
    """Return a promotion that lets `shard` accept writes again while other learners are still being backfilled.

    A returning node may lack only the last write, and another one everything. The backfills of the others restart.
    """
    if len(shard.replicas) >= min_in_sync:
        return None
    ready = tuple(boot for boot in shard.learners if boot in backfilled)
    unfinished = tuple(boot for boot in shard.learners if boot not in backfilled)
    if not unfinished or len(shard.replicas) + len(ready) < min_in_sync:
        return None
    return MoveStep(MoveKind.PROMOTION, shard.replicas + ready, unfinished)


def keeping_primary(step: MoveStep, shard: Shard) -> MoveStep | None:
    """Return the part of a change that leaves the primary in place, or None if all of it must wait.

    Learners are always promoted. If one was to replace the primary, the shard has an extra replica until a later TRIM.
    """
    if step.replicas[0] == shard.primary:
        return step
    if step.kind != MoveKind.PROMOTION:
        return None
    return step._replace(replicas=tuple(dict.fromkeys((shard.primary, *step.replicas))))


def _after_backfills(
    shard: Shard, target: tuple[int, ...], wanted: int, backfilled: AbstractSet[int], special: SpecialMembers
) -> MoveStep | None:
    """Return the next change of a shard with learners, or None while a wanted learner is still being backfilled."""
    if any(boot in target and boot not in backfilled for boot in shard.learners):
        return None
    ready = tuple(boot for boot in shard.learners if boot in backfilled)
    if not ready and not any(boot in target for boot in shard.learners):
        return MoveStep(MoveKind.TRIM, shard.replicas)  # none of the learners is still wanted
    best = _best_replicas(shard.replicas + ready, target, wanted, special)
    held = any(boot in special.on_probation and boot not in target for boot in best)
    missing = () if held else tuple(boot for boot in target if boot not in best)
    return MoveStep(MoveKind.PROMOTION, best, missing)


def _best_replicas(
    in_sync: Sequence[int], target: tuple[int, ...], wanted: int, special: SpecialMembers
) -> tuple[int, ...]:
    """Choose the replicas from `in_sync`: those in `target` first, and then others until there are `wanted`."""
    chosen = [boot for boot in target if boot in in_sync]
    others = [boot for boot in in_sync if boot not in target and boot not in special.forced]
    others.sort(key=lambda boot: (boot in special.draining, boot not in special.on_probation))
    chosen += others[: max(0, wanted - len(chosen))]
    return tuple(chosen) or tuple(in_sync)
