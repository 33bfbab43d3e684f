"""Track the shards that have no replica up, and decide when to re-create them empty (SAFETY 33).

A lost shard keeps its last list of replicas, because a member that is merely silent may return with all of the data.
The data is discarded only if the operator or the settings ask for it *and* every node that held all of it is proven
dead. A shard that is starting (see `starting_shards`) is tracked here too, but is neither called lost nor reset. Only
an operator resets a shard whose data is on the disk of a node that has stopped as planned.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet

from zkv.core.epochs import first_epoch
from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.manager.shards.planned_stops import PlannedStops
from zkv.core.manager.shards.reconfigure import is_proven_lost, reset_entry
from zkv.core.manager.shards.starting_shards import SPARED_MS, StartingShards
from zkv.core.manager.state.map_recovery import RESTART_WAIT_MS
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Member, Shard, ShardMap


class LostShards:
    """The shards that are currently lost."""

    def __init__(self, settings: ClusterSettings, log: EventLog, starting: StartingShards, stops: PlannedStops) -> None:
        self._settings = settings
        self._log = log
        self._starting = starting
        self._stops = stops
        self._logged: dict[int, bool] = {}
        """For each shard of `since_ms`, whether the last event about it said that it is starting."""
        self.is_current = False
        """False until `refresh` is called, and whenever it must be called again."""
        self.since_ms: dict[int, float] = {}
        """By lost shard, when it was lost on the awake clock."""
        self.reset_requested: set[int] = set()
        """Shards that an operator has asked to re-create in this step."""
        self._spared_ms: dict[int, float] = {}
        """By lost shard, until when it is spared from an automatic reset, on the awake clock."""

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
        self._log_changes(map, members, backfilled)
        return found

    def _log_changes(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]]
    ) -> None:
        """Log the shards that have begun to start, and those that have become lost."""
        before = self._logged
        self._logged = {number: number in self._starting.shards for number in self.since_ms}
        changed = [number for number, is_starting in self._logged.items() if before.get(number) != is_starting]
        starting = [number for number in changed if self._logged[number]]
        if starting:
            text = f"{len(starting)} shards are starting from the disks of {join_names(self._starting.names)}"
            self._log.add("starting", text, shards=len(starting), first=starting[0])
        found = [number for number in changed if not self._logged[number]]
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

    def awaited(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]]
    ) -> list[Member]:
        """Return the members that are not proven dead and may return with the data of lost shards."""
        boots = {
            boot
            for number in self.since_ms
            if number not in self._starting.shards
            for boot in possible_survivors(map, members, backfilled.get(number, set()), number)
        }
        return [member for boot, member in members.items() if boot in boots]

    def spare(self, shards: Iterable[int], awake_ms: float) -> None:
        """Postpone the automatic reset of shards whose copies await adoption, so that their nodes can restart."""
        kept = {number: ms for number, ms in self._spared_ms.items() if ms > awake_ms and number in self.since_ms}
        self._spared_ms = kept | dict.fromkeys(shards, awake_ms + SPARED_MS)

    def due_for_reset(
        self, map: ShardMap, members: Mapping[int, Member], backfilled: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> list[int]:
        """Return the lost shards to re-create now.

        All nodes with their data must be proven dead. In addition, an operator must have asked, or the settings must
        allow a reset, the grace period must have passed, and the shard must be neither starting nor spared.
        """
        requested = self.reset_requested
        self.reset_requested = set()
        stopped = self.stopped_holders(map, backfilled)
        given_up = {
            number
            for number, since_ms in self.since_ms.items()
            if number not in stopped and self._is_given_up(number, map.shards[number], members, awake_ms - since_ms)
        }
        return [
            number
            for number in sorted(self.since_ms)
            if (number in requested or number in given_up)
            and is_proven_lost(map.shards[number], members, backfilled.get(number, frozenset()))
        ]

    def stopped_holders(self, map: ShardMap, backfilled: Mapping[int, AbstractSet[int]]) -> dict[int, set[int]]:
        """Return, by lost shard, the members whose planned stops prevent its automatic reset."""
        if self._settings.on_loss != "reset" or not self.since_ms:
            return {}
        stopped = self._stops.stopped_disks()
        holders = {
            number: stopped & {*map.shards[number].replicas, *backfilled.get(number, ())} for number in self.since_ms
        }
        return {number: boots for number, boots in holders.items() if boots}

    def _is_given_up(self, number: int, shard: Shard, members: Mapping[int, Member], lost_ms: float) -> bool:
        """Return whether the settings ask for the reset of a shard that has had no replica for `lost_ms`."""
        if self._settings.on_loss != "reset" or number in self._starting.shards or number in self._spared_ms:
            return False
        if not self._starting.spared.isdisjoint(shard.replicas):
            return False
        # Without this minimum, the last node to exit in an orderly stop would receive the others' shards, empty.
        least_ms = RESTART_WAIT_MS if any(members[boot].disk for boot in shard.replicas) else 0.0
        return lost_ms >= max(least_ms, 1000 * self._settings.loss_grace_s)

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
            del self.since_ms[number], self._logged[number]
        return made


def describe_awaited(names: Iterable[str]) -> str:
    """Return a message that names the nodes that may have the data of lost shards, and says what to do."""
    known = sorted(set(names))
    return f"{join_names(known)} may still have their data: {remedy(known)}"


def describe_offers(names: Iterable[str]) -> str:
    """Return a message that names the nodes whose copies of lost shards wait for better ones, and says what to do."""
    return (
        f"the copy on {join_names(sorted(set(names)))} may lack writes, and waits for the other replicas: restart "
        "them or, if their data is gone, start empty nodes under their names"
    )


def remedy(names: Iterable[str]) -> str:
    """Return advice on silent nodes whose data is needed, worded as the end of a sentence."""
    known = sorted(set(names))
    them = "it" if len(known) == 1 else "them"
    they_are = "it is" if len(known) == 1 else "they are"
    return f"bring {them} back or, if {they_are} permanently gone, run zkv admin declare-dead {join_names(known, ' ')}"


def possible_survivors(
    map: ShardMap, members: Mapping[int, Member], backfilled: AbstractSet[int], shard: int
) -> list[int]:
    """Return the members that held all of a shard's data and are not proven dead."""
    return [boot for boot in (*map.shards[shard].replicas, *sorted(backfilled)) if members[boot].state != DEAD]
