"""Remember how long the cluster has recently taken to reply, so that a client's own timeouts allow for that.

A client gives up or repeats some of its work after a fixed time: an attempt, a turn, or a request that it makes only in
passing. If every reply takes longer, as on a busy machine, that work would be undone again and again. Each of these
times is therefore extended by the *allowance*. The timeouts that a program has chosen are never extended.

Only replies raise the allowance, so an outage does not. No result depends on it.
"""

from __future__ import annotations

from typing import Final

LEAST_DELAY_MS: Final = 50.0
"""A reply that takes no longer is ignored, because every timeout allows for it."""
MOST_DELAY_MS: Final = 15_000.0
ALLOWANCE_FACTOR: Final = 2.0
HALF_LIFE_MS: Final = 5000.0


class RecentDelay:
    """The longest time that a reply has recently taken. It fades, and any thread may read it."""

    __slots__ = ("_delay_ms", "_seen_ms")

    def __init__(self) -> None:
        self._delay_ms = 0.0
        self._seen_ms = 0.0

    def record(self, delay_ms: float, now_ms: float) -> None:
        """Record that a reply has taken `delay_ms`."""
        delay_ms = min(delay_ms, MOST_DELAY_MS)
        if delay_ms > LEAST_DELAY_MS and ALLOWANCE_FACTOR * delay_ms > self.allowance_ms(now_ms):
            self._seen_ms = now_ms
            self._delay_ms = delay_ms

    def allowance_ms(self, now_ms: float) -> float:
        """Return the time by which the client extends its own timeouts. It is 0 unless replies have been slow."""
        if not self._delay_ms:
            return 0.0
        # A delay fades only once it is as old as it was long, because the next reply may take as long.
        age_ms = max(0.0, now_ms - self._seen_ms - self._delay_ms)
        delay_ms: float = self._delay_ms * 0.5 ** (age_ms / HALF_LIFE_MS)
        return ALLOWANCE_FACTOR * delay_ms if delay_ms > LEAST_DELAY_MS else 0.0
