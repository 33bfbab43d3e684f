"""Record what has happened in a child, which determines the jobs that it may still get."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from zkv.client.recipes.queues import Job
from zkv.client.recipes.queues.causes import error_of
from zkv.runtime.clock import now_s
from zkv.worker.failures import TIMED_OUT
from zkv.worker.messages import Finished
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child

DRAIN_S: Final = 2.0
"""How long jobs wait for a shared child to finish its running jobs."""
DRAIN_INTERVAL_S: Final = 10 * DRAIN_S
"""A child with a long job would otherwise be drained in vain all the time."""
SUSPICIOUS_STREAK: Final = 2
"""After this many failures in a row, the child itself may be broken."""
NEEDED_S: Final = 600.0
"""A child is retired if it has kept jobs from running alone for this long."""


class Outcome(NamedTuple):
    """How one run of a job has ended."""

    finished: Finished | None
    """None if the child has died, and another job may be to blame."""
    is_doubtful: bool = False
    """Whether the job has failed, possibly through no fault of its own, and must run again in the same attempt."""


class Member:
    """A child of the pool."""

    def __init__(self, child: Child, options: WorkerOptions) -> None:
        self.child = child
        self._options = options
        self.running_jobs = self.started_jobs = self.failures = 0
        self.streak = 0
        """The failures since the last success."""
        self._needed_s = math.inf
        self.is_exclusive = False
        """Whether its job must run alone."""
        self.is_retired = False
        """Whether it gets no more jobs."""
        self.drained_s = -math.inf
        """When it last began to drain, or was closed without draining."""

    @property
    def is_open(self) -> bool:
        """Whether it can get another job, unless it is draining."""
        return self.child.accepts_jobs and not (self.is_retired or self.is_exclusive)

    @property
    def is_draining(self) -> bool:
        """Whether it gets no further jobs for the moment, so that it becomes idle."""
        return now_s() < self.drained_s + DRAIN_S

    @property
    def stays_busy(self) -> bool:
        """Whether it has jobs, and keeps getting more."""
        return self.running_jobs > 0 and self.is_open and not self.is_draining

    def drain(self) -> None:
        """Begin to drain, unless that was tried recently."""
        if self.running_jobs and now_s() >= self.drained_s + DRAIN_INTERVAL_S:
            self.drained_s = now_s()

    def insist(self) -> None:
        """Record that a job cannot run alone unless this child becomes idle."""
        self._needed_s = min(self._needed_s, now_s())
        if now_s() >= self._needed_s + NEEDED_S:
            self.is_retired = True

    def close(self) -> None:
        """Let the child exit."""
        if not self.is_draining:
            self.drained_s = now_s()
        self.child.close()

    async def run(self, job: Job, *, alone: bool) -> Outcome:
        """Run a job.

        A neighbour or one earlier failure casts doubt only on a last attempt, because any other is repeated anyway.
        """
        if not self.running_jobs:
            self.drained_s = -math.inf
            self._needed_s = math.inf
        is_doubtful = self.streak >= SUSPICIOUS_STREAK
        was_idle = not self.running_jobs
        self.is_exclusive = alone
        self.running_jobs += 1
        self.started_jobs += 1
        number = self.started_jobs
        if self.started_jobs == self._options.max_jobs:
            self.is_retired = True
        try:
            finished = await self.child.run(job)
        finally:
            self.running_jobs -= 1
            self.is_exclusive = False
        error = None if finished is None else error_of(finished.cause)
        if finished is None or error is None:
            self.streak = 0
            return Outcome(finished)
        was_alone = was_idle and self.started_jobs == number
        if self._options.is_last_attempt(job) and (self.failures > 0 or not was_alone):
            is_doubtful = True
        if self.child.is_outdated:  # the job may have imported a module of zkv that was missing or of another release
            is_doubtful = self.is_retired = True
        self.streak += 1
        self.failures += 1
        if error.type == TIMED_OUT:
            self.is_retired = True  # a thread of the job may still hang
        return Outcome(finished, is_doubtful and finished.claim.is_held)
