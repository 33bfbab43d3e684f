"""Finds shards without a copy that is up, and decides whether to create them anew, empty (SAFETY 33).

A lost shard keeps its last set, as a member that is only silent may come back with all of the data. The data is given
up only if the operator or the settings say so *and* every node that had all of it is proven dead.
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
    """The shards that are lost at present."""

    def __init__(self, settings: ClusterSettings, log: EventLog) -> None:
        self._settings = settings
        self._log = log
        self.is_current = False
        """Whether `look` has been called yet."""
        self.since_ms: dict[int, float] = {}
        """shard -> since when it is lost, on the awake clock."""
        self.reset_requested: set[int] = set()
        """Shards that the operator wants to create anew, now."""

    def refresh(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> list[int]:
        """Find out which shards are lost. Returns those that have just been lost."""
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
            text = f"{len(found)} shards are UNAVAILABLE: none of those that had their data is up"
            awaited = self.awaited(map, members, backfilled)
            on_disk = {members[boot] for number in found for boot in map.shards[number].replicas if members[boot].disk}
            if on_disk:
                names = join_names(sorted({member.name for member in on_disk}))
                text += f"; their data is on the disks of {names}: start them again"
            elif awaited:
                text += f"; {describe_awaited([member.name for member in awaited])}"
            self._log.add("lost", text, shards=len(found), first=found[0])
        return found

    def awaited(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]]
    ) -> list[Member]:
        """Members that may come back with the data of lost shards: they are not proven dead."""
        boots = {
            boot
            for number in self.since_ms
            for boot in possible_survivors(map, members, backfilled.get(number, set()), number)
        }
        return [member for boot, member in members.items() if boot in boots]

    def due_for_reset(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> list[int]:
        """Lost shards to create anew: all nodes with their data are proven dead, and an operator asked for it, or the
        settings allow it after a grace period."""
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
        """Entries that create the shards of `due` empty, on their `target` if that is not empty.

        Their epochs start where those of a new cluster would, or later. If our map comes from an old copy, dead nodes
        may have used later epochs than it says.
        """
        least = first_epoch(self._log.wall_ms)
        made = {
            number: reset_entry(map.shards[number], map.version + 1, members, target[number], least)
            for number in due
            if target[number]
        }
        if made:
            text = f"DATA LOSS: {len(made)} shards are created anew, empty: all that held their data are dead"
            self._log.add("reset", text, shards=len(made), first=min(made))
        for number in made:
            del self.since_ms[number]
        return made


def _on_disks(shard: Shard, members: Mapping[int, Member]) -> bool:
    """Whether some dead member may come back with the data."""
    return any(members[boot].disk for boot in shard.replicas)


def describe_awaited(names: Iterable[str]) -> str:
    """Text that names nodes with data of lost shards, and a remedy."""
    known = sorted(set(names))
    return f"{join_names(known)} may still have their data: {remedy(known)}"


def remedy(names: Iterable[str]) -> str:
    """What an operator can do about silent nodes whose data is missing, as the end of a sentence."""
    known = sorted(set(names))
    them, have = ("it", "it has") if len(known) == 1 else ("them", "they have")
    return f"bring {them} back, or if {have} ended for good: zkv-admin declare-dead {join_names(known, ' ')}"


def possible_survivors(
    map: ShardMap, members: Mapping[int, Member], backfilled: AbstractSet[int], shard: int
) -> list[int]:
    """Members that had all of a shard's data and are not proven dead."""
    return [boot for boot in (*map.shards[shard].replicas, *sorted(backfilled)) if members[boot].state != DEAD]
