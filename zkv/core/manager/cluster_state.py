"""Hold what the manager knows about its cluster: the shard map, the members, and the work in progress.

A `ClusterState` is built from a `StoredState`. When the manager adopts a member's map, it replaces the whole object, so
nothing that was derived from the old map survives.
"""

from __future__ import annotations

from zkv.core.manager.admin.backup_reports import BackupReports
from zkv.core.manager.admin.durations import DurationTracker
from zkv.core.manager.admin.gateway_reports import GatewayReports
from zkv.core.manager.admin.health import GracefulMoves, HealthReport, assess_health, make_repair_check, move_timeout_ms
from zkv.core.manager.admin.preview import PlanPreview
from zkv.core.manager.admin.stall_reports import StallReports
from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.manager.effects import StoredState, count_resets
from zkv.core.manager.event_log import CLIENT_EVENT_EVERY_MS, CLIENT_EVENTS_BURST, EventLog
from zkv.core.manager.idle_mode import IdleMode
from zkv.core.manager.membership.departures import Departures
from zkv.core.manager.membership.disk_reports import HEALTHY
from zkv.core.manager.membership.memory_reports import MemoryReports
from zkv.core.manager.membership.roster import LivenessVerdict, Roster
from zkv.core.manager.membership.user_sync import UserSync
from zkv.core.manager.quotas.allocator import Allocator
from zkv.core.manager.quotas.policy_sync import PolicySync
from zkv.core.manager.shards.disk_rejoin import DiskRejoin
from zkv.core.manager.shards.lost_shards import LostShards
from zkv.core.manager.shards.memory_pressure import MemoryPressure
from zkv.core.manager.shards.moves import SpecialMembers
from zkv.core.manager.shards.outliers import Cluster, Outliers
from zkv.core.manager.shards.placement_source import PlacementSource
from zkv.core.manager.shards.planned_stops import PlannedStops
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.reconfigure import referenced, subset_violation
from zkv.core.manager.shards.scheduler import ClusterView, Scheduler
from zkv.core.manager.shards.stale_offers import Offer, StaleOffers
from zkv.core.manager.shards.starting_shards import StartingShards, expected_after_restart
from zkv.core.manager.state.diverged_nodes import DivergedNodes
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS, MapRecovery
from zkv.core.manager.state.timer_change import TimerChange
from zkv.core.protocol.messages import Active, Filled
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Delta
from zkv.core.transport.token_bucket import TokenBuckets


