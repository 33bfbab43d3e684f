"""Limits on a wait for other processes, which do not count the time for which a busy machine keeps them from running.

A process is *starved* while it is ready to run and has no processor. A limit is extended by the starvation of the one
awaited thread that has had the most. It therefore ends once every thread has run or slept for that long: a process that
is paused, blocked or caught in a loop still reaches the limit, and one that is only slow does not.

Only Linux reports starvation, and only for the processes of this machine. Elsewhere, the limits are fixed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from zkv.runtime.clock import now_s
from zkv.runtime.system import run_delays_s

SAMPLE_S: Final = 0.25
"""Interval at which starvation is measured. A shorter wait measures nothing."""

Pids = Callable[[], Iterable[int]]
"""A function that returns the processes that are awaited at the moment."""


class Starvation:
    """Measures the starvation of some processes from now on."""

    def __init__(self, pids: Pids) -> None:
        self._pids = pids
        self._sampled_s = now_s()
        self._first_delays_s: dict[int, float] = {}
        """Thread -> its delay when it was first seen."""
        self._longest_s = 0.0

    def longest_s(self) -> float:
        """Return the longest starvation of any thread so far. A thread counts from the first call that sees it."""
        if now_s() - self._sampled_s >= SAMPLE_S:
            self._sampled_s = now_s()
            for pid in self._pids():
                for thread, delay_s in run_delays_s(pid).items():
                    first_s = self._first_delays_s.setdefault(thread, delay_s)
                    self._longest_s = max(self._longest_s, delay_s - first_s)
        return self._longest_s


class Deadline:
    """The end of a wait that begins now, and that lasts for `limit_s` plus the starvation of `pids`."""

    def __init__(self, limit_s: float, pids: Pids) -> None:
        self._earliest_s = now_s() + limit_s
        self._starvation = Starvation(pids)

    def next_wait_s(self) -> float:
        """Return how long the caller may block before it asks again, or 0 if the deadline has passed."""
        left_s = self._earliest_s + self._starvation.longest_s() - now_s()
        return min(max(left_s, 0.0), SAMPLE_S)

    def has_passed(self) -> bool:
        """Return whether the wait is over."""
        return self.next_wait_s() == 0

    def waits_s(self) -> Iterator[float]:
        """Yield the timeouts for a blocking call that is repeated until the deadline."""
        while (wait_s := self.next_wait_s()) > 0:
            yield wait_s
