"""Decide when the calls of a load are due. This module does no I/O.

In a *closed loop*, a call is due when the previous one has returned. A cluster that stalls for a second then receives
no calls in that second, so one slow call stands for a thousand that would have been slow (coordinated omission, Gil
Tene). In an *open loop*, calls are due at a steady rate whatever the cluster does. Their latency is measured from the
time at which they were due, even if the client could only start them later.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

SECOND_NS: Final = 1_000_000_000
GRACE_S: Final = 10.0
"""How long after its scheduled end an open loop may still make overdue calls."""


class Due(NamedTuple):
    """One scheduled call."""

    at_ns: int
    """When the call is due, on the monotonic clock. Its latency is measured from this time."""
    size: int
    """The number of operations in the call."""


class Pace(Iterator[Due]):
    """An iterator over the calls of one client.

    `next` reads the clock, so call it when the client is ready for another call. `skipped` is the number of operations
    of an open loop that were still overdue `GRACE_S` after the end, and were dropped.
    """

    def __init__(
        self,
        began_ns: int,
        *,
        size: int,
        seconds: float | None = None,
        operations: int | None = None,
        per_s: float | None = None,
        shift: float = 0.0,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        """Schedule calls of `size` operations each, for either `seconds` or a total of `operations`.

        `per_s` is the rate of operations in an open loop; None selects a closed loop. `shift` delays the first call by
        that fraction of the interval between calls, so that several clients do not call at the same instant.
        """
        assert (seconds is None) is not (operations is None), "pass exactly one of seconds and operations"
        self._began_ns = began_ns
        self._size = size
        self._clock = clock
        self._interval_ns = None if per_s is None else size * SECOND_NS / per_s
        self._shift = shift
        self._calls = 0
        self._left = operations
        self._end_ns = math.inf if seconds is None else began_ns + seconds * SECOND_NS
        self.skipped = 0
        if self._interval_ns is not None:
            if seconds is not None:
                self._left = round(seconds * SECOND_NS / self._interval_ns) * size
            assert self._left is not None
            self._end_ns = began_ns + self._left / size * self._interval_ns + GRACE_S * SECOND_NS

    def __next__(self) -> Due:
        now_ns = self._clock()
        if self._left == 0:
            raise StopIteration
        if now_ns >= self._end_ns:
            if self._interval_ns is not None:
                assert self._left is not None
                self.skipped = self.skipped + self._left
                self._left = 0
            raise StopIteration
        size = self._size if self._left is None else min(self._size, self._left)
        if self._left is not None:
            self._left -= size
        if self._interval_ns is None:
            return Due(now_ns, size)
        at_ns = self._began_ns + round((self._calls + self._shift) * self._interval_ns)
        self._calls += 1
        return Due(at_ns, size)


def share(total: int, parts: int, number: int) -> int:
    """Return the share of part `number` when `total` is divided into `parts` shares that differ by at most one."""
    return total * (number + 1) // parts - total * number // parts
