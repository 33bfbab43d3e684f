"""Limit the jobs that a worker holds while they wait for a spare child. The others wait in their queue.

Each dead letter needs an import, so jobs can fail faster than they become dead letters. A worker that held all of them
would run out of memory, and its crash would end their last attempts.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from zkv import Job
from zkv.client.internal.queues import JobSource
from zkv.runtime.clock import now_s

MIN_SEATS: Final = 16
MIN_DELAY_S: Final = 1.0
SPACING_S: Final = 0.1
"""The time between the returns of two postponed jobs. It bounds their cost, however many there are."""
REMEMBERED_JOBS: Final = 100_000
"""A postponed job that is forgotten, or that another worker takes, may run once more in a regular child."""


class NoRoom(Exception):
    """A job must be given back for `delay_s` seconds, because enough others wait for a spare child."""

    def __init__(self, delay_s: float) -> None:
        super().__init__(delay_s)
        self.delay_s = delay_s


class WaitingRoom:
    """The jobs that must run alone. There are enough seats for all jobs of a child that has died."""

    def __init__(self, concurrency: int) -> None:
        self._free_seats = MIN_SEATS + concurrency
        self._last_return_s = -math.inf
        self._postponed: OrderedDict[tuple[JobSource, str], None] = OrderedDict()

    def was_postponed(self, source: JobSource, job: Job) -> bool:
        """Return whether a job has returned after it has found no seat."""
        return (source, job.id) in self._postponed

    @contextmanager
    def seat(self, source: JobSource, job: Job) -> Iterator[None]:
        """Keep a seat for a job during the block, or raise NoRoom."""
        key = source, job.id
        self._postponed.pop(key, None)
        if not self._free_seats:
            self._postponed[key] = None
            if len(self._postponed) > REMEMBERED_JOBS:
                self._postponed.popitem(last=False)
            self._last_return_s = max(self._last_return_s + SPACING_S, now_s() + MIN_DELAY_S)
            raise NoRoom(self._last_return_s - now_s())
        self._free_seats -= 1
        try:
            yield
        finally:
            self._free_seats += 1
