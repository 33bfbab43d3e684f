"""Bound the time for which a write waits at a full node. The checks after healing derive their limits from that.

The memory limits in the simulator are so low that their reserve is less than one entry. A full node therefore evicts
for one write of a call at a time, whereas a real one evicts for as many as fill a twentieth of its limit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zkv.core.transport.retry_policy import BACKOFF_MAX_MS

if TYPE_CHECKING:
    from zkv.sim.cluster import SimCluster

ROOM_ROUND_TRIPS: Final = 4
"""The refusal takes one round trip. An eviction frees memory when it is committed and all replicas know that, which
takes two. A retry that has just missed that moment takes another.
"""


def room_ms(sim: SimCluster) -> float:
    """Return the time within which a full node admits a further write of a call, or 0 if there is no memory limit."""
    round_trip_ms = 2 * sim.network.latency_ms[1]
    return ROOM_ROUND_TRIPS * round_trip_ms + BACKOFF_MAX_MS if sim.settings.memory_limit_bytes else 0.0
