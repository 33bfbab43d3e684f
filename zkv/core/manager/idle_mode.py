"""Decide when the cluster enters idle mode: no client is active, no node is missing and no shard is moving.

Active nodes keep renewing leases, which they need only to serve clients. After a period without activity, the manager's
beacons therefore propose idle mode, each until shortly after the next beacon is due. A node with recent client requests
objects. The other nodes let their leases expire, check their peers only occasionally, and send a heartbeat in reply to
each beacon, so that they wake up once for both. The manager reads all replies in one step, shortly after the beacon.

A silent node is detected as quickly as in an active cluster. Any other event ends idle mode on all nodes at once, so
that members are still judged against peers that behave in the same way (SAFETY 32). A node that stops receiving beacons
leaves idle mode on its own. A client request wakes the node that receives it; the others follow at the next beacon,
because waking at once would take CPU time from that request.
"""

from __future__ import annotations

from typing import Final

from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings

IDLE_AFTER_MS: Final = 2000.0
"""Time without activity after which the cluster becomes idle. Nodes also remember their clients for a while."""
IDLE_TICK_MS: Final = 1000.0
"""Interval of the manager's periodic tasks in idle mode."""
IDLE_BEACON_MAX_MS: Final = 500.0
"""Maximum beacon interval in idle mode. With a longer one, nodes would conclude that the manager has failed."""
PASSIVE_KINDS: Final = frozenset(
    (
        wire.HEARTBEAT,
        wire.WORKING,
        wire.HELLO,
        wire.MAP_PULL,
        wire.STATUS_PULL,
        wire.ADMIN,
        wire.LEADER_PULL,
        wire.QUOTA_REPORT,
    )
)
"""Kinds of message that do not end idle mode. The consequences of an operator command may still end it."""


class IdleMode:
    """Track whether the cluster is idle, and choose the beacon interval."""

    def __init__(self, settings: ClusterSettings, now_ms: float) -> None:
        self._active_interval_ms = float(settings.heartbeat_ms)
        self._suspect_ms = float(settings.suspect_ms)
        self.set_reply_time(0.0)
        self._last_activity_ms = now_ms
        self.is_idle = False

    def set_reply_time(self, took_ms: float) -> None:
        """Choose the idle beacon interval so that a reply that takes up to `took_ms` does not count as silence."""
        # Allow a reply to be late by about one heartbeat interval. A node that fails to reply is then suspected as
        # early as in an active cluster. The suspicion wakes all nodes, and leaves time for more replies before the node
        # is marked down.
        late_ms = max(took_ms, self._active_interval_ms) + self._active_interval_ms / 5
        self._idle_interval_ms = max(self._active_interval_ms, min(self._suspect_ms - late_ms, IDLE_BEACON_MAX_MS))

    @property
    def idle_period_ms(self) -> float:
        """How long a node stays idle after each beacon. A node that misses the next beacon sends a heartbeat before it
        is suspected.
        """
        return (self._idle_interval_ms + self._suspect_ms) / 2

    @property
    def beacon_interval_ms(self) -> float:
        """The current interval of beacons and heartbeats."""
        return self._idle_interval_ms if self.is_idle else self._active_interval_ms

    def record_activity(self, now_ms: float) -> None:
        """Restart the time until idle mode begins."""
        self._last_activity_ms = now_ms

    def update(self, now_ms: float) -> bool:
        """Enter or leave idle mode as required, and return whether the mode changed."""
        before = self.is_idle
        self.is_idle = now_ms - self._last_activity_ms >= IDLE_AFTER_MS
        return self.is_idle != before