class ClusterState:
    """The shard map and the components that depend on it. Only `apply` changes the map."""

    def __init__(
        self,
        stored: StoredState,
        log: EventLog,
        now_ms: float,
        *,
        is_new: bool,
        adopted: bool,
        connected: bool,
        layout_file: str | None,
        clock_id: str,
    ) -> None:
        """Start from `stored`.

        `is_new` says whether this manager creates the cluster, `adopted` whether the map was obtained from a member,
        and `connected` whether the members are already connected. See `Manager` for the other arguments.
        """
        self.settings = self._stored_settings = stored.settings
        """The components keep the object that they start with, so they must read no `LIVE` setting from it."""
        self.timers = TimerChange(stored, log)
        settings = stored.settings.with_timers(self.timers.lenient)
        self.map = stored.map
        self.resets = stored.resets
        self.log = log
        self.client_events = TokenBuckets(CLIENT_EVENTS_BURST, CLIENT_EVENT_EVERY_MS)
        """For each user, how many more events it may add."""
        self.now_ms = now_ms
        """The time of the current step."""
        self.clock = ClusterClock(settings, is_new=is_new, now_ms=now_ms, anchor=stored.anchor, clock_id=clock_id)
        self.roster = Roster(settings, self.map, log, now_ms, connected=connected)
        self.departures = Departures(stored.departures, log)
        self.stops = PlannedStops(stored.stops, self.roster, log, stored.settings)
        self.liveness = LivenessVerdict(set(), set())
        """The result of the last evaluation of the members."""
        self.recovery = MapRecovery(self.map, adopted=adopted)
        self.is_relearning = adopted
        """Whether features, users, policies or the time that the stored state lacked are still to come from nodes."""
        self.diverged = DivergedNodes(log)
        self.idle_mode = IdleMode(settings, now_ms)
        self.reports = PrimaryReports(self.map, stored.backfilled, adopted=adopted)
        self.placement = PlacementSource(layout_file, stored.layout, settings, log)
        self.scheduler = Scheduler(settings)
        self.scheduler.layout = self.placement.layout
        self.memory = MemoryReports(log)
        self.pressure = MemoryPressure(settings, log, self.memory, stored.factors, stored.events)
        self.outliers = Outliers(log)
        self.disks = HEALTHY
        self._dumped: set[int] = set()
        """The members that have announced a running dump."""
        self.users = UserSync(stored.users, log, is_new=is_new)
        self.policies = PolicySync(stored.policies, log, is_new=is_new)
        self.allocator = Allocator(self.map, log, lambda: self.policies.table)
        self.starting = StartingShards()
        self.lost_shards = LostShards(settings, log, self.starting, self.stops)
        self.stale_offers = StaleOffers()
        self.disk_rejoin = DiskRejoin(self.stale_offers, self.departures)
        self.least_epoch = 0
        """The epoch to which a load has asked to raise the shards, until that is done; otherwise 0."""
        self.backups = BackupReports(stored.backups, log)
        self.gateways = GatewayReports()
        self.preview = PlanPreview()
        self.durations = DurationTracker(log)
        self.stalls = StallReports(settings, self.roster, log)
        self.graceful_moves = GracefulMoves(move_timeout_ms(settings))
        self._health: HealthReport | None = None
        """The cached result of `health`; None after any change that may affect it."""
        self._checked = self.map
        """The map at the last call of `check_invariants`."""

    # --- updates, in the order of a step ------------------------------------------------------------------------------

    def start_step(self, now_ms: float) -> None:
        """Advance the clocks."""
        self.now_ms = now_ms
        self.roster.tick(now_ms)

    def record_active(self, boot: int, report: Active) -> None:
        """Record that `boot` serves the shards in `report`."""
        served = self.reports.record_active(self.map, boot, report)
        if served:
            self._health = None
            self.graceful_moves.end(served)
            self.durations.record_activation(served, self.now_ms)

    def record_backfilled(self, boot: int, report: Filled) -> None:
        """Record that `boot` has backfilled a learner. If the report has outlasted `boot`, that learner takes over."""
        self.reports.record_backfilled(self.map, boot, report)
        if not self.lost_shards.since_ms.keys().isdisjoint(report.shards):
            self.lost_shards.is_current = False

    def record_stop(self, boot: int) -> bool:
        """Record that `boot` is about to exit, and return whether its handover is complete."""
        member = self.roster.members.get(boot)
        if member is not None:
            self.roster.absences.record_stop(boot)
        if member is None or member.state != UP or not (self.map.version and self.recovery.is_done):
            return False
        self.stops.record(member, self.map)
        self._health = None
        return self.stops.may_exit(boot, self.map, self.reports.active)

    def record_dump(self, boot: int, *, is_dumped: bool) -> None:
        """Record whether a dump needs `boot` to remain the primary of its shards."""
        if is_dumped:
            self._dumped = {boot, *filter(self.roster.members.__contains__, self._dumped)}
        else:
            self._dumped.discard(boot)

    def resolve_time(self, wall_ms: int) -> None:
        """Determine cluster time if it is not known yet."""
        if not self.clock.is_known:
            source = self.clock.resolve(self.now_ms, wall_ms, self._may_know_time() if self.recovery.is_done else None)
            if source is not None:
                self.log.add("manager", f"recovered cluster time {source}")
            elif warning := self.clock.take_warning(self.now_ms):
                self.log.add("manager", warning)

    def _may_know_time(self) -> set[int]:
        """Return the members that are awaited for cluster time (SAFETY 28).

        After a full stop of a cluster with disks, a machine that never returns is not proven dead. It is awaited only
        for a while, because the others refuse everything that needs the time until then.
        """
        members = self.roster.members
        up = {boot for boot, member in members.items() if member.state == UP}
        if self.roster.awake_ms >= NO_MEMBERS_WAIT_MS and any(members[boot].disk for boot in up):
            return up
        return {boot for boot, member in members.items() if member.state != DEAD}

    def evaluate_members(self, *, prune: bool) -> None:
        """Update `liveness` and the states of the members. With `prune`, also remove members that are not needed."""
        self.liveness = self.roster.evaluate(self.map, self.now_ms)
        if prune and self.recovery.is_done:
            needed = self.stale_offers.holders(self.lost_shards.since_ms, self.roster.members)
            self.roster.prune(self.map, self.reports.active, {*needed, *self.roster.stopping})
        if self.roster.dirty:
            self._health = None

    def finish_relearning(self) -> None:
        """End `is_relearning` if the users, policies and time are known. Call this once the features are restored."""
        if self.users.is_decided and self.policies.is_decided and self.clock.is_known:
            self.is_relearning = False
            self._health = None

    def update_starting(self) -> None:
        """Determine which shards are starting. Call this in each tick, and when the members have changed."""
        roster = self.roster
        self.disk_rejoin.forget_readers(roster.is_retired, roster.awake_ms)
        roster.absences.review(self.disk_rejoin.reading(roster.awake_ms), roster.awake_ms)
        returning = self.disk_rejoin.returning(roster.members, roster.awake_ms)
        if self.recovery.expects_restarts:
            returning |= expected_after_restart(roster.members)
        self.starting.update_spared(
            roster.members, returning, self.disk_rejoin.offered(roster.members), roster.awake_ms
        )
        if self.starting.update(self.map, roster.members, self.reports.maybe_backfilled, returning):
            self._health = None
            self.lost_shards.is_current = False

    def update_placement(self, wall_ms: int) -> str | None:
        """Apply a changed placement file. Return the text to store, or None if the stored text stays the same."""
        text = self.placement.apply_offer(self.roster.members.values(), self.map.version > 0, wall_ms)
        self.scheduler.layout = self.placement.layout
        if text is not None:
            self._health = None
        return text

    def update_pressure(self) -> dict[str, float] | None:
        """Check for nodes that are short of memory or have several outliers. Return the weight factors if they have
        changed.
        """
        self.memory.update(self.roster.members, self.roster.load, self.roster.awake_ms)
        if not self.recovery.is_done or not self.map.version:
            return None
        busy = self.placement.layout is not None or self.scheduler.is_planning or self.health().moving > 0
        roster = self.roster
        # A node that has not heard of a higher limit yet only seems to be shorter of memory than the others.
        busy |= self.memory.lacks_settings(self.settings, roster.members) or bool(roster.stopping)
        nodes = roster.eligible_members()
        is_spreading = self.outliers.move is not None
        changed = self.pressure.update(self.map, nodes, roster.load, busy or is_spreading, roster.awake_ms)
        if self.outliers.is_due(roster.awake_ms):
            busy = busy or changed or self.pressure.relocation is not None or bool(roster.separated_pairs())
            cluster = Cluster(
                self.map, {node.boot: node for node in nodes}, roster.load, roster.excluded.union(self.disks.ranks)
            )
            self.outliers.update(cluster, roster.awake_ms, is_settled=not busy and self.health().health != "healing")
        return self.pressure.factors if changed else None

    @property
    def has_changed_settings(self) -> bool:
        """Whether an operator has changed the settings since the last call of `take_changed_settings`."""
        return self._stored_settings is not self.settings

    def take_changed_settings(self) -> ClusterSettings | None:
        """Return the settings if an operator has changed them since the last call. The caller must store them."""
        stored = self._stored_settings
        self._stored_settings = self.settings
        return None if stored is self.settings else self.settings

    def apply(self, delta: Delta) -> None:
        """Advance the map to the next version."""
        self.resets += count_resets(self.map, delta)
        self.map = map = self.map.with_changes(delta)
        self._health = None
        if not delta.base:
            self.roster.formed = True
            size = f"{len(map.shards)} shards on {len(map.members)} nodes, {self.settings.replicas} replicas"
            self.log.add("formed", f"map 1: {size}", shards=len(map.shards))
        self.roster.map_version = map.version
        self.stale_offers.forget(delta.removed)
        self.reports.on_delta(delta, map)
        self.allocator.on_delta(delta)
        self.scheduler.mark_changed(delta.shards)
        self.durations.record_delta(delta, self.now_ms)
        if delta.timers is not None:
            self.settings = self._stored_settings = self.settings.with_timers(delta.timers.current)
            self.stops.settings = self.settings
            self.timers.follow(map)
            self._set_timers(self.settings.with_timers(self.timers.lenient))

    def _set_timers(self, settings: ClusterSettings) -> None:
        self.roster.set_timers(settings)
        self.idle_mode = IdleMode(settings, self.now_ms)
        self.stalls.settings = settings
        self.graceful_moves.timeout_ms = move_timeout_ms(settings)

    def track_health(self) -> None:
        """Time out slow moves, and log when the cluster becomes healthy again."""
        if self.map.version:
            if self.graceful_moves.expire(self.now_ms):
                self._health = None
            self.durations.record_health(self.health().health == "healthy" and not self.stalls.current, self.now_ms)

    # --- queries ------------------------------------------------------------------------------------------------------

    def health(self) -> HealthReport:
        """Return the health of the cluster."""
        if self._health is None:
            members = self.roster.members.values()
            graceful = self.graceful_moves.since_ms.keys()
            can_repair = make_repair_check(self.roster.eligible_members(on_probation=True), self.placement.layout)
            report = assess_health(
                self.map, members, self.reports.active, graceful, self.starting.shards, self._copies_needed, can_repair
            )
            if report.health == "healthy" and (self.is_relearning or not self.recovery.is_done):
                report = report._replace(health="healing")  # the manager cannot do everything yet
            self._health = report
        if self._health.health == "healthy" and self.clock.is_forgotten:
            return self._health._replace(health="healing")  # the nodes refuse every call that needs the time
        return self._health

    def estimate_cluster_ms(self) -> int:
        """Return cluster time, or its estimate from the wall clock while it is unknown. It is only for display."""
        return self.clock.at(self.now_ms) or max(0, self.clock.anchor.by_wall_clock(self.log.wall_ms))

    def _copies_needed(self, shard: int) -> int:
        """Return the copies of a healthy shard. A placement file may assign fewer than a write needs."""
        return max(self.scheduler.wanted(shard), self.settings.min_in_sync)

    def awaits_users(self) -> bool:
        """Return whether the stored state was stale, and a node that is still starting may have newer users."""
        members = self.roster.members
        awake_ms = self.roster.awake_ms
        if self.users.is_decided or not self.recovery.adopted:
            return False
        return bool(self.disk_rejoin.returning(members, awake_ms) - self.disk_rejoin.offered(members))

    def offers_for(self, shard: int) -> list[str]:
        """Return the names of the running nodes that offer a copy of a lost shard, which is not used yet."""
        holders = {*self.map.shards[shard].replicas, *self.reports.backfilled.get(shard, ())}
        return self.disk_rejoin.offering(shard, holders, self.roster.members)

    def copies_of(self, shard: int) -> list[Offer]:
        """Return the copies of a lost shard that an operator can adopt (SAFETY 67)."""
        members = self.roster.members
        return self.stale_offers.of(shard, members) + self.disk_rejoin.waiting(shard, self.map.shards[shard], members)

    def knows_copies_of(self, shard: int) -> bool:
        """Return whether every running node with a copy of a lost shard has reported it, knowing that it is lost."""
        members = self.roster.members
        are_current = all(self.stale_offers.is_current(offer.boot, self.map) for offer in self.copies_of(shard))
        is_pending = self.disk_rejoin.has_unreported_copy(shard, self.map.shards[shard], members)
        return self.recovery.is_done and are_current and not is_pending

    def restored_holders(self, shard: int) -> list[str]:
        """Return the names of the nodes that have a lost shard in a backup or a copied directory, for adoption."""
        members = self.roster.members
        return sorted(members[boot].name for boot, copy in self.stale_offers.of(shard, members) if copy.is_restored)

    def is_busy(self) -> bool:
        """Return whether shards are moving, being repaired or waiting for activation, or nodes lack a change.

        Stalls and dumps count as well, because an idle node rarely repeats its report.
        """
        members = self.roster.members
        if self.scheduler.is_planning or self.memory.lacks_settings(self.settings, members):
            return True
        if self.users.is_spreading(members) or self.policies.is_spreading(members) or self.stalls.current:
            return True
        if self.allocator.awaits_reports(members) or not self._dumped.isdisjoint(self.liveness.fresh):
            return True
        report = self.health()
        return report.health in ("forming", "healing") or report.moving > 0 or report.inactive > report.lost

    def view(self) -> ClusterView:
        """Return the input for the scheduler."""
        roster = self.roster
        eligible = self.pressure.weighted(roster.eligible_members())
        on_probation = {member.boot for member in roster.eligible_members(on_probation=True)}
        on_probation -= {member.boot for member in eligible}
        draining = {boot for boot, member in roster.members.items() if member.draining}
        return ClusterView(
            map=self.map,
            members=roster.members,
            fresh=self.liveness.fresh,
            active=self.reports.active,
            backfilled=self.reports.backfilled,
            eligible=eligible,
            special=SpecialMembers(on_probation, draining, roster.forced),
            excluded=roster.excluded,
            separated=roster.separated_pairs(),
            heavy=self.pressure.pinned.keys() | self.outliers.large,
            relocation=self.pressure.relocation or self.outliers.move,
            load=roster.load,
            busy=self.outliers.busy,
            dumped=self._dumped - roster.excluded,
            disks=self.disks,
            absent=frozenset(roster.stopping),
            is_unconfirmed=self.disk_rejoin.is_map_unconfirmed,
        )

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent, or the map changed illegally since the last call."""
        map = self.map
        active = self.reports.active
        assert not map.version or len(map.shards) == len(active) == self.settings.shards
        is_writable = map.version and self.recovery.is_done
        assert not is_writable or dict(map.members) == self.roster.members, "members changed without a new map version"
        # Ignore wait lists. They may name a member that was removed, and a restarted manager does not know that the
        # wait for it is over.
        named = referenced(map, [shard.epoch for shard in map.shards])
        assert named <= set(map.members), "a shard refers to an unknown member"
        for number, shard in enumerate(map.shards):
            replicas = set(shard.replicas)
            learners = set(shard.learners)
            assert len(replicas) == len(shard.replicas) > 0, f"shard {number}: {shard}"
            assert not learners & replicas, f"shard {number} has a replica that is also a learner: {shard}"
            assert not set(shard.wait_list) & replicas, f"shard {number} has a replica in its wait list: {shard}"
            assert shard.epoch >= 1, f"shard {number}: {shard}"
            assert 1 <= shard.created_epoch <= shard.epoch, f"shard {number}: {shard}"
            assert 1 <= shard.changed <= map.version, f"shard {number}: {shard}"
            assert active[number] <= shard.epoch, f"shard {number} is active in a future epoch"
            assert self.reports.backfilled.get(number, set()) <= learners, f"shard {number}: backfill of a non-learner"
        assert map.version >= self._checked.version, "the map's version decreased"
        for number, (old, new) in enumerate(zip(self._checked.shards, map.shards, strict=False)):
            violation = subset_violation(old, new, map.members)
            assert violation is None, f"shard {number}: {violation}"
        self._checked = map
