"""Computes how long to avoid what has failed: twice as long at each relapse (pure).

A flapping link works most of the time. If it were trusted again at once, shards would move back and forth for ever; if
never, one bad minute would cost a node. So the time doubles, and starts anew after some minutes without a relapse.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

LONGEST_MS: Final = 60_000.0
FORGOTTEN_MS: Final = 300_000.0
"""A relapse this long after the last one counts as the first."""

Key = TypeVar("Key", bound=Hashable)


class Relapses(Generic[Key]):
    """How long to avoid each key. Times are on the detector's awake clock."""

    def __init__(self, first_ms: float) -> None:
        self._first_ms = first_ms
        self._terms: dict[Key, tuple[float, float]] = {}
        """key -> (time of its last relapse, how long to avoid it since)"""

    def strike(self, key: Key, awake_ms: float) -> None:
        """`key` has failed, again or for the first time."""
        self._terms[key] = (awake_ms, self.next_ms(key, awake_ms))

    def next_ms(self, key: Key, awake_ms: float) -> float:
        """How long `key` would be avoided if it failed now."""
        last_ms, term_ms = self._terms.get(key, (0.0, 0.0))
        fresh = not term_ms or awake_ms - last_ms >= FORGOTTEN_MS
        return self._first_ms if fresh else min(2 * term_ms, LONGEST_MS)

    def term_ms(self, key: Key) -> float:
        """How long to avoid `key`."""
        return self._terms[key][1] if key in self._terms else self._first_ms

    def forget(self, key: Key) -> None:
        """Forget `key`."""
        self._terms.pop(key, None)

    def tidy(self, awake_ms: float) -> None:
        """Drop keys with old relapses."""
        for key in [key for key, (last_ms, _) in self._terms.items() if awake_ms - last_ms >= FORGOTTEN_MS]:
            del self._terms[key]
