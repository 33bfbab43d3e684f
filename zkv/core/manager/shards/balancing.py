"""Bring together the components that decide where shards should be while nothing fails.

The scheduler makes the moves. The placement file, memory pressure, outliers and running dumps influence its target.
This module updates them, and lets a shortage of memory go before an outlier.
"""

from __future__ import annotations

from collections.abc import Callable

from zkv.core.manager.admin.health import HealthReport
from zkv.core.manager.effects import StoredState
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.disk_reports import DiskRanks
from zkv.core.manager.membership.memory_reports import MemoryReports
from zkv.core.manager.membership.roster import Roster
from zkv.core.manager.shards.memory_pressure import MemoryPressure
from zkv.core.manager.shards.outliers import Cluster, Outliers
from zkv.core.manager.shards.placement_source import PlacementSource
from zkv.core.manager.shards.scheduler import Scheduler
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


class Balancing:
    """The scheduler, and everything that influences its target."""

    def __init__(
        self,
        stored: StoredState,
        settings: ClusterSettings,
        log: EventLog,
        roster: Roster,
        memory: MemoryReports,
        layout_file: str | None,
    ) -> None:
        """Resume with the placement and the weight factors in `stored`. `layout_file` names the placement file."""
        self._roster = roster
        self._memory = memory
        self.placement = PlacementSource(layout_file, stored.layout, settings, log)
        self.scheduler = Scheduler(settings)
        self.scheduler.layout = self.placement.layout
        self.pressure = MemoryPressure(log, memory, stored.factors, stored.events)
        self.outliers = Outliers(log)
        self.dumped: set[int] = set()
        """The members that have announced a running dump."""

    def record_dump(self, boot: int, *, is_dumped: bool) -> None:
        """Record whether a dump needs `boot` to remain the primary of its shards."""
        if is_dumped:
            self.dumped = {boot, *filter(self._roster.members.__contains__, self.dumped)}
        else:
            self.dumped.discard(boot)

    def apply_placement_file(self, map: ShardMap, wall_ms: int) -> str | None:
        """Apply a changed placement file. Return the text to store, or None if the stored text stays the same."""
        text = self.placement.apply_offer(self._roster.members.values(), map.version > 0, wall_ms)
        self.scheduler.layout = self.placement.layout
        return text

    def relieve_nodes(
        self, map: ShardMap, settings: ClusterSettings, disks: DiskRanks, health: Callable[[], HealthReport]
    ) -> dict[str, float] | None:
        """Plan moves for nodes that are short of memory or have several outliers. Call this once per tick.

        Return the weight factors if they have changed. `health` is called only if the decision depends on it.
        """
        roster = self._roster
        busy = bool(map.bond) or self._must_wait(settings, health)  # joint shards cannot move one by one
        nodes = roster.eligible_members()
        is_spreading = self.outliers.move is not None
        changed = self.pressure.update(
            map, nodes, roster.load, settings.replicas, busy or is_spreading, roster.awake_ms
        )
        if self.outliers.is_due(roster.awake_ms):
            is_relieving = changed or self.pressure.relocation is not None
            busy = busy or is_relieving or bool(roster.separated_pairs())
            cluster = Cluster(map, {node.boot: node for node in nodes}, roster.load, roster.excluded.union(disks.ranks))
            is_settled = not busy and health().health != "healing"
            self.outliers.update(cluster, roster.awake_ms, is_settled=is_settled)
        return self.pressure.factors if changed else None

    def _must_wait(self, settings: ClusterSettings, health: Callable[[], HealthReport]) -> bool:
        """Return whether no further move may be planned now."""
        if self.placement.layout is not None:
            return True  # the operator places the shards
        if self.scheduler.is_planning or health().moving > 0:
            return True  # a decision must see the effect of the previous one
        if self._memory.lacks_settings(settings, self._roster.members):
            return True  # a node that has not heard of a higher limit only seems to be shorter of memory than others
        return bool(self._roster.stopping)
