"""Limit how many flushes enter the event log, so that a program that flushes in a loop does not displace other events.

A flush must pass three limits in turn, and each is wider than the one before. A flush that is repeated endlessly thus
cannot hide the other flushes of its connection, and a connection cannot hide the other flushes of its user. No user
affects the limits of another.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, NamedTuple

from zkv.core.transport.token_bucket import TokenBuckets


class Rate(NamedTuple):
    """A limit that allows a burst of events, and then one in each interval."""

    burst: int
    every_ms: float


OF_SAME_KEYS: Final = Rate(10, 3_600_000.0)
OF_CONNECTION: Final = Rate(30, 1_200_000.0)
OF_USER: Final = Rate(100, 600_000.0)
"""At this rate, a user needs more than two months to fill the log."""


class FlushLimits:
    """How many more flushes each sender may add to the log."""

    def __init__(self) -> None:
        self._of_same_keys = TokenBuckets(*OF_SAME_KEYS)
        self._of_connection = TokenBuckets(*OF_CONNECTION)
        self._of_user = TokenBuckets(*OF_USER)

    def take(self, user: str | None, route: bytes, keys: Hashable, now_ms: float) -> bool:
        """Count a flush, and return whether to record it. `user` is None for the holders of the cluster's secrets."""
        return (
            self._of_same_keys.take((user, keys), now_ms)
            and self._of_connection.take((user, bytes(route)), now_ms)
            and self._of_user.take(user, now_ms)
        )
