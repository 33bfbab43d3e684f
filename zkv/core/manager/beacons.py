"""Time the manager's periodic work: the beacons that it publishes, and the ticks in which it runs periodic tasks.

A beacon tells the nodes that the manager is alive and which map version is current. Beacons and ticks normally occur
once per heartbeat interval, and less often in idle mode or on an overloaded machine (see `pace`).
"""

from __future__ import annotations

from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.idle_mode import IDLE_TICK_MS
from zkv.core.manager.pace import SLOWDOWN_VERSION, Pace
from zkv.core.protocol.messages import Beacon, Rest


class Beacons:
    """The times of the next beacon and the next tick."""

    def __init__(self, state: ClusterState, boot: int) -> None:
        self._state = state
        self._boot = boot
        self.due_ms = state.now_ms
        """When the next beacon is due."""
        self._tick_ms = state.now_ms
        self._pace = Pace()

    @property
    def is_tick_due(self) -> bool:
        """Whether the current step should run the periodic tasks."""
        return self._state.now_ms >= self._tick_ms

    def send_now(self) -> None:
        """Make a beacon due in the current step."""
        self.due_ms = self._state.now_ms

    def end_step(self, *, changed: bool) -> Beacon | Rest | None:
        """Update idle mode and the timers, and return the beacon to publish if one is due.

        `changed` says whether the map, the placement file, the users or the policies have changed in this step.
        """
        state = self._state
        is_tick = self.is_tick_due
        idle = state.idle_mode
        roster = state.roster
        now_ms = state.now_ms
        if now_ms >= self.due_ms:
            self._pace.record_beacon(now_ms - self.due_ms, now_ms)
        slowdown = self.slowdown
        # A slowdown replaces idle mode, because each proposal of that mode would wake all nodes of an active cluster.
        is_disturbed = changed or roster.is_unstable or slowdown > 1
        if is_disturbed or (is_tick and state.is_busy()):
            idle.record_activity(now_ms)
        has_switched = idle.update(now_ms)
        if is_tick:
            tick_interval_ms = IDLE_TICK_MS if idle.is_idle else slowdown * idle.beacon_interval_ms
            self._tick_ms = now_ms + tick_interval_ms
        elif has_switched:
            self._tick_ms = now_ms  # run the periodic tasks in the next step
        is_urgent = has_switched and is_disturbed
        if has_switched and not is_urgent:
            # Wait for the next regular beacon. Usually a client has arrived, and the node that it contacted is already
            # awake. If all nodes renewed their leases now, they would delay its request.
            self.due_ms = min(self.due_ms, now_ms + idle.beacon_interval_ms)
        if now_ms < self.due_ms and not is_urgent:
            return None
        idle.set_reply_time(roster.reply_time_ms)
        self.due_ms = now_ms + slowdown * idle.beacon_interval_ms
        roster.on_beacon(idle.beacon_interval_ms, now_ms, idle=idle.is_idle, slowdown=slowdown)
        if idle.is_idle:
            return Rest(self._boot, idle.idle_period_ms)
        return Beacon(self._boot, state.users.table.digest or None, slowdown if slowdown > 1 else None)

    @property
    def slowdown(self) -> int:
        """The slowdown to announce."""
        state = self._state
        if state.cluster_version < SLOWDOWN_VERSION:
            return 1
        return self._pace.slowdown(state.settings)
