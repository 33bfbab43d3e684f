"""Decide whether an exchange was fast enough for a process to take cluster time from it (SAFETY 28).

A process that learns the time from another is behind by the delay of the reply, which it can bound only by the duration
of the whole exchange. If it used a slow exchange, its time would later jump ahead, and keys and locks would end early.

A time that another process has sent is a lower bound however late it arrives, so it can always prove a lag.
"""

from __future__ import annotations

from typing import Final

FAST_MS: Final = 100.0
"""An exchange that takes no longer is used at once. Reads at backups allow for an error of this size."""
PATIENCE_MS: Final = 2000.0
"""How long a process tries for a fast exchange before it concludes that its link is slow."""
SLOW_MS: Final = 500.0
"""An exchange that takes longer, besides the setting `round_trip_ms`, is never used."""
MAX_LAG_MS: Final = 250.0
"""A process that is further behind another catches up at once. The default drift margin causes less between two
exchanges with the manager, so such a lag usually means that the machine was paused and its clocks stopped.
"""


def has_lost_time(own_ms: float, other_ms: float) -> bool:
    """Return whether a process whose cluster time is `own_ms` must catch up with `other_ms` at once."""
    return other_ms - own_ms > MAX_LAG_MS


def is_accurate(exchange_ms: float, waited_ms: float, round_trip_ms: float) -> bool:
    """Return whether to use an exchange that took `exchange_ms`, `waited_ms` after the first one that gave a time."""
    allowed_ms = FAST_MS if waited_ms < PATIENCE_MS else SLOW_MS
    return exchange_ms <= round_trip_ms + allowed_ms


def max_jump_ms(round_trip_ms: float) -> float:
    """Return how far cluster time can jump ahead at a node, or from one node to another, although all clocks work.

    A node may have started behind its manager by the slowest exchange that is accepted. The manager may be behind other
    nodes by a lag that it cannot tell from the delay of their heartbeats.
    """
    return (round_trip_ms + SLOW_MS) + (round_trip_ms + MAX_LAG_MS)


def describe_slow_link(peer: str, exchange_ms: float) -> str:
    """Return the warning of a process whose exchanges with `peer` stay too slow."""
    return (
        f"a round trip to {peer} takes {exchange_ms:.0f} ms, which is too slow to learn cluster time; nodes without "
        "that time refuse the calls that need it: repair the link, or restart the manager with a higher --round-trip-ms"
    )
