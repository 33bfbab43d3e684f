"""Decides whether the cluster rests: no client asks for anything, no node is missing, and no shard is moving (pure).

Nodes that are awake keep renewing leases, which are needed only to answer clients. So when nothing has happened for a
while, the manager's beacons propose a rest, each until a little after the next beacon. Nodes with recent requests of
clients object. The others let their leases expire, check their peers only now and then, and answer each beacon with a
heartbeat, so that they wake up once for both.

Silence is noticed as early as in an awake cluster. Any other event ends the rest for all nodes at once, so that members
still judge each other by equal behaviour (SAFETY 32). A node that hears no more beacons wakes up by itself. A client
wakes the node that it asks, and the others follow with the next beacon: if they woke at once they would take processor
time from it.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings

IDLE_AFTER_MS: Final = 2000.0
"""The cluster rests after this long without an event. (Nodes remember clients for a while, too.)"""
IDLE_TICK_MS: Final = 1000.0
"""While the cluster rests the manager runs its periodic tasks at this interval."""
IDLE_BEACON_MAX_MS: Final = 500.0
"""Longest interval of beacons at rest: nodes must not take the manager for lost."""
PASSIVE_KINDS: Final = frozenset(
    (wire.HEARTBEAT, wire.HELLO, wire.MAP_PULL, wire.STATUS_PULL, wire.ADMIN, wire.LEADER_PULL)
)
"""Messages to the manager that do not end the rest. (What follows from an operator's request ends it.)"""


class IdleMode:
    """Whether a cluster rests, and how often beacons are sent."""

    def __init__(self, settings: ClusterSettings, now_ms: float) -> None:
        self._active_interval_ms = float(settings.heartbeat_ms)
        self._suspect_ms = float(settings.suspect_ms)
        self.set_reply_time(0.0)
        self._last_activity_ms = now_ms
        self.is_idle = False

    def set_reply_time(self, took_ms: float) -> None:
        """Note that members take up to `took_ms` to answer a beacon. This must not count as silence."""
        # An answer may be late by about a heartbeat's interval. So a node that fails to answer is suspected as early as
        # in an awake cluster. That wakes all nodes, and leaves time for more answers before the node counts as down.
        late_ms = max(took_ms, self._active_interval_ms) + self._active_interval_ms / 5
        self._idle_interval_ms = max(self._active_interval_ms, min(self._suspect_ms - late_ms, IDLE_BEACON_MAX_MS))

    @property
    def idle_period_ms(self) -> float:
        """How long nodes rest after each beacon. A node that misses the next one sends a heartbeat before it is
        suspected."""
        return (self._idle_interval_ms + self._suspect_ms) / 2

    @property
    def beacon_interval_ms(self) -> float:
        """The interval of beacons and heartbeats now."""
        return self._idle_interval_ms if self.is_idle else self._active_interval_ms

    def record_activity(self, now_ms: float) -> None:
        """Keep the cluster awake."""
        self._last_activity_ms = now_ms

    def update(self, now_ms: float) -> bool:
        """Decide whether the cluster rests. Returns whether that is new."""
        before, self.is_idle = self.is_idle, now_ms - self._last_activity_ms >= IDLE_AFTER_MS
        return self.is_idle != before
