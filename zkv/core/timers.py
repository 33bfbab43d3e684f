"""Define the timers of a cluster, and how its shard map records a change of them (SAFETY 15).

The holder of a lease and its successor must agree on how long the lease lasts. Timers therefore change only with the
map, which already orders grants and takeovers, and which survives the loss of the manager's state.
"""

from __future__ import annotations

from typing import NamedTuple


class Timers(NamedTuple):
    """The settings that determine how soon a failure is detected, and how long leases last."""

    heartbeat_ms: int
    round_trip_ms: int
    suspect_ms: int
    dead_ms: int
    lease_ms: int

    def covering(self, other: Timers) -> Timers:
        """Return the shortest valid timers that are at least as long as these and `other`."""
        both = Timers(*map(max, self, other))
        suspect_ms = max(both.suspect_ms, both.heartbeat_ms + both.round_trip_ms + 1)
        return both._replace(suspect_ms=suspect_ms, dead_ms=max(both.dead_ms, suspect_ms + 1))


class MapTimers(NamedTuple):
    """The timers in a shard map. A map has none until they are changed for the first time."""

    current: Timers
    """Those that a node with this map uses."""
    longest: Timers
    """They cover `current`, and all earlier timers under which a lease may still be valid."""
    first: Timers
    """Those of the maps that have none. A restored manager may continue from such a map."""


def timers_after(old: MapTimers | None, new: MapTimers | None) -> Timers | None:
    """Return the timers of a process that replaces one map with another, or None if it keeps its own."""
    if new is not None:
        return new.current
    return None if old is None else old.first
