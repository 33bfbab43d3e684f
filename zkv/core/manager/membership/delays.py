"""Allow more time to processes that have recently been slow (SAFETY 31).

A process on an overloaded machine is late again and again, whereas a pause or a partition makes it late once. A delay
therefore counts only if the same process had another one shortly before, and then the shorter of the two counts. The
timeout of all processes on that machine becomes a multiple of that delay, up to a limit, and then falls back.
"""

from __future__ import annotations

from typing import Final, NamedTuple

DELAY_FACTOR: Final = 8
"""The timeout is at least this multiple of a recent delay."""
LIMIT_FACTOR: Final = 10
"""The timeout grows to at most this multiple of the configured one."""
HALF_LIFE_MS: Final = 10_000.0
"""Time after which a delay counts half."""
REPEAT_FACTOR: Final = 4
"""A delay repeats another one if it begins within this multiple of the configured timeout after it."""
OUTAGE_FACTOR: Final = 2
"""A delay of more than this multiple of the current timeout was an outage, and says nothing about the machine."""


class _Delay(NamedTuple):
    length_ms: float
    ended_ms: float


class RecentDelays:
    """The recent delays of some processes, and the *margins* that they add to the configured `timeout_ms`."""

    def __init__(self, timeout_ms: float) -> None:
        self.timeout_ms = timeout_ms
        self._last: dict[int, _Delay] = {}
        """By boot id, the last delay that was long enough to matter."""
        self._repeated: dict[str, _Delay] = {}
        """By host, the repeated delay that determines its margin."""

    def record(self, boot: int, host: str, delay_ms: float, now_ms: float) -> None:
        """Record that a sign of life from the process `boot` has arrived `delay_ms` after it was due."""
        if DELAY_FACTOR * delay_ms <= self.timeout_ms:
            return
        if self._was_outage(host, delay_ms, now_ms):
            return
        repeated_ms = min(delay_ms, self._previous_ms(boot, now_ms - delay_ms))
        self._last[boot] = _Delay(delay_ms, now_ms)
        if repeated_ms > self._faded_ms(host, now_ms):
            longest_ms = LIMIT_FACTOR * self.timeout_ms / DELAY_FACTOR
            self._repeated[host] = _Delay(min(repeated_ms, longest_ms), now_ms)

    def _was_outage(self, host: str, delay_ms: float, now_ms: float) -> bool:
        return delay_ms > OUTAGE_FACTOR * (self.timeout_ms + self.margin_ms(host, now_ms))

    def _previous_ms(self, boot: int, began_ms: float) -> float:
        """Return the delay that `boot` had shortly before `began_ms`, or 0."""
        last = self._last.get(boot)
        if last is None or began_ms - last.ended_ms > REPEAT_FACTOR * self.timeout_ms:
            return 0.0
        return last.length_ms

    def _faded_ms(self, host: str, now_ms: float) -> float:
        delay = self._repeated.get(host)
        if delay is None:
            return 0.0
        weight: float = 0.5 ** ((now_ms - delay.ended_ms) / HALF_LIFE_MS)
        return weight * delay.length_ms

    def margin_ms(self, host: str, now_ms: float) -> float:
        """Return how much longer than `timeout_ms` a process on `host` may be silent."""
        margin_ms = DELAY_FACTOR * self._faded_ms(host, now_ms) - self.timeout_ms
        if margin_ms > 0:
            return margin_ms
        self._repeated.pop(host, None)
        return 0.0

    def forget(self, boot: int) -> None:
        """Discard the last delay of a process that is gone. Its machine keeps the margin."""
        self._last.pop(boot, None)
