"""Change the timers of a cluster whose nodes may still run with the former ones (SAFETY 15).

One map names the new timers, and records the longer of the old and the new ones, for which new primaries wait. If a
timer has become shorter, a second map ends that wait. It follows when every member that may be running has shown the
first map, and the leases from before have ended. A restarted manager waits for both again.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

from zkv.core.manager.effects import StoredState
from zkv.core.manager.event_log import EventLog
from zkv.core.protocol.cached_reads import all_leases_ms
from zkv.core.shardmap import Delta, ShardMap
from zkv.core.timers import MapTimers, Timers


class TimerChange:
    """The timers of the map, and those that an operator has asked for. Times are on the manager's awake clock."""

    def __init__(self, stored: StoredState, log: EventLog) -> None:
        self._log = log
        self._drift_margin = stored.settings.drift_margin
        own = stored.settings.timers
        self._timers = stored.map.timers or MapTimers(own, own, own)
        self.wanted = stored.wanted_timers or own
        self.follow(stored.map)

    def follow(self, map: ShardMap) -> None:
        """Take the timers of `map`, and begin to wait until its members have it."""
        self._timers = map.timers or self._timers
        self._version = map.version
        self._behind = map.living
        """The members that may still use earlier timers."""
        self._leases_end_ms = inf

    @property
    def lenient(self) -> Timers:
        """The timers by which the manager judges silence. They suit every node, whichever map it has."""
        return self._timers.longest.covering(self.wanted)

    def record_installed(self, boot: int, version: int, map: ShardMap) -> None:
        """Record the map version of a member's heartbeat."""
        if boot in self._behind and version >= self._version and map.descends_from(version):
            self._behind.remove(boot)

    def extend(self, delta: Delta | None, map: ShardMap, awake_ms: float) -> Delta | None:
        """Return `delta` with the change of the timers that is due, if any."""
        current, longest, first = self._timers
        if self.wanted != current:
            changed = {name: ms for name, ms in self.wanted._asdict().items() if ms != getattr(current, name)}
            text = ", ".join(f"{name} from {getattr(current, name)} to {ms}" for name, ms in changed.items())
            self._log.add("settings", f"the manager's options changed {text}", settings=changed)
            timers = MapTimers(self.wanted, self.lenient, first)
        elif longest != current and self.have_old_leases_ended(map, awake_ms):
            self._log.add("manager", "all nodes use the shorter timers, which now apply to failovers")
            timers = MapTimers(current, current, first)
        else:
            return delta
        return replace(delta or Delta(map.cluster, map.version, map.version + 1, {}), timers=timers)

    def have_old_leases_ended(self, map: ShardMap, awake_ms: float) -> bool:
        """Return whether no process can hold or obtain a lease under earlier timers."""
        if self._leases_end_ms == inf and self._behind.isdisjoint(map.living):
            self._leases_end_ms = awake_ms + all_leases_ms(self._timers.longest, self._drift_margin)
        return awake_ms >= self._leases_end_ms
