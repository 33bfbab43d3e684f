"""Compute how shard entries change when nodes stop as planned (SAFETY 72). These functions keep no state.

A stopping node leaves a shard only if the shard has an *heir*: a replica that stays, that has been heard since the stop
was announced, and that has a working WAL if the stopping node has one. Otherwise the entry continues to name the node,
so that its disk counts when it returns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.reconfigure import LAST_CHOICE_PENALTY, next_entry
from zkv.core.placement.initial import successor
from zkv.core.shardmap import Member, Shard, ShardMap


class Heirs(NamedTuple):
    """The members to which a stopping node may leave its shards."""

    heard: AbstractSet[int]
    """Those that are not stopping, and have been heard since the stop was announced."""
    logging: AbstractSet[int]
    """Those of them that have a working WAL."""
    last_choice: AbstractSet[int]
    """Members that become primary only if no other can."""


def has_heir(staying: Sequence[int], leaving: Iterable[Member], heirs: Heirs) -> bool:
    """Return whether the `staying` replicas of a shard can do without the `leaving` ones."""
    able = heirs.logging if any(member.disk for member in leaving) else heirs.heard
    return not able.isdisjoint(staying)


def hand_over(
    map: ShardMap, members: Mapping[int, Member], reports: PrimaryReports, stopping: AbstractSet[int], heirs: Heirs
) -> dict[int, Shard]:
    """Return the entries of the next map for the shards that can do without the `stopping` members."""
    changes = {}
    load = Counter(shard.primary for shard in map.shards)
    load.update(dict.fromkeys(heirs.last_choice, LAST_CHOICE_PENALTY))
    for number, shard in enumerate(map.shards):
        if shard.withheld or stopping.isdisjoint((*shard.replicas, *shard.learners)):
            continue
        # The new epoch would restart the backfills that are complete, so those learners are promoted.
        in_sync = (*shard.replicas, *(boot for boot in shard.learners if boot in reports.backfilled.get(number, ())))
        staying = successor(in_sync, stopping, set(in_sync) - heirs.heard, load)
        if staying and has_heir(staying, (members[boot] for boot in in_sync if boot in stopping), heirs):
            load[shard.primary] -= 1
            load[staying[0]] += 1
            learners = tuple(boot for boot in shard.learners if boot not in in_sync and boot not in stopping)
            changes[number] = next_entry(shard, map.version + 1, members, reports.active[number], staying, learners)
    return changes


def without_absent(
    target: tuple[int, ...], shard: Shard, absent: AbstractSet[int], avoided: Container[int]
) -> tuple[int, ...]:
    """Return the part of a shard's target that can be reached while the `absent` members are away.

    The substitute of an absent primary keeps that role, unless it is `avoided`. A shard that still has an absent
    replica gets no target, because only `hand_over` may remove that replica.
    """
    if not absent.isdisjoint(shard.replicas):
        return ()
    if absent.isdisjoint(target):
        return target
    present = [boot for boot in target if boot not in absent]
    if target[0] in absent and shard.primary not in avoided:
        present.sort(key=lambda boot: boot != shard.primary)
    return tuple(present)
