"""Follow each node that stops as planned, from its STOP until it has returned or is no longer awaited (SAFETY 72).

1. The manager listens briefly, to learn which other nodes are alive and which are stopping too.
2. A few maps take the node out of all shards that have an heir (`handover`). Once they are active, the node may exit.
3. While the node is awaited, the scheduler plans as if it still had its shards, so nothing is copied in its place.
4. A new process with the node's name takes its place in that plan, and so gets the same shards in the same roles.

The stops are stored, because the manager's machine may be the one that reboots. A new manager starts the wait again.
After the wait, the stop of a node with a disk is stored without its places for as long as the node is a member, because
it spares the node's lost shards from an automatic reset (SAFETY 33).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from math import ceil
from typing import Any, Final

from zkv.core.derived_timers import handover_ms
from zkv.core.manager.effects import StoredStop
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.disk_reports import DiskRanks
from zkv.core.manager.membership.roster import Roster, label
from zkv.core.manager.shards.handover import Heirs, hand_over
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.scheduler import CHANGES_PER_MAP
from zkv.core.manager.shards.starting_shards import expected_after_restart
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap

GATHER_MS: Final = 100.0
"""Nodes that announce their stops within this time hand nothing over to each other."""
WAVES: Final = 4
WAVE_MS: Final = 150.0
"""A handover takes up to `WAVES` maps at this interval, because calls wait while nodes install a large change."""
RETURN_MS: Final = 15_000.0
"""How long a node is awaited after its stop, or after its last report of a replay. This is half of the time for which
programs wait for a healthy cluster by default, because the node may have stopped for good.
"""
REPLAY_MS: Final = 600_000.0
"""How long after its stop a node is awaited at most, even if it is still replaying its WAL."""


@dataclass
class _Stop:
    """The progress of one stop. Times are on the awake clock."""

    stored: StoredStop
    since_ms: float
    until_ms: float
    is_asking: bool = False
    """Whether a STOP has arrived that `hand_over` has not considered."""
    is_handed_over: bool = False


class PlannedStops:
    """The nodes that are stopping or awaited. `Roster.stopping` has their boot ids."""

    def __init__(
        self, stored: tuple[StoredStop, ...], roster: Roster, log: EventLog, settings: ClusterSettings
    ) -> None:
        self.settings = settings
        """They have the timers of the map, by which a stopping node sets its deadline."""
        self._roster = roster
        self._log = log
        self._stored = stored
        known = [stop for stop in stored if stop.boot in roster.members]
        self._stops = {stop.boot: _Stop(stop, 0.0, RETURN_MS) for stop in known if stop.places}
        self._announced = {stop.boot for stop in known}
        """The members that have sent STOP, including those that are no longer awaited."""
        roster.stopping = self._stops
        self._next_wave_ms = 0.0
        self.handover_version = 0
        """The version of the last map that has handed over shards."""

    def take_changed(self) -> tuple[StoredStop, ...] | None:
        """Return the stops if they have changed since the last call. The caller must store them."""
        stops = [stop.stored for stop in self._stops.values()]
        if self._announced:
            self._announced = set(filter(self._has_disk, self._announced))
            stops += [StoredStop(boot, ()) for boot in sorted(self._announced - self._stops.keys())]
        before = self._stored
        self._stored = tuple(stops)
        return None if self._stored == before else self._stored

    def stopped_disks(self) -> set[int]:
        """Return the members with a disk that have stopped as planned, and under whose name no node is up."""
        if not self._announced:
            return set()
        return self._announced & expected_after_restart(self._roster.members)

    def _has_disk(self, boot: int) -> bool:
        member = self._roster.members.get(boot)
        return member is not None and member.disk

    # --- the handover -------------------------------------------------------------------------------------------------

    def record(self, member: Member, map: ShardMap) -> None:
        """Record a member's STOP."""
        boot = member.boot
        awake_ms = self._roster.awake_ms
        if boot not in self._stops:
            held = [(number, (*shard.replicas, *shard.learners)) for number, shard in enumerate(map.shards)]
            places = tuple((number, boots.index(boot)) for number, boots in held if boot in boots)
            self._stops[boot] = _Stop(StoredStop(boot, places), awake_ms, awake_ms + RETURN_MS)
            self._log_event(member, "is stopping")
        self._stops[boot].is_asking = True
        self._announced.add(boot)

    def hand_over(self, map: ShardMap, reports: PrimaryReports, fresh: set[int], disks: DiskRanks) -> dict[int, Shard]:
        """Return the entries that take the nodes which have just sent STOP out of their shards."""
        roster = self._roster
        members = self._roster.members
        asking = {boot: stop for boot, stop in self._stops.items() if stop.is_asking}
        if not asking or roster.awake_ms < self._next_wave_ms:
            return {}
        since_ms = max(stop.since_ms for stop in asking.values())
        others = fresh - self._stops.keys()
        heard = {boot for boot in others if roster.was_heard_after(boot, since_ms)}
        listen_ms = handover_ms(self.settings) / 2  # the longest wait to hear from all other members
        wait_ms = GATHER_MS if heard == others else listen_ms
        is_due = roster.awake_ms - since_ms >= wait_ms
        for stop in asking.values():
            stop.is_asking = False
        if not is_due:
            return {}
        logging = {boot for boot in heard - disks.paused if members[boot].disk and disks.any_logs((boot,))}
        last_choice = roster.excluded.union(disks.ranks, (boot for boot in heard if members[boot].draining))
        changes = hand_over(map, members, reports, asking.keys(), Heirs(heard, logging, last_choice))
        if changes:
            self.handover_version = map.version + 1
        limit = max(CHANGES_PER_MAP, ceil(len(map.shards) / WAVES))
        if len(changes) > limit:
            self._next_wave_ms = roster.awake_ms + WAVE_MS
            return dict(islice(changes.items(), limit))
        for stop in asking.values():
            stop.is_handed_over = True
        return changes

    def may_exit(self, boot: int, map: ShardMap, active: Sequence[int]) -> bool:
        """Return whether the shards that a stopping node has left are served without it, and so without a manager."""
        stop = self._stops[boot]
        if not stop.is_handed_over:
            return False
        for number, _ in stop.stored.places:
            shard = map.shards[number]
            if shard.withheld or boot in shard.replicas:
                continue  # it was not handed over
            if active[number] != shard.epoch:
                return False
        return True

    # --- the wait -----------------------------------------------------------------------------------------------------

    def review(self, map: ShardMap, reading: Container[str], dismissed: Container[str], min_in_sync: int) -> None:
        """End the waits that have become too long, risky or pointless. `reading` nodes are replaying their WALs."""
        members = self._roster.members
        awake_ms = self._roster.awake_ms
        up = {boot for boot, member in members.items() if member.state == UP}
        for member, stop in self._awaited():
            if member.name in reading:
                stop.until_ms = min(awake_ms + RETURN_MS, stop.since_ms + REPLAY_MS)
            copies = [len(up.intersection(map.shards[number].replicas)) for number, _ in stop.stored.places]
            if not (member.disk and copies) or member.name in dismissed:
                del self._stops[member.boot]
            elif min(copies) < max(2, min_in_sync):
                self._give_up(member, "a shard has too few copies")
            elif awake_ms >= stop.until_ms:
                self._give_up(member, "it has not returned in time")

    def end_waits(self) -> None:
        """Stop waiting for all nodes that have exited."""
        for member, _ in self._awaited():
            self._give_up(member, "an operator has asked for a rebalance")

    def status(self) -> list[dict[str, Any]]:
        """Return the field "stopped_nodes" of STATUS."""
        awake_ms = self._roster.awake_ms
        return [
            {"name": member.name, "shards": len(stop.stored.places), "wait_ms": max(0, round(stop.until_ms - awake_ms))}
            for member, stop in self._awaited()
            if member.disk
        ]

    def _awaited(self) -> Iterable[tuple[Member, _Stop]]:
        stops = ((self._roster.members[boot], stop) for boot, stop in self._stops.items())
        return [(member, stop) for member, stop in stops if member.state != UP and not self._successor(member.boot)]

    def _give_up(self, member: Member, why: str) -> None:
        del self._stops[member.boot]
        self._log_event(member, f"is not awaited: {why}")

    def _log_event(self, member: Member, text: str) -> None:
        self._log.add("stop", f"{label(member)} {text}", node=member.name, boot=f"{member.boot:016x}")

    # --- the return ---------------------------------------------------------------------------------------------------

    def _successor(self, boot: int) -> int | None:
        """Return the boot id of a later process of the same node, if one is up or has stopped as planned."""
        named = self._roster.find("name", self._roster.members[boot].name)
        position = [member.boot for member in named].index(boot)
        later = named[position + 1 :]
        return next((other.boot for other in later[::-1] if other.state == UP or other.boot in self._stops), None)

    def absent(self) -> list[Member]:
        """Return the members for which the scheduler should plan although they cannot receive shards."""
        names = {member.name for member in self._roster.eligible_members()}
        members = (self._roster.members[boot] for boot in self._stops if not self._successor(boot))
        return [member for member in members if member.name not in names]

    def as_if_present(self, map: ShardMap, wanted: Callable[[int], int]) -> ShardMap:
        """Return `map` with each node or its successor in its former places, unless another node has filled them."""
        shards = list(map.shards)
        for former, stop in reversed(self._stops.items()):
            boot = self._successor(former) or former
            for number, place in stop.stored.places:
                shard = shards[number]
                held = (*shard.replicas, *shard.learners)
                if boot not in held and len(held) < wanted(number):
                    shards[number] = shard._replace(replicas=(*shard.replicas[:place], boot, *shard.replicas[place:]))
        return ShardMap(map.cluster, map.version, map.members, tuple(shards))

    def forget_returned(self) -> None:
        """Forget the nodes that have a successor. Call this when the scheduler's target includes the successors."""
        for boot in list(filter(self._successor, self._stops)):
            del self._stops[boot]
