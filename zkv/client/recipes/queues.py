"""Work queues with at-least-once delivery. One worker holds a job at a time, and must complete it before a timeout.

Every state change is one conditional write of one key (see `zkv.client.recipes.job_table`). Workers learn of jobs
through a watch, and measure time by the cluster's clock.

No queue can guarantee that work is done exactly once: a worker may crash between the work and its call of `done`, or
may be paused past its timeout. A job can therefore be delivered again, but `done` succeeds for only one worker.
"""

from __future__ import annotations

import math
import secrets
import threading
import warnings
from collections import Counter
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Self

from zkv.client.plans import Awaiting, Blocking, Pause, Step, bind_operations, operation
from zkv.client.recipes.background import RETRY_S, repeat
from zkv.client.recipes.change_feed import ChangeFeed
from zkv.client.recipes.forks import this_process
from zkv.client.recipes.job_table import INLINE_BYTES, MAX_PRIORITY, JobState, JobTable, QueueKeys, parse_state
from zkv.client.recipes.locks import CLEANUP_S
from zkv.client.recipes.raw_ops import checked_ms, raise_errors, raw_plan
from zkv.client.recipes.waits import checked_wait_s
from zkv.core import operations
from zkv.core.durations import Duration, seconds
from zkv.core.protocol import wire
from zkv.errors import LockLost, OutOfMemory, TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_ms, now_s
from zkv.runtime.system import wall_us
from zkv.values import check_keys

CLOCK_KEY: Final = "zkv:clock"
CLOCK_TTL_MS: Final = 2**41
"""About 70 years. The value of the clock key is its expiry time, so subtracting its remaining TTL gives the time."""
CLOCK_SYNC_MS: Final = 60_000.0
MAX_CONTENDERS: Final = 15
NO_WAIT_S: Final = 1e-6
"""A wait so short that it only collects the events that have already arrived."""


class Job:
    """A job that was taken from a queue.

    It has a `value`, an `id`, and `tries`, the number of attempts including this one.

    Inside a `with` or `async with` block, the job is extended automatically and stays hidden from other workers. At the
    end of the block it is completed, or released if the block raised an exception. Entering or leaving the block raises
    LockLost if this worker was paused for so long that another worker has taken the job.

    If the process forks inside the block, only the parent completes the job.

    >>> jobs = kv.queue("jobs")
    >>> name = jobs.put({"page": 1})
    >>> with jobs.take() as job:
    ...     job.value, job.tries
    ({'page': 1}, 1)
    """

    __slots__ = ("_entered_by", "_held", "_queue", "_stop_extending", "_stored", "_value", "id", "tries")

    def __init__(self, queue: Any, key: str, version: int, state: JobState) -> None:
        self.id, self.tries = key.rpartition(":")[2], state.tries
        self._queue, self._stored = queue, state.value
        self._held: tuple[int, JobState] | None = version, state
        """The version and state of this worker's claim, or None once it has completed or released the job."""

    @property
    def value(self) -> Any:
        """The value that was put into the queue.

        It is decoded on first access, so a value that cannot be decoded raises inside the `with` block and counts as a
        failed attempt. Raises ZkvError if the value has been evicted or deleted.

        >>> name = kv.queue("jobs").put(7)
        >>> kv.queue("jobs").take().value
        7
        """
        if not hasattr(self, "_value"):
            if self._stored is None:
                raise ZkvError(f"the value of job {self.id} is missing: it was evicted or deleted")
            self._value = self._queue._client._codec.decode(self._stored)
        return self._value

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._queue.name!r}, attempt {self.tries}>"

    def _is_overdue(self, front_end: type, how: str) -> bool:
        queue = self._queue
        if not isinstance(self._queue, front_end):
            raise UsageError(f"a job of this queue must be used with `{how}`")
        return bool(self._held and self._held[1].due_ms <= queue._now_ms())

    def _lost_error(self) -> LockLost:
        return LockLost(f"{self} timed out and was taken by another worker")

    def _start_extending(self) -> Self:
        queue = self._queue
        left_ms = self._held[1].due_ms - queue._now_ms() if self._held else 0
        every_s = max(left_ms, queue._hide_ms / 10) / 3000
        self._entered_by = this_process()
        self._stop_extending = repeat(
            queue._client, every_s, lambda: queue._extend_steps([self], queue._hide_ms, at_least=True)
        )
        return self

    def _exit_steps(self, *, failed: bool) -> Generator[Step, Any, None]:
        if self._entered_by != this_process():
            return
        self._stop_extending()
        if failed:
            with suppress(ZkvError):  # the job is delivered again when it times out
                yield from self._queue._release_steps([self], 0)
            return
        may_be_done = False
        while held := self._held:
            try:
                if (yield from self._queue._change_steps([self], None)) or may_be_done:
                    return
                raise self._lost_error()
            except (Unavailable, TimedOut) as error:
                if self._queue._now_ms() > held[1].due_ms:
                    raise
                may_be_done |= error.outcome_unknown
            yield Pause(RETRY_S)

    def __enter__(self) -> Self:
        if self._is_overdue(Blocking, "async with") and not self._queue.extend(self):
            raise self._lost_error()
        return self._start_extending()

    def __exit__(self, kind: object, *_: object) -> None:
        self._queue._client._run(self._exit_steps(failed=kind is not None))

    async def __aenter__(self) -> Self:
        if self._is_overdue(Awaiting, "with") and not await self._queue.extend(self):
            raise self._lost_error()
        return self._start_extending()

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._queue._client._run(self._exit_steps(failed=kind is not None))


