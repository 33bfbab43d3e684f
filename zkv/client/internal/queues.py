"""The stored form of a queue, of its jobs and of their errors, and the operations that the public queues lack."""

from __future__ import annotations

from zkv.client.queues.causes import EXPIRED, JobError, cause_of, error_of
from zkv.client.queues.job import JobSource
from zkv.client.queues.layout import KEY_PREFIX, MISSING_VALUE, JobRow, QueueKeys, queue_name, unescaped
from zkv.client.queues.several_queues import put_to_all, wait_for_any
from zkv.client.queues.work_queue import WorkQueue


def cancel_job(queue: WorkQueue, job_id: str) -> str | None:
    """Remove a job unless it is taken, and return the state that it had, or None if it does not exist."""
    state: str | None = queue._client._run(queue._cancel_steps(job_id))
    return state
