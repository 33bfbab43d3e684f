"""Take jobs, have the children run them, record the outcomes, and stop on signals.

Each queue has a task that takes jobs, and each job has a task that holds its claim in an `async with job` block.
Cancelling the latter gives the job back without using an attempt.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Any, Final, TypeVar

from zkv import AsyncGroup, AsyncWorkQueue, Job, JobError
from zkv.client import AsyncClient
from zkv.client.internal.claims import give_back, record_failure, wait_until_ready
from zkv.client.internal.queues import JobSource, error_of
from zkv.errors import LockLost, OutOfMemory, TimedOut, Unavailable
from zkv.runtime.clock import now_s
from zkv.runtime.health.check import HEALTHY
from zkv.runtime.health.report import HealthReporter, report_from_loop
from zkv.runtime.signals import hangup_means_exit
from zkv.worker.failures import CRASHED
from zkv.worker.logs import log_with_traceback
from zkv.worker.members import Doubt, Member
from zkv.worker.messages import Finished
from zkv.worker.namespaces import NamespaceCheck, describe_namespace
from zkv.worker.options import WorkerOptions
from zkv.worker.periodic import Series
from zkv.worker.pool import Pool
from zkv.worker.schedules import Schedule
from zkv.worker.slots import Slots
from zkv.worker.starting import START_ERRORS
from zkv.worker.waiting_room import NoRoom, WaitingRoom

RETRY_S: Final = 0.5
BURST_CHECK_S: Final = 0.1
SAME_SIGNAL_S: Final = 0.1
"""Signals this close together count as one. A wrapper may forward a signal that its whole group has received."""
GIVE_BACK_S: Final = 5.0
"""How long the worker tries to give jobs back after the second signal."""
_TEMPORARY: Final = Unavailable, TimedOut, OutOfMemory

T = TypeVar("T")
log: Final = logging.getLogger("zkv.worker")


class Supervisor:
    """One run of a worker. `locate` returns the cluster's URL, or raises Unavailable while that is unknown."""

    def __init__(self, options: WorkerOptions, locate: Callable[[], str], schedule: Schedule | None = None) -> None:
        self._options = options
        self._locate = locate
        self._schedule = schedule
        self._slots = Slots(options.concurrency, len(options.sources))
        self._waiting_room = WaitingRoom(options.concurrency)
        self._empty_sources: set[JobSource] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._holders: set[asyncio.Task[None]] = set()
        """The tasks that hold a job."""
        self._waiting: set[asyncio.Task[None]] = set()
        """The holders whose jobs wait for a child."""
        self._may_exit = asyncio.Event()
        self._is_stopping = False
        self._health = "the worker is waiting for its cluster, or loading its function"
        self._signalled_s = math.inf
        self._error: BaseException | None = None
        self._busy_until_s = -math.inf
        """When the last job has ended, or if that is later, when the last retry of a failed job is due."""

    async def run(self) -> None:
        """Work until a signal or the end of a burst. Raise a permanent error after the running jobs have finished."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal)
        loop.add_signal_handler(signal.SIGHUP, self._stop if hangup_means_exit() else lambda: None)
        async with AsyncExitStack() as resources:
            report_from_loop(resources.enter_context(HealthReporter()), loop.call_later, lambda: self._health)
            self._spawn(self._start(resources))
            await self._may_exit.wait()
        for number in (signal.SIGTERM, signal.SIGINT):  # a late signal must not change the exit status
            loop.remove_signal_handler(number)
            signal.signal(number, signal.SIG_IGN)
        if self._error is not None:
            raise self._error
        log.info("the worker has stopped")

    async def _start(self, resources: AsyncExitStack) -> None:
        async def locate() -> str:
            return self._locate()

        options = self._options
        url = await _through_outage("cluster", locate)
        kv = await resources.enter_async_context(AsyncClient(url))
        self._queues: dict[JobSource, AsyncWorkQueue | AsyncGroup] = {
            source: options.async_queue(kv, source) for source in options.sources
        }
        self._namespace = kv.namespace
        # A worker with a schedule adds its own jobs, so they cannot be in another namespace.
        self._namespace_check = NamespaceCheck(kv, options.sources if self._schedule is None else ())
        self._pool = Pool(options, url, self._fail)
        resources.push_async_callback(self._pool.close)
        await self._pool.start()
        self._health = HEALTHY
        for source in options.sources:
            self._spawn(self._take_jobs(source))
        series = None if self._schedule is None else Series(kv, options.sources[0].name, self._schedule)
        if options.burst:
            self._spawn(self._stop_when_empty(series))
            return
        self._spawn(self._namespace_check.run())
        if series is not None:
            self._spawn(self._add_periodic_jobs(series))

    async def _add_periodic_jobs(self, series: Series) -> None:
        source = self._options.sources[0]
        log.info("adding a job to the %s on the schedule %r", source, str(self._schedule))
        while True:
            await asyncio.sleep(await _through_outage(f"schedule of the {source}", series.advance))

    # --- stopping -----------------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)
        return task

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        self._holders.discard(task)
        if not task.cancelled():
            error = task.exception()
            if error:
                self._fail(error)
        if not self._tasks:
            self._may_exit.set()

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self._stop()

    def _on_signal(self) -> None:
        if self._signalled_s == math.inf:
            self._signalled_s = now_s()
            log.info("stopping after the running jobs (%d); a second signal gives them back", len(self._holders))
            self._stop()
        elif now_s() > self._signalled_s + SAME_SIGNAL_S:
            log.info("giving the running jobs back")
            _cancel(self._holders)
            asyncio.get_running_loop().call_later(GIVE_BACK_S, self._may_exit.set)

    def _stop(self) -> None:
        """Take no more jobs, and give back those that are not running."""
        self._is_stopping = True
        _cancel((self._tasks - self._holders) | self._waiting)

    async def _stop_when_empty(self, series: Series | None) -> None:
        """Stop when no queue has a ready job, and the worker was idle for the whole time that it took to ask them."""
        while True:
            began_s = now_s()
            await asyncio.sleep(BURST_CHECK_S)
            if self._is_idle_since(began_s):
                with suppress(*_TEMPORARY):
                    ready = [(await queue.counts())["ready"] for queue in self._queues.values()]
                    if not any(ready) and self._is_idle_since(began_s):
                        break
        await self._namespace_check.check()
        if series is not None:  # only now, or a job that outlasts its period would keep the burst from ending
            await series.advance()  # an error ends the worker, because the next burst will find no job
        self._stop()

    def _is_idle_since(self, time_s: float) -> bool:
        return self._slots.free == self._options.concurrency and not self._holders and self._busy_until_s < time_s

    # --- jobs ---------------------------------------------------------------------------------------------------------

    async def _take_jobs(self, source: JobSource) -> None:
        """Take jobs as slots become free. An empty or unavailable queue is waited for without a slot."""
        queue = self._queues[source]
        await _through_outage(source, queue.counts)
        place = f"{source} {describe_namespace(self._namespace)}"
        log.info("running %s for the %s, %d at a time", self._options.function, place, self._options.concurrency)
        while True:
            try:
                if not await self._take_ready(source):
                    await self._wait_for_jobs(source)
            except _TEMPORARY as error:
                log.warning("cannot take a job from the %s: %s", source, error)
                await asyncio.sleep(RETRY_S)
                await _through_outage(source, queue.counts)

    async def _wait_for_jobs(self, source: JobSource) -> None:
        self._empty_sources.add(source)
        if len(self._empty_sources) == len(self._queues):
            self._pool.has_no_backlog.set()
        try:
            await wait_until_ready(self._queues[source])
        finally:
            self._empty_sources.remove(source)
            self._pool.has_no_backlog.clear()

    async def _take_ready(self, source: JobSource) -> bool:
        reserved = await self._slots.reserve()
        jobs = []
        try:
            jobs = await self._queues[source].take_many(reserved, timeout_s=0)
        finally:
            self._slots.release(reserved - len(jobs))
        if jobs:
            self._namespace_check.confirm(source)
        for job in jobs:
            self._holders.add(self._spawn(self._hold(source, job)))
        return bool(jobs)

    async def _hold(self, source: JobSource, job: Job) -> None:
        """Keep a job's claim while it runs, and then complete or release it."""
        retry_in_s = 0.0
        try:
            with ExitStack() as slot:
                slot.callback(self._slots.release, 1)
                async with job:
                    outcome = None if self._starts_alone(source, job) else await self._run_in_regular_child(job)
                    slot.close()  # the next take waits neither for a spare child nor until this outcome is stored
                    finished = outcome if isinstance(outcome, Finished) else await self._run_alone(source, job, outcome)
                    finished.claim.apply_to(job)
                    failure = error_of(finished.cause)
                    if failure:
                        self._log_failure(source, job, failure)
                        backoff_s = await record_failure(job, finished.cause)
                        retry_in_s = 0.0 if self._options.is_last_attempt(job) else backoff_s
                    else:
                        log.debug("job %s of the %s has succeeded", job.id, source)
        except NoRoom as error:
            log.debug("job %s of the %s waits in the queue for %.1f s", job.id, source, error.delay_s)
            retry_in_s = error.delay_s
        except (LockLost, *_TEMPORARY) as error:
            log.warning("cannot record the outcome of job %s of the %s: %s", job.id, source, error)
        self._busy_until_s = max(self._busy_until_s, now_s() + retry_in_s)

    def _starts_alone(self, source: JobSource, job: Job) -> bool:
        """Return whether a job gets a spare child without first running in a regular one."""
        if self._waiting_room.was_postponed(source, job):
            return True
        if self._pool.is_shared:  # there are too few spare children for the last attempts of async jobs
            return job.error is not None and job.error.type == CRASHED
        # With `--tries 1`, every good job would otherwise wait for a spare child.
        return self._options.is_last_attempt(job) and job.tries > 1

    async def _run_in_regular_child(self, job: Job) -> Finished | Doubt:
        member = await self._member_for(job, alone=False)
        try:
            return await member.run(job)
        finally:
            self._pool.release(member)

    async def _run_alone(self, source: JobSource, job: Job, doubt: Doubt | None) -> Finished:
        """Run a job in spare children until its outcome may be recorded. Raises NoRoom after giving the job back."""
        if doubt is not None:
            log.warning("job %s of the %s runs again alone: %s", job.id, source, doubt.reason)
        try:
            with self._waiting_room.seat(source, job):
                while True:
                    if doubt is not None:
                        await self._check_claim(source, job, doubt)
                    outcome = await self._run_in_spare_child(job)
                    if isinstance(outcome, Finished):
                        return outcome
                    doubt = outcome
        except NoRoom as error:
            await give_back(job, error.delay_s)
            raise

    async def _check_claim(self, source: JobSource, job: Job, doubt: Doubt) -> None:
        with suppress(*_TEMPORARY):
            if not await self._queues[source].extend(job):
                raise LockLost(f"{doubt.reason}, and it was already completed or taken by another worker")

    async def _run_in_spare_child(self, job: Job) -> Finished | Doubt:
        member = await self._member_for(job, alone=True)
        self._slots.borrow()
        try:
            return await member.run(job)
        finally:
            self._pool.release(member)
            self._slots.release(1)

    async def _member_for(self, job: Job, *, alone: bool) -> Member:
        """Like `Pool.acquire`. A job that gets no member is given back, which counts as neither attempt nor stop."""
        task = asyncio.current_task()
        assert task is not None
        self._waiting.add(task)
        try:
            if self._is_stopping:
                task.cancel()
                await asyncio.sleep(0)
            return await self._pool.acquire(alone=alone)
        except (*START_ERRORS, asyncio.CancelledError):
            self._waiting.remove(task)  # a stop must not interrupt the release
            await give_back(job, 0)
            raise
        finally:
            self._waiting.discard(task)

    def _log_failure(self, source: JobSource, job: Job, error: JobError) -> None:
        text = f"job {job.id} of the {source} failed in attempt {job.tries} of {self._options.tries}: {error}"
        log_with_traceback(text, error.traceback)


def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        if not task.cancelling():  # a second cancellation would interrupt its cleanup
            task.cancel()


async def _through_outage(subject: object, call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until the cluster serves it, and log the start and the end of an outage."""
    try:
        return await call()
    except _TEMPORARY as error:
        log.warning("waiting for the %s: %s", subject, error)
    while True:
        await asyncio.sleep(RETRY_S)
        with suppress(*_TEMPORARY):
            result = await call()
            log.info("the %s is available", subject)
            return result
