"""Record what has happened in a child, and decide whether a failure in it counts against the job."""

from __future__ import annotations

from typing import NamedTuple

from zkv import Job
from zkv.client.internal.queues import error_of
from zkv.worker.failures import TIMED_OUT
from zkv.worker.messages import Finished
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child


class Doubt(NamedTuple):
    """A run whose end may be no fault of the job, which must therefore run again in the same attempt."""

    reason: str


class Member:
    """A child of the pool. A *spare* one is started for jobs that must run alone, and gets none after a failure."""

    def __init__(self, child: Child, options: WorkerOptions, *, is_spare: bool) -> None:
        self.child = child
        self._options = options
        self.is_spare = is_spare
        self.running_jobs = 0
        self.started_jobs = 0
        self.has_failed = False
        self.streak = 0
        """The number of jobs that have failed their first attempt since the last success."""
        self.is_retired = False
        """Whether it gets no more jobs."""
        self.is_draining = False
        """Whether it gets no jobs for the moment, because it should exit if its running jobs end soon."""

    @property
    def is_open(self) -> bool:
        """Whether it can get another job."""
        return self.child.accepts_jobs and not (self.is_retired or self.is_draining)

    async def run(self, job: Job) -> Finished | Doubt:
        """Run a job, and return its outcome if that may be recorded."""
        is_clean = self.is_spare and self.started_jobs == 0
        self.running_jobs += 1
        self.started_jobs += 1
        if self.started_jobs == self._options.max_jobs:
            self.is_retired = True
        try:
            finished = await self.child.run(job)
        finally:
            self.running_jobs -= 1
        if finished is None:
            return Doubt("a process with several jobs has ended")
        error = error_of(finished.cause)
        if error is None:
            self.streak = 0
            return finished

        self.has_failed = True
        if job.tries == 1:  # retries often arrive together, and are likely to fail in any process
            self.streak += 1
        is_outdated = self.child.is_outdated  # the job may have imported a module of another release of zkv
        may_have_hung_thread = error.type == TIMED_OUT
        if self.is_spare or is_outdated or may_have_hung_thread:
            self.is_retired = True

        if not finished.claim.is_held:  # the job has completed or released itself
            return finished
        if is_outdated or (self._options.is_last_attempt(job) and not is_clean):
            return Doubt(f"its process may have caused the error {error}")
        return finished