class _Worker:
    """The state shared by all threads or tasks of a process that take from one queue object. `lock` serializes them."""

    def __init__(self, client: Any, names: QueueKeys, lock: Any) -> None:
        self.feed, self.table, self.lock = ChangeFeed(client, names.jobs, names.shards), JobTable(), lock
        self.contenders = 0
        self.undelivered: list[Job] = []
        """Jobs that may have been claimed but have not been returned to a caller."""
        self.has_connected = False
        self.is_idle = False
        """Whether the caller that holds `lock` has found no job.

        Only then may callers that wait for `lock` time out.
        """


class QueueOperations:
    """The implementation that `WorkQueue` and `AsyncWorkQueue` share."""

    def __init__(self, client: Any, name: str, hide_s: Duration, tries: int | None) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= 256:
            raise UsageError(f"the name of a queue must be a str of 1 to 256 characters, not {name!r}")
        if tries is not None and (type(tries) is not int or tries < 1):
            raise UsageError(f"tries must be a positive integer, or None for no limit, not {tries!r}")
        check_keys((name,))
        self.name = name
        self._client, self._names, self._tries = client, QueueKeys(name), tries
        self._hide_ms = checked_ms("hide_s", hide_s, 0.01)
        self._workers: dict[object, _Worker] = {}
        self._offset_ms, self._synced_ms = 0.0, -math.inf

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._client!r}, {self.name!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client, self.name, self._hide_ms / 1000, self._tries)

    @operation
    def put(self, value: Any, *, delay_s: Duration = 0.0, priority: int = 0) -> Generator[Step, Any, str]:
        """Add a job and return its id.

        The job becomes ready after `delay_s` seconds. Jobs with a higher `priority` (-100 to 100) are taken first.

        >>> jobs = kv.queue("jobs")
        >>> names = jobs.put("usual"), jobs.put("later", delay_s=60), jobs.put("urgent", priority=1)
        >>> [job.value for job in jobs.take_many(3)]
        ['urgent', 'usual']
        """
        return (yield from self._put_steps([value], delay_s, priority))[0]

    @operation
    def put_many(
        self, values: Iterable[Any], *, delay_s: Duration = 0.0, priority: int = 0
    ) -> Generator[Step, Any, list[str]]:
        """Add one job for each value in a single batch, and return a list of their ids.

        `delay_s` and `priority` are as for `put`. If an error is raised, some of the jobs may have been added.

        >>> len(kv.queue("jobs").put_many(range(100)))
        100
        """
        if isinstance(values, str | bytes | dict) or not isinstance(values, Iterable):
            raise UsageError(f"values must be an iterable of job values, such as a list, not {type(values).__name__}")
        return self._put_steps(list(values), delay_s, priority)

    @operation
    def done(self, *jobs: Job) -> Generator[Step, Any, int]:
        """Remove the given jobs or dead letters from the queue, and return how many were removed.

        Jobs that another worker has taken in the meantime are skipped.

        >>> jobs = kv.queue("jobs")
        >>> names = jobs.put_many([1, 2])
        >>> jobs.done(*jobs.take_many(10))
        2
        """
        return self._change_steps(jobs, None)

    @operation
    def extend(self, *jobs: Job, hide_s: Duration | None = None) -> Generator[Step, Any, int]:
        """Hide the given jobs for `hide_s` seconds from now, and return how many of them this worker still holds.

        The default is the queue's `hide_s`.

        >>> jobs = kv.queue("jobs")
        >>> name = jobs.put(1)
        >>> jobs.extend(jobs.take(), hide_s=600)
        1
        """
        return self._extend_steps(jobs, self._hide_ms if hide_s is None else checked_ms("hide_s", hide_s))

    @operation
    def release(self, *jobs: Job, delay_s: Duration = 0.0) -> Generator[Step, Any, int]:
        """Put the given jobs back for another attempt after `delay_s` seconds, and return how many were released.

        A job that has no attempts left becomes a dead letter.

        >>> jobs = kv.queue("jobs")
        >>> name = jobs.put(1)
        >>> jobs.release(jobs.take()), jobs.take().tries
        (1, 2)
        """
        return self._release_steps(jobs, checked_ms("delay_s", delay_s))

    @operation
    def dead(self, most: int = 100) -> Generator[Step, Any, list[Job]]:
        """Return a list of up to `most` dead letters, which are jobs that have used all their attempts.

        A dead letter stays in the queue until it is passed to `done` or `revive`.

        >>> jobs = kv.queue("jobs", tries=1)
        >>> failed = jobs.put("poison"), jobs.release(jobs.take())
        >>> [job.value for job in jobs.dead()]
        ['poison']
        """
        table, time_ms = yield from self._read_table_steps()
        keys = sorted(key for key, (_, state) in table.jobs.items() if state.status_at(time_ms) == "dead")
        letters = [Job(self, key, *table.jobs[key]) for key in keys[:most]]
        return (yield from self._load_values_steps(letters))

    @operation
    def revive(self, *jobs: Job) -> Generator[Step, Any, int]:
        """Make the given dead letters ready again with a fresh set of attempts, and return how many were revived.

        >>> jobs = kv.queue("jobs")
        >>> jobs.revive(*jobs.dead())
        0
        """
        return self._change_steps(jobs, lambda state: JobState(0, 0, False, 0, state.value))

    @operation
    def counts(self) -> Generator[Step, Any, dict[str, int]]:
        """Return a dict with the number of jobs in each state. This reads all jobs of the queue.

        >>> kv.queue("jobs").counts()
        {'ready': 0, 'delayed': 0, 'taken': 0, 'dead': 0}
        """
        table, time_ms = yield from self._read_table_steps()
        found = Counter(state.status_at(time_ms) for _, state in table.jobs.values())
        return {name: found[name] for name in ("ready", "delayed", "taken", "dead")}

    @operation
    def clear(self) -> Generator[Step, Any, int]:
        """Delete all jobs, whatever their state, and return how many were deleted.

        >>> kv.queue("jobs").clear()
        0
        """
        client, front_end = self._client, type(self._client)
        values = yield from front_end.keys.__wrapped__(client, self._names.values)  # first, to spare newer jobs' values
        count: int = yield from front_end.flush.__wrapped__(client, self._names.jobs)
        if values:
            raise_errors((yield raw_plan(client, operations.DELETE, values)))
        return count

    # --- procedures ---------------------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return int(now_ms() + self._offset_ms)

    def _sync_clock_steps(self) -> Generator[Step, Any, None]:
        if now_ms() - self._synced_ms < CLOCK_SYNC_MS:
            return
        wall_ms, requested_ms = wall_us() // 1000, now_ms()
        ends, left = raise_errors(
            (yield raw_plan(self._client, bytes((operations.GET, operations.TTL)), [CLOCK_KEY] * 2))
        )
        if type(ends.value) is int and (left.value or 0) > 0:
            if now_ms() - requested_ms < 100 or self._synced_ms == -math.inf:  # a slow reply gives an imprecise time
                self._offset_ms = ends.value - left.value - now_ms()
            self._synced_ms = now_ms() - (0 if now_ms() - requested_ms < 100 else CLOCK_SYNC_MS - 1000)
            return
        first = {"values": [wall_ms + CLOCK_TTL_MS], "ttls": [CLOCK_TTL_MS], "operands": [ends.version]}
        with suppress(OutOfMemory):
            raise_errors((yield raw_plan(self._client, operations.PUT_IF_VERSION, [CLOCK_KEY], **first)))
        self._offset_ms = wall_ms - requested_ms

    def _put_steps(self, values: list[Any], delay_s: Duration, priority: int) -> Generator[Step, Any, list[str]]:
        if type(priority) is not int or abs(priority) > MAX_PRIORITY:
            raise UsageError(f"priority must be an integer from -100 to 100, not {priority!r}")
        client, names, due_ms = self._client, self._names, checked_ms("delay_s", delay_s)
        if not values:
            return []
        producer, now_us = secrets.randbits(48), wall_us()
        stored = {names.new_job_id(priority, now_us, producer): one for one in client._codec.encode_column(values)}
        if due_ms:
            yield from self._sync_clock_steps()
            due_ms += self._now_ms()
        external = {name: one for name, one in stored.items() if len(wire.pack(one)) > INLINE_BYTES}
        states = [
            JobState(due_ms, 0, False, 0, None if name in external else one).packed() for name, one in stored.items()
        ]
        orphans = [names.values + name for name in external]
        try:
            if external:
                raise_errors((yield raw_plan(client, operations.PUT, orphans, values=[*external.values()])))
            orphans = []
            outcome = yield raw_plan(client, operations.PUT, [names.jobs + name for name in stored], values=states)
            for name, one in zip(stored, outcome, strict=True):
                if isinstance(one, ZkvError) and not one.outcome_unknown and name in external:
                    orphans.append(names.values + name)
            raise_errors(outcome)
        except ZkvError:
            if orphans:
                yield raw_plan(client, operations.DELETE, orphans)
            raise
        return list(stored)

    def _get_worker(self, owner: object, new_lock: Callable[[], Any]) -> _Worker:
        """Return the worker state for `owner`. A forked child or another event loop gets a new one."""
        worker = self._workers.get(owner)
        if worker is None:
            worker = _Worker(self._client, self._names, new_lock())
            self._workers = {owner: worker}
        return worker

    def _take_steps(self, worker: _Worker, most: int, until_s: float) -> Generator[Step, Any, list[Job]]:
        """Take up to `most` jobs. Once the worker has reached the cluster, retry through outages until `until_s`."""
        while True:
            try:
                yield from self._unclaim_steps(worker.undelivered)
                worker.undelivered = []
                jobs = yield from self._find_steps(worker, most, until_s)
            except (Unavailable, TimedOut):
                if not worker.has_connected or now_s() + RETRY_S > until_s:
                    raise
                warnings.warn(f"queue {self.name!r}: cluster unavailable, retrying", RuntimeWarning, stacklevel=1)
                worker.is_idle = True
                yield Pause(RETRY_S)
            else:
                worker.undelivered = []
                return jobs

    def _find_steps(self, worker: _Worker, most: int, until_s: float) -> Generator[Step, Any, list[Job]]:
        table, wait_s = worker.table, 0.0
        while True:
            worker.is_idle = wait_s > 0
            yield from worker.feed.update_steps(table.apply, wait_s)
            worker.is_idle, worker.has_connected = False, True
            if table.has_candidates:
                yield from self._sync_clock_steps()
            if keys := table.pick_ready(most, self._now_ms(), worker.contenders):
                jobs = yield from self._claim_steps(worker, {key: table.jobs[key] for key in keys})
                worker.contenders = (
                    max(0, worker.contenders - 1)
                    if len(jobs) == len(keys)
                    else min(MAX_CONTENDERS, worker.contenders + 4)
                )
                if jobs:
                    return (yield from self._load_values_steps(jobs))
                wait_s = 0.0  # other workers won the race, so the queue is making progress
            elif (left_s := until_s - now_s()) <= 0:
                return []
            else:
                worker.contenders, wait_s = 0, max(0.001, min(left_s, (table.due_ms - self._now_ms()) / 1000))

    def _claim_steps(self, worker: _Worker, known: dict[str, tuple[int, JobState]]) -> Generator[Step, Any, list[Job]]:
        due_ms, holder, limit = self._now_ms() + self._hide_ms, 1 + secrets.randbits(62), self._tries or math.inf
        states = [
            JobState(due_ms, one.tries + 1, one.tries + 1 >= limit, holder, one.value) for _, one in known.values()
        ]
        swaps = {"values": [one.packed() for one in states], "operands": [version for version, _ in known.values()]}
        worker.undelivered = [Job(self, key, known[key][0], state) for key, state in zip(known, states, strict=True)]
        outcome = yield raw_plan(self._client, operations.PUT_IF_VERSION, [*known], **swaps)
        jobs = []
        for job, state, reply in zip(worker.undelivered, states, outcome, strict=True):
            if not isinstance(reply, ZkvError) and reply.status == wire.OK:
                job._held = reply.version, state
                jobs.append(job)
        if not jobs:
            raise_errors(outcome)
        worker.undelivered = jobs
        return jobs

    def _load_values_steps(self, jobs: list[Job]) -> Generator[Step, Any, list[Job]]:
        if external := [job for job in jobs if job._stored is None]:
            outcome = yield raw_plan(self._client, operations.GET, [self._names.values + job.id for job in external])
            for job, reply in zip(external, raise_errors(outcome), strict=True):
                job._stored = reply.value
        return jobs

    def _read_table_steps(self) -> Generator[Step, Any, tuple[JobTable, int]]:
        reader = _Worker(self._client, self._names, None)
        yield from reader.feed.update_steps(reader.table.apply)
        if any(state.due_ms for _, state in reader.table.jobs.values()):
            yield from self._sync_clock_steps()
        return reader.table, self._now_ms()

    def _extend_steps(self, jobs: Sequence[Job], hide_ms: int, *, at_least: bool = False) -> Generator[Step, Any, int]:
        def hidden(state: JobState) -> JobState:
            return state._replace(due_ms=max(self._now_ms() + hide_ms, state.due_ms * at_least))

        yield from self._sync_clock_steps()
        return (yield from self._change_steps(jobs, hidden))

    def _unclaim_steps(self, jobs: Sequence[Job]) -> Generator[Step, Any, int]:
        """Undo the claims without counting an attempt. A claim that is still in flight then fails its version check."""
        return self._change_steps(jobs, lambda state: JobState(0, state.tries - 1, False, 0, state.value))

    def _release_steps(self, jobs: Sequence[Job], delay_ms: int) -> Generator[Step, Any, int]:
        yield from self._sync_clock_steps()
        due_ms = delay_ms and self._now_ms() + delay_ms
        return (
            yield from self._change_steps(
                jobs, lambda one: one._replace(due_ms=0 if one.is_last_attempt else due_ms, holder=0)
            )
        )

    def _change_steps(
        self, jobs: Sequence[Job], change: Callable[[JobState], JobState] | None
    ) -> Generator[Step, Any, int]:
        """Apply `change` to the jobs that this worker still holds, or delete them if it is None.

        Return how many succeeded.

        A version mismatch alone does not mean that a job is lost: an extension may have run concurrently or lost its
        reply. The job is read again, and the change is retried if the claim is still this worker's.
        """
        if not all(isinstance(job, Job) and job._queue.name == self.name for job in jobs):
            raise UsageError(
                f"pass jobs taken from the queue {self.name!r} as separate arguments: done(job), done(*jobs)"
            )
        for job in jobs:
            if (namespace := job._queue._client.namespace) != self._client.namespace:
                raise UsageError(f"{job} is in the namespace {namespace!r}: pass it to the queue that it came from")
        client, names, changed = self._client, self._names, 0
        held = {job: known for job in jobs if (known := job._held)}
        while held:
            states = [change(state) if change else None for _, state in held.values()]
            outcome = yield raw_plan(
                client,
                operations.PUT_IF_VERSION if change else operations.DELETE_IF_VERSION,
                [names.jobs + job.id for job in held],
                values=[state.packed() for state in states if state] or None,
                operands=[version for version, _ in held.values()],
            )
            orphans = []
            for job, state, reply in zip([*held], states, outcome, strict=True):
                if not isinstance(reply, ZkvError) and reply.status == wire.OK:
                    changed += 1
                    job._held = (reply.version, state) if state and state.holder else None
                    if held.pop(job)[1].value is None and not change:
                        orphans.append(names.values + job.id)
            if orphans:
                yield raw_plan(client, operations.DELETE, orphans)
            raise_errors(outcome)
            found = (
                raise_errors((yield raw_plan(client, operations.GET, [names.jobs + job.id for job in held])))
                if held
                else []
            )
            held = {
                job: (reply.version, state)
                for (job, (_, ours)), reply in zip(held.items(), found, strict=True)
                if (state := parse_state(reply.value)) and state.holder == ours.holder != 0
            }
        return changed


