"""Computes how long to avoid what has failed: twice as long at each relapse (pure).

A flapping link works most of the time. If it were trusted again at once, shards would move back and forth for ever; if
never, one bad minute would cost a node. So the time doubles, and starts anew after some minutes without a relapse.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

MAX_PENALTY_MS: Final = 60_000.0
RESET_AFTER_MS: Final = 300_000.0
"""A relapse this long after the last one counts as the first."""

Key = TypeVar("Key", bound=Hashable)


class FlapDamping(Generic[Key]):
    """How long to avoid each key. Times are on the detector's awake clock."""

    def __init__(self, first_ms: float) -> None:
        self._first_ms = first_ms
        self._penalties: dict[Key, tuple[float, float]] = {}
        """key -> (time of its last relapse, how long to avoid it since)"""

    def record_failure(self, key: Key, awake_ms: float) -> None:
        """`key` has failed, again or for the first time."""
        self._penalties[key] = (awake_ms, self.next_penalty_ms(key, awake_ms))

    def next_penalty_ms(self, key: Key, awake_ms: float) -> float:
        """How long `key` would be avoided if it failed now."""
        last_ms, penalty_ms = self._penalties.get(key, (0.0, 0.0))
        fresh = not penalty_ms or awake_ms - last_ms >= RESET_AFTER_MS
        return self._first_ms if fresh else min(2 * penalty_ms, MAX_PENALTY_MS)

    def penalty_ms(self, key: Key) -> float:
        """How long to avoid `key`."""
        return self._penalties[key][1] if key in self._penalties else self._first_ms

    def forget(self, key: Key) -> None:
        """Forget `key`."""
        self._penalties.pop(key, None)

    def prune(self, awake_ms: float) -> None:
        """Drop keys with old relapses."""
        for key in [key for key, (last_ms, _) in self._penalties.items() if awake_ms - last_ms >= RESET_AFTER_MS]:
            del self._penalties[key]
