"""Determines the cluster's health: how many shards are not as they should be, and whether that can be repaired.

- *unavailable*: some shard has no copy that is up, or the operator's placement gives it no holder;
- *healing*: some shard is not served by its primary yet, or has too few copies and gets more;
- *degraded*: some shard has too few copies, and there is no node that could take another. STATUS also
  reports this state while a node has trouble with its disk;
- *healthy*: none of these. Shards may still move for balance, which interrupts each for a moment but costs no copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from zkv.core.placement.layout import Layout
from zkv.core.shardmap import UP, Member, ShardMap

RepairCheck = Callable[[int, frozenset[int]], bool]
"""(shard, members that are up and hold it) -> whether a node could take another copy."""


class HealthReport(NamedTuple):
    """The cluster's health, with counts of shards."""

    health: str
    inactive: int = 0
    """Shards whose primary has not reported that it serves them."""
    lost: int = 0
    """No copy is up, though there should be one."""
    withheld: int = 0
    short: int = 0
    """Shards with fewer in-sync copies that are up than there should be."""
    moving: int = 0
    """Shards with learners."""


def assess_health(
    map: ShardMap,
    members: Collection[Member],
    active: Sequence[int],
    graceful: AbstractSet[int],
    wanted: Callable[[int], int],
    can_repair: RepairCheck,
) -> HealthReport:
    """The health of the cluster.

    `graceful`: shards that have just moved for balance with all their copies, so they may be inactive for a moment;
    `wanted(shard)`: copies it should have; `can_be_mended(shard, living)`: whether a node could take another copy of
    it, if `living` are up and hold one.
    """
    if not map.version:
        return HealthReport("forming")
    up = {member.boot for member in members if member.state == UP}
    living: dict[tuple[int, ...], frozenset[int]] = {}
    unserved = inactive = lost = withheld = short = moving = 0
    repairing = False
    for number, shard in enumerate(map.shards):
        alive = living.get(shard.replicas)
        if alive is None:
            alive = living[shard.replicas] = frozenset(up.intersection(shard.replicas))
        moving += bool(shard.learners)
        if shard.withheld:
            withheld += 1
            continue
        if active[number] != shard.epoch or shard.replicas[0] not in up:
            inactive += 1
            unserved += number not in graceful
        if len(alive) < wanted(number):
            short += 1
            lost += not alive
            repairing = repairing or bool(alive and (shard.learners or can_repair(number, alive)))
    health = "healthy"
    if lost or withheld:
        health = "unavailable"
    elif unserved:
        health = "healing"
    elif short:
        health = "healing" if repairing else "degraded"
    return HealthReport(health, inactive, lost, withheld, short, moving)


def make_repair_check(eligible: Collection[Member], layout: Layout | None) -> RepairCheck:
    """Make a `RepairCheck`. Another copy can go to any of `holders`, or with a `layout` to those that it names for the
    shard."""
    if layout is None:
        boots = {member.boot for member in eligible}
        return lambda _, living: not boots <= living
    names = {member.name: member.boot for member in eligible}
    return lambda number, living: any(names.get(name, 0) not in (0, *living) for name in layout.shards[number])


class GracefulMoves:
    """Shards that moved for balance and are not active yet. After `patience_ms` this counts as a fault."""

    def __init__(self, timeout_ms: float) -> None:
        self._timeout_ms = timeout_ms
        self.since_ms: dict[int, float] = {}

    def begin(self, shards: Iterable[int], now_ms: float) -> None:
        """`shards` have just moved."""
        self.since_ms.update(dict.fromkeys(shards, now_ms))

    def end(self, shards: Iterable[int]) -> None:
        """`shards` are active, or have changed for another reason."""
        for number in shards:
            self.since_ms.pop(number, None)

    def expire(self, now_ms: float) -> bool:
        """Drop shards that have been inactive for too long. Returns whether there were any."""
        late = [number for number, since_ms in self.since_ms.items() if now_ms - since_ms > self._timeout_ms]
        self.end(late)
        return bool(late)
