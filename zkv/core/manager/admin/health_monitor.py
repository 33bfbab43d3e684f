"""Follow the health of the cluster over time: cache its assessment, and time the moves, repairs and stalls.

`health` defines the states. An assessment visits every shard, so it is kept until `invalidate` is called.
"""

from __future__ import annotations

from collections.abc import Sequence

from zkv.core.manager.admin.durations import DurationTracker
from zkv.core.manager.admin.health import GracefulMoves, HealthReport, assess_health, make_repair_check, move_timeout_ms
from zkv.core.manager.admin.stall_reports import StallReports
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.roster import Roster
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.shards.scheduler import Scheduler
from zkv.core.manager.shards.starting_shards import StartingShards
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


class HealthMonitor:
    """The last assessment of the cluster's health, and the timers that it and the event log need."""

    def __init__(
        self,
        settings: ClusterSettings,
        log: EventLog,
        roster: Roster,
        reports: PrimaryReports,
        scheduler: Scheduler,
        starting: StartingShards,
    ) -> None:
        self._roster = roster
        self._reports = reports
        self._scheduler = scheduler
        self._starting = starting
        self.durations = DurationTracker(log)
        self.stalls = StallReports(settings, roster, log)
        self.graceful_moves = GracefulMoves(move_timeout_ms(settings))
        self._report: HealthReport | None = None
        """The cached result of `report`; None after any change that may affect it."""

    def invalidate(self) -> None:
        """Discard the last assessment. Call this after any change that may affect it."""
        self._report = None

    def set_timers(self, settings: ClusterSettings) -> None:
        """Judge stalls and moves by the timers in `settings`."""
        self.stalls.settings = settings
        self.graceful_moves.timeout_ms = move_timeout_ms(settings)

    def record_activation(self, shards: Sequence[int], now_ms: float) -> None:
        """Record that the primaries of `shards` have begun to serve them."""
        self.invalidate()
        self.graceful_moves.end(shards)
        self.durations.record_activation(shards, now_ms)

    def expire_moves(self, now_ms: float) -> None:
        """Let the shards that have been inactive for too long after a move affect the health."""
        if self.graceful_moves.expire(now_ms):
            self.invalidate()

    def report(self, map: ShardMap, min_in_sync: int, *, is_recovering: bool) -> HealthReport:
        """Return the health of the shards. `is_recovering` says that the manager cannot do everything yet."""
        if self._report is None:
            report = self._assess(map, min_in_sync)
            if report.health == "healthy" and is_recovering:
                report = report._replace(health="healing")
            self._report = report
        return self._report

    def _assess(self, map: ShardMap, min_in_sync: int) -> HealthReport:
        def copies_needed(shard: int) -> int:
            # A placement file may assign fewer copies than a write needs.
            return max(self._scheduler.wanted(shard), min_in_sync)

        members = self._roster.members.values()
        graceful = self.graceful_moves.since_ms.keys()
        can_repair = make_repair_check(self._roster.eligible_members(on_probation=True), self._scheduler.layout)
        return assess_health(
            map, members, self._reports.active, graceful, self._starting.shards, copies_needed, can_repair
        )
