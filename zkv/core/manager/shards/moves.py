"""Computes the next step of one shard towards its target (pure).

A copy moves in two steps, each with a new epoch. First the new holder becomes a learner. Once it is filled it joins the
set; in the same step members that are not wanted any more leave, and the primary changes if necessary
(SAFETY 1, 20, 22). So no step reduces the in-sync copies below the wanted number.

Each new epoch interrupts the shard for a moment, and starts all its fills again from empty. Therefore nothing changes
while a learner that is still wanted is being filled; all ready learners join together; and the order of backups is left
as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import NamedTuple

from zkv.core.shardmap import Shard


class MoveKind(Enum):
    """Why a shard changes."""

    REPAIR = "learners for copies that are lacking"
    MOVE = "learners for copies that are to be elsewhere"
    PROMOTION = "filled learners join"
    TRIM = "whoever is not wanted leaves"
    HANDOVER = "another member becomes primary"


class MoveStep(NamedTuple):
    """The members of the next entry."""

    kind: MoveKind
    replicas: tuple[int, ...]
    learners: tuple[int, ...] = ()


class SpecialMembers(NamedTuple):
    """Members that are treated differently."""

    on_probation: AbstractSet[int] = frozenset()
    """They are on probation: they keep their copies and get no new ones."""
    draining: AbstractSet[int] = frozenset()
    """They are drained, and leave first."""
    forced: AbstractSet[int] = frozenset()
    """They leave even if a copy is lost with them."""


def next_step(
    shard: Shard, target: tuple[int, ...], wanted: int, backfilled: AbstractSet[int], special: SpecialMembers
) -> MoveStep | None:
    """The next change; None if there is none before a fill ends.

    `target`: the members that should hold the shard, the primary first; fewer than `wanted` if not enough are up.
    `wanted`: how many copies it should have. `filled`: learners reported filled under the present epoch. The shard must
    be active, with all replicas up.
    """
    if not target:
        return None
    if shard.learners:
        return _after_backfills(shard, target, wanted, backfilled, special)
    replicas = shard.replicas
    missing = tuple(boot for boot in target if boot not in replicas)
    held = any(boot in special.on_probation and boot not in target for boot in replicas)
    if missing and len(replicas) < wanted:
        return MoveStep(MoveKind.REPAIR, replicas, missing[: wanted - len(replicas)] if held else missing)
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


def _after_backfills(
    shard: Shard, target: tuple[int, ...], wanted: int, backfilled: AbstractSet[int], special: SpecialMembers
) -> MoveStep | None:
    """The step after the fills; None while a learner that is still wanted is not filled."""
    if any(boot in target and boot not in backfilled for boot in shard.learners):
        return None
    ready = tuple(boot for boot in shard.learners if boot in backfilled)
    if not ready and not any(boot in target for boot in shard.learners):
        return MoveStep(MoveKind.TRIM, shard.replicas)  # no learner is wanted any more
    best = _best_replicas(shard.replicas + ready, target, wanted, special)
    held = any(boot in special.on_probation and boot not in target for boot in best)
    missing = () if held else tuple(boot for boot in target if boot not in best)
    return MoveStep(MoveKind.PROMOTION, best, missing)


def _best_replicas(
    in_sync: Sequence[int], target: tuple[int, ...], wanted: int, special: SpecialMembers
) -> tuple[int, ...]:
    """The best set that `in_sync` allows: members of `target`, and others up to `wanted`."""
    chosen = [boot for boot in target if boot in in_sync]
    others = [boot for boot in in_sync if boot not in target and boot not in special.forced]
    others.sort(key=lambda boot: (boot in special.draining, boot not in special.on_probation))
    chosen += others[: max(0, wanted - len(chosen))]
    return tuple(chosen) or tuple(in_sync)
