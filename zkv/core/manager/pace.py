"""Slow down the periodic work of the cluster while the manager's machine is overloaded (SAFETY 31).

Heartbeats, beacons, lease renewals and pings cost little on a quiet machine. On an overloaded one they can use up all
the time that the cluster gets, and leave none for requests. If the manager's beacons are late again and again, they
therefore announce a *slowdown*: a factor by which nodes and clients multiply the intervals of that work. The manager
divides the rate of its awake clock by the same factor, so a node may miss as many heartbeats as usual. Leases and the
timeouts of calls keep their length, and no result depends on the slowdown.
"""

from __future__ import annotations

from typing import Final

from zkv.core.settings import ClusterSettings

SLOWDOWN_VERSION: Final = 9
"""The cluster version from which nodes understand a slowdown."""
LATE_MS: Final = 40.0
LATE_BEACONS: Final = 3
"""A slowdown begins when this many beacons in a row are `LATE_MS` late. Fewer mean a pause, and not an overload."""
PUNCTUAL_MS: Final = 10.0
CALM_MS: Final = 5000.0
"""A slowdown ends when no beacon has been later than `PUNCTUAL_MS` for this long."""
SLOWDOWN: Final = 10
LONGEST_INTERVAL_MS: Final = 1000
LONGEST_TIMEOUT_MS: Final = 8000
"""A cluster with long timers has a smaller slowdown, which takes `heartbeat_ms` and `dead_ms` no further than this."""


class Pace:
    """Decides from the lateness of the beacons whether the machine is overloaded."""

    def __init__(self) -> None:
        self._late_beacons = 0
        """The number of consecutive beacons that have been late."""
        self._calm_since_ms = 0.0
        self._is_overloaded = False

    def record_beacon(self, late_ms: float, now_ms: float) -> None:
        """Record that a beacon is sent `late_ms` after it was due."""
        self._late_beacons = self._late_beacons + 1 if late_ms >= LATE_MS else 0
        if late_ms > PUNCTUAL_MS:
            self._calm_since_ms = now_ms
        if self._late_beacons >= LATE_BEACONS:
            self._is_overloaded = True
        elif now_ms - self._calm_since_ms >= CALM_MS:
            self._is_overloaded = False

    def slowdown(self, settings: ClusterSettings) -> int:
        """Return the factor by which the intervals of periodic work are multiplied. It is 1 on a quiet machine."""
        if not self._is_overloaded:
            return 1
        most = min(LONGEST_INTERVAL_MS // settings.heartbeat_ms, LONGEST_TIMEOUT_MS // settings.dead_ms)
        return max(1, min(SLOWDOWN, most))