def _deadline_s(most: int, timeout_s: Duration | None) -> float:
    if type(most) is not int or most < 1:
        raise UsageError(f"most must be a positive integer, not {most!r}")
    return now_s() + checked_wait_s(seconds(timeout_s), math.inf)


def _lock_timeout_s(until_s: float) -> float:
    return min(max(0.02, until_s - now_s()), 3600)


class WorkQueue(QueueOperations, Blocking):
    """A named work queue. Iterating over it takes one job after another, indefinitely.

    Threads may share the object. Reuse it where possible, because its first `take` reads all jobs of the queue.

    >>> jobs = kv.queue("jobs")
    >>> name = jobs.put("hello")
    >>> next(jobs).value
    'hello'
    """

    def take(self, timeout_s: Duration | None = None) -> Job | None:
        """Take the next job and hide it from other workers for the queue's `hide_s`.

        Return the `Job`, or None if none becomes ready within `timeout_s` seconds. By default, wait indefinitely.

        >>> kv.queue("jobs").take(timeout_s=0.01)
        """
        return next(iter(self.take_many(1, timeout_s)), None)

    def take_many(self, most: int, timeout_s: Duration | None = None) -> list[Job]:
        """Take up to `most` jobs and return them as a list, as soon as at least one is ready.

        Return an empty list if none becomes ready within `timeout_s` seconds. By default, wait indefinitely.

        >>> kv.queue("jobs").take_many(100, timeout_s=0)
        []
        """
        until_s, worker = _deadline_s(most, timeout_s), self._get_worker(this_process(), threading.Lock)
        while not worker.lock.acquire(timeout=_lock_timeout_s(until_s)):
            if worker.is_idle and now_s() >= until_s:
                return []
        try:
            return list(self._client._run(self._take_steps(worker, most, until_s)))
        finally:
            worker.lock.release()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        return self.take_many(1)[0]


