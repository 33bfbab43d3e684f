"""The claim on a taken job, for a caller that holds it outside the job's `with` block or for another process."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

from zkv.client.background.repetition import RETRY_S
from zkv.client.plans import Pause, Procedure
from zkv.client.queues.delegation import PortableJob
from zkv.client.queues.job import Job
from zkv.client.queues.worker import AwaitingWorker, WorkerOperations
from zkv.errors import OutOfMemory, TimedOut, TooLarge, Unavailable
from zkv.runtime.clock import now_s


def queue_of(job: Job) -> Any:
    """Return the queue or the consumer group that has taken a job."""
    return job._queue


def claim_end_s(job: Job) -> float:
    """Return when the claim on a job expires unless it is extended, on the clock of `now_s`."""
    return job._due_s


def claim_state(job: Job) -> tuple[bool, bool]:
    """Return whether the job is still held, and whether a transaction may have completed it."""
    return job._is_held, job._may_be_committed


def set_claim_state(job: Job, *, is_held: bool, may_be_committed: bool) -> None:
    """Tell the holder's copy of a job what the process that ran it has done with the claim."""
    job._is_held = is_held
    job._may_be_committed = may_be_committed


async def wait_until_ready(queue: AwaitingWorker) -> None:
    """Wait until a take may find a job, but take none."""
    await queue._client._run(queue._wait_steps(1, math.inf))


async def record_failure(job: Job, cause: bytes) -> float:
    """Release a job whose attempt has failed, and return its backoff in seconds.

    An outage is retried until the claim expires. Even after an error, the end of the job's block does not complete it.
    """
    delay_ms: int = job._queue._backoff_after(job.tries)
    await _release(job, delay_ms, cause)
    return delay_ms / 1000


async def give_back(job: Job, delay_s: float) -> None:
    """Like `record_failure`, but the job uses no attempt, and is ready again after `delay_s`."""
    await _release(job, round(1000 * delay_s), None)


async def _release(job: Job, delay_ms: int, cause: bytes | None) -> None:
    try:
        await job._queue._client._run(_release_steps(job, delay_ms, cause))
    finally:
        job._is_held = False


def _release_steps(job: Job, delay_ms: int, cause: bytes | None) -> Procedure[object]:
    while True:
        try:
            if cause is not None:
                with suppress(OutOfMemory, TooLarge):
                    return (yield from job._queue._change_steps([job], "release", delay_ms, False, cause))
            return (yield from job._queue._release_steps([job], delay_ms, is_unused=cause is None))
        except (Unavailable, TimedOut):
            if now_s() > job._due_s:
                raise
        yield Pause(RETRY_S)
