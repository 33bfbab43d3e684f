"""Let one process hold the claim on a job while another runs it.

Both processes have a `Job` with the same claim, so either can complete it, and the primary accepts that only once
(SAFETY 53). A worker's supervisor and its children may run different releases, so `PortableJob` is pickled under this
module's name in both.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from zkv.client.plans import Procedure
from zkv.client.queues.job import Job, JobSource
from zkv.client.queues.worker import WorkerOperations


class DelegatedJob(Job):
    """A job in the process that runs it. If the function has a `with job` block, the holder records its failure.

    The block itself would mistake the cancellation at a time limit for a stop of the worker, which uses no attempt.
    """

    block_error: BaseException | None = None

    def _exit_steps(self, error: BaseException | None, *, is_stopped: bool) -> Procedure[None]:
        if error is None:
            yield from super()._exit_steps(None, is_stopped=is_stopped)
        else:
            self._stop_extending()
            self.block_error = error


class PortableJob(NamedTuple):
    """A taken job in a form that can be pickled for a process on the same machine. Its value is still encoded."""

    source: JobSource
    arguments: tuple[Any, ...]

    @classmethod
    def of(cls, job: Job) -> PortableJob:
        """Return the portable form of a job."""
        arguments = job.id, job._claim, job.tries, job._stored, job._due_s, job._cause, job._stored_id
        return cls(job._queue._source, arguments)

    def attach(self, queue: WorkerOperations) -> DelegatedJob:
        """Return the job as if `queue` had taken it."""
        return DelegatedJob(queue, *self.arguments)
