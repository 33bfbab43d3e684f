"""Timeouts that have no setting, and grow with the cluster's timers so that slow machines need no further options.

Safety depends on none of them.
"""

from __future__ import annotations

from typing import Final

from zkv.core.settings import ClusterSettings

HANDSHAKE_MS: Final = 3000
HANDSHAKE_MAX_MS: Final = 120_000
MANAGER_SILENCE_MS: Final = 1000.0
HANDOVER_MS: Final = 3000.0
HANDOVER_MAX_MS: Final = 15_000.0
"""Supervisors allow a stopping node a fixed time, which must also cover a rewrite of its WAL."""
SLOWDOWN_SETTING: Final = "slowdown"
"""The name under which a WELCOME has the current slowdown, for a client that receives no beacons yet."""


def handshake_ms(settings: ClusterSettings) -> int:
    """Return how long a server waits for a handshake, in each of whose three exchanges a live peer may stall."""
    return min(max(HANDSHAKE_MS, 3 * settings.dead_ms), HANDSHAKE_MAX_MS)


def manager_silence_ms(settings: ClusterSettings) -> float:
    """Return the silence after which a node concludes that the manager's beacons do not reach it."""
    return max(MANAGER_SILENCE_MS, 3 * settings.heartbeat_ms + settings.round_trip_ms)


def handover_ms(settings: ClusterSettings) -> float:
    """Return the longest time from the request to stop a node until it may exit (SAFETY 72)."""
    return min(HANDOVER_MS * manager_silence_ms(settings) / MANAGER_SILENCE_MS, HANDOVER_MAX_MS)
