"""Tell the shards that are *starting* from those that are lost (SAFETY 33).

Neither kind has a replica that is up. A shard is starting while a node that held all of it is on its way back: the node
is replaying its WAL, it has joined and waits for the other replicas, or the manager has only just started, as it does
when the whole cluster restarts. Each of these signs expires, so a shard whose nodes do not arrive becomes lost.

A node may only have stalled, however, so such a shard is *spared* from an automatic reset for a while longer.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from zkv.core.shardmap import UP, Member, ShardMap

SPARED_MS: Final = 60_000.0
"""How long a member is still expected after the last sign of its return."""


class StartingShards:
    """The shards that are starting, as of the last `update`."""

    def __init__(self) -> None:
        self.shards: frozenset[int] = frozenset()
        self.names: list[str] = []
        """The sorted names of the nodes that these shards are waiting for."""
        self._inputs: object = None
        """What `shards` was computed from. It rarely changes, and the computation visits every shard."""
        self.spared: set[int] = set()
        """The members whose data was returning within `SPARED_MS`, and may still arrive."""
        self._returning_ms: dict[int, float] = {}
        """By member, when its data was last returning, on the awake clock."""

    def update_spared(
        self, members: Mapping[int, Member], returning: AbstractSet[int], offered: AbstractSet[int], awake_ms: float
    ) -> None:
        """Find the spared members. A member is not spared once its node is up again and has not `offered` its data."""
        recent = {boot: ms for boot, ms in self._returning_ms.items() if awake_ms - ms < SPARED_MS}
        recent |= dict.fromkeys(returning, awake_ms)
        self._returning_ms = recent
        if recent:
            self.spared = recent.keys() & (expected_after_restart(members) | offered)
        else:
            self.spared = set()

    def update(
        self,
        map: ShardMap,
        members: Mapping[int, Member],
        backfilled: Mapping[int, AbstractSet[int]],
        returning: AbstractSet[int],
    ) -> bool:
        """Find the starting shards, given the members whose data is `returning`. Return whether they have changed."""
        up: set[int] = set()
        inputs = None  # while no data is returning, the result depends on nothing else
        if returning:
            up = {boot for boot, member in members.items() if member.state == UP}
            inputs = (map.version, up, returning)
        if inputs == self._inputs:
            return False
        self._inputs = inputs
        awaited = {}
        for number, shard in enumerate(map.shards):
            if up.isdisjoint(shard.replicas):
                holders = returning & {*shard.replicas, *backfilled.get(number, ())}
                if holders:
                    awaited[number] = holders
        before = self.shards
        self.shards = frozenset(awaited)
        self.names = sorted({members[boot].name for holders in awaited.values() for boot in holders})
        return self.shards != before


def expected_after_restart(members: Mapping[int, Member]) -> set[int]:
    """Return the members that have a disk, and under whose name no node is up."""
    back = {member.name for member in members.values() if member.state == UP}
    return {boot for boot, member in members.items() if member.disk and member.name not in back}
