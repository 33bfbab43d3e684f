"""Track the shards that have no replica up, and decide when to re-create them empty (SAFETY 33).

A lost shard keeps its last list of replicas, because a member that is merely silent may return with all of the data.
The data is discarded only if the operator or the settings ask for it *and* every node that held all of it is proven
dead.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet

from zkv.core.epochs import first_epoch
from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.manager.shards.reconfigure import is_proven_lost, reset_entry
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Member, Shard, ShardMap


class LostShards:
    """The shards that are currently lost."""

    def __init__(self, settings: ClusterSettings, log: EventLog) -> None:
        self._settings = settings
        self._log = log
        self.is_current = False
        """False until `refresh` is called, and whenever it must be called again."""
        self.since_ms: dict[int, float] = {}
        """By lost shard, when it was lost on the awake clock."""
        self.reset_requested: set[int] = set()
        """Shards that an operator has asked to re-create in this step."""

    def refresh(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> list[int]:
        """Determine which shards are lost, and return those that were not lost before."""
        self.is_current = True
        up = {boot for boot, member in members.items() if member.state == UP}
        all_down = {replicas: up.isdisjoint(replicas) for replicas in {shard.replicas for shard in map.shards}}
        if not self.since_ms and not any(all_down.values()):
            return []
        lost = {
            number
            for number, shard in enumerate(map.shards)
            if all_down[shard.replicas] and up.isdisjoint(backfilled.get(number, ()))
        }
        found = sorted(lost - self.since_ms.keys())
        self.since_ms = {number: self.since_ms.get(number, awake_ms) for number in sorted(lost)}
        if found:
            text = f"{len(found)} shards are UNAVAILABLE: none of their replicas is up"
            awaited = self.awaited(map, members, backfilled)
            on_disk = {members[boot] for number in found for boot in map.shards[number].replicas if members[boot].disk}
            if on_disk:
                names = join_names(sorted({member.name for member in on_disk}))
                text += f"; their data is on the disks of {names}: restart those nodes"
            elif awaited:
                text += f"; {describe_awaited([member.name for member in awaited])}"
            self._log.add("lost", text, shards=len(found), first=found[0])
        return found

    def awaited(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]]
    ) -> list[Member]:
        """Return the members that are not proven dead and may return with the data of lost shards."""
        boots = {
            boot
            for number in self.since_ms
            for boot in possible_survivors(map, members, backfilled.get(number, set()), number)
        }
        return [member for boot, member in members.items() if boot in boots]

    def due_for_reset(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> list[int]:
        """Return the lost shards to re-create now.

        All nodes with their data must be proven dead. In addition, an operator must have asked, or the settings must
        allow a reset and the grace period must have passed.
        """
        requested, self.reset_requested = self.reset_requested, set()
        before_ms = awake_ms - 1000 * self._settings.loss_grace_s
        automatic = self._settings.on_loss == "reset"
        return [
            number
            for number, since_ms in sorted(self.since_ms.items())
            if (
                number in requested
                or (automatic and since_ms <= before_ms and not _on_disks(map.shards[number], members))
            )
            and is_proven_lost(map.shards[number], members, backfilled.get(number, frozenset()))
        ]

    def reset(
        self, map: ShardMap, members: Mapping[int, Member], due: Sequence[int], target: Sequence[tuple[int, ...]]
    ) -> dict[int, Shard]:
        """Return entries that re-create the shards in `due`, empty, on their `target` nodes. Shards without a target
        are skipped.

        Their epochs start no lower than those of a new cluster would. If the map was restored from an old backup, dead
        nodes may have used later epochs than it shows.
        """
        least = first_epoch(self._log.wall_ms)
        made = {
            number: reset_entry(map.shards[number], map.version + 1, members, target[number], least)
            for number in due
            if target[number]
        }
        if made:
            text = f"DATA LOSS: {len(made)} shards were re-created empty because all their replicas are dead"
            self._log.add("reset", text, shards=len(made), first=min(made))
        for number in made:
            del self.since_ms[number]
        return made


def _on_disks(shard: Shard, members: Mapping[int, Member]) -> bool:
    """Return whether a dead replica may return with the data on its disk."""
    return any(members[boot].disk for boot in shard.replicas)


def describe_awaited(names: Iterable[str]) -> str:
    """Return a message that names the nodes that may have the data of lost shards, and says what to do."""
    known = sorted(set(names))
    return f"{join_names(known)} may still have their data: {remedy(known)}"


def remedy(names: Iterable[str]) -> str:
    """Return advice on silent nodes whose data is needed, worded as the end of a sentence."""
    known = sorted(set(names))
    them, have = ("it", "it is") if len(known) == 1 else ("them", "they are")
    return f"bring {them} back or, if {have} permanently gone, run zkv admin declare-dead {join_names(known, ' ')}"


def possible_survivors(
    map: ShardMap, members: Mapping[int, Member], backfilled: AbstractSet[int], shard: int
) -> list[int]:
    """Return the members that held all of a shard's data and are not proven dead."""
    return [boot for boot in (*map.shards[shard].replicas, *sorted(backfilled)) if members[boot].state != DEAD]