def wait_for_any(queues: Sequence[WorkQueue], timeout_s: Duration) -> bool:
    """Wait up to `timeout_s` until one of the queues has a ready job, and return whether one has.

    Unlike polling with `take`, this lets the cluster enter idle mode. The queues must belong to the same client, and no
    other thread may use them during the call.
    """
    until_s, workers = now_s() + seconds(timeout_s), [one._get_worker(this_process(), threading.Lock) for one in queues]

    def steps() -> Generator[Step, Any, bool]:
        while True:
            ready_s = math.inf
            for queue, worker in zip(queues, workers, strict=True):
                yield from worker.feed.update_steps(worker.table.apply, NO_WAIT_S)
                if worker.table.has_candidates:
                    yield from queue._sync_clock_steps()
                    if worker.table.pick_ready(1, queue._now_ms(), 0):
                        return True
                    ready_s = min(ready_s, (worker.table.due_ms - queue._now_ms()) / 1000)
            if (left_s := until_s - now_s()) <= 0:
                return False
            first, *others = workers
            wait_s = max(NO_WAIT_S, min(left_s, ready_s))
            yield from first.feed.update_steps(first.table.apply, wait_s, [other.feed for other in others])

    return bool(queues[0]._client._run(steps()))


@asynccontextmanager
async def _timeout(limit_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but it also fires while a test has frozen the clock of the loop."""
    import asyncio

    from zkv.runtime.timers import call_later

    async with asyncio.timeout(None) as scope:
        timer = call_later(asyncio.get_running_loop(), limit_s, lambda: scope.reschedule(-math.inf))
        try:
            yield
        finally:
            timer.cancel()


class AsyncWorkQueue(QueueOperations, Awaiting):
    """A `WorkQueue` for use with `await` and `async for`. A cancelled `take` releases the jobs that it has claimed."""

    async def take(self, timeout_s: Duration | None = None) -> Job | None:
        return next(iter(await self.take_many(1, timeout_s)), None)

    async def take_many(self, most: int, timeout_s: Duration | None = None) -> list[Job]:
        import asyncio

        until_s = _deadline_s(most, timeout_s)
        worker = self._get_worker((this_process(), asyncio.get_running_loop()), asyncio.Lock)
        while True:
            with suppress(TimeoutError):
                async with _timeout(_lock_timeout_s(until_s)):
                    await worker.lock.acquire()
                    break
            if worker.is_idle and now_s() >= until_s:
                return []
        try:
            return list(await self._client._run(self._take_steps(worker, most, until_s)))
        except asyncio.CancelledError:
            with suppress(ZkvError, TimeoutError):  # if this fails, the next take releases them
                async with _timeout(CLEANUP_S):
                    await self._client._run(self._unclaim_steps(worker.undelivered))
            raise
        finally:
            worker.lock.release()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        return (await self.take_many(1))[0]


for _face in (WorkQueue, AsyncWorkQueue):
    bind_operations(_face, lambda queue, plan: queue._client._run(plan))
