"""Bring together what the manager knows about the shards that have no replica up (SAFETY 33, 35, 67).

Four components each know a part: which shards are lost, which of them are only starting, which nodes have returned with
a replica's data, and which have stale copies. This module keeps them in step, and answers the questions that need
several of them.
"""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.departures import Departures
from zkv.core.manager.membership.roster import Roster
from zkv.core.manager.shards.disk_rejoin import DiskRejoin
from zkv.core.manager.shards.lost_shards import LostShards
from zkv.core.manager.shards.planned_stops import PlannedStops
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.stale_offers import Offer, StaleOffers
from zkv.core.manager.shards.starting_shards import StartingShards, expected_after_restart
from zkv.core.manager.state.map_recovery import MapRecovery
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


class Losses:
    """The lost and the starting shards, and the copies from which they may continue."""

    def __init__(
        self,
        settings: ClusterSettings,
        log: EventLog,
        roster: Roster,
        reports: PrimaryReports,
        recovery: MapRecovery,
        stops: PlannedStops,
        departures: Departures,
    ) -> None:
        self._roster = roster
        self._reports = reports
        self._recovery = recovery
        self.starting = StartingShards()
        self.lost = LostShards(settings, log, self.starting, stops)
        self.stale_offers = StaleOffers()
        self.disk_rejoin = DiskRejoin(self.stale_offers, departures)

    def record_backfilled(self, shards: Iterable[int]) -> None:
        """Record that a learner has all data of `shards`, so that they may no longer be lost."""
        if not self.lost.since_ms.keys().isdisjoint(shards):
            self.lost.is_current = False

    def update_starting(self, map: ShardMap) -> bool:
        """Determine which shards are starting, and return whether they have changed."""
        roster = self._roster
        rejoin = self.disk_rejoin
        rejoin.forget_readers(roster.is_retired, roster.awake_ms)
        roster.absences.review(rejoin.reading(roster.awake_ms), roster.awake_ms)
        returning = rejoin.returning(roster.members, roster.awake_ms)
        if self._recovery.expects_restarts:
            returning |= expected_after_restart(roster.members)
        self.starting.update_spared(roster.members, returning, rejoin.offered(roster.members), roster.awake_ms)
        has_changed = self.starting.update(map, roster.members, self._reports.maybe_backfilled, returning)
        if has_changed:
            self.lost.is_current = False
        return has_changed

    def stale_holders(self) -> list[int]:
        """Return the members that have reported a stale copy of a lost shard, and may still run."""
        return self.stale_offers.holders(self.lost.since_ms, self._roster.members)

    def awaits_offers(self) -> bool:
        """Return whether a node is on its way back with a member's data, and has not offered that data yet."""
        members = self._roster.members
        returning = self.disk_rejoin.returning(members, self._roster.awake_ms)
        return bool(returning - self.disk_rejoin.offered(members))

    def offers_for(self, map: ShardMap, shard: int) -> list[str]:
        """Return the names of the running nodes that offer a copy of a lost shard, which is not used yet."""
        holders = {*map.shards[shard].replicas, *self._reports.backfilled.get(shard, ())}
        return self.disk_rejoin.offering(shard, holders, self._roster.members)

    def copies_of(self, map: ShardMap, shard: int) -> list[Offer]:
        """Return the copies of a lost shard that an operator can adopt (SAFETY 67)."""
        members = self._roster.members
        return self.stale_offers.of(shard, members) + self.disk_rejoin.waiting(shard, map.shards[shard], members)

    def knows_copies_of(self, map: ShardMap, shard: int) -> bool:
        """Return whether every running node with a copy of a lost shard has reported it, knowing that it is lost."""
        are_current = all(self.stale_offers.is_current(offer.boot, map) for offer in self.copies_of(map, shard))
        is_pending = self.disk_rejoin.has_unreported_copy(shard, map.shards[shard], self._roster.members)
        return self._recovery.is_done and are_current and not is_pending

    def restored_holders(self, shard: int) -> list[str]:
        """Return the names of the nodes that have a lost shard in a backup or a copied directory, for adoption."""
        members = self._roster.members
        return sorted(members[boot].name for boot, copy in self.stale_offers.of(shard, members) if copy.is_restored)
