"""A work queue: each job is with one worker at a time, and comes back unless that says in time that it is done.

Every step is one conditional write of one key (`zkv.client.recipes.job_table`). Workers learn of jobs by a watch, and tell the time
by the cluster's clock. No queue can promise that work is done exactly once: a worker may die between the work and its
`done`, or sleep past its time. So a job may come again; what is certain is that `done` counts for one worker only.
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
"""It expires in seventy years, and its value says when: so what is left of its life tells the time."""
CLOCK_SYNC_MS: Final = 60_000.0
MAX_CONTENDERS: Final = 15
NO_WAIT_S: Final = 1e-6
"""A wait that only takes what has come."""


class Job:
    """A job that was taken: its `value`, its `id`, and the number of its `tries`, this one included.

    During a `with` block (`async with`) it stays hidden from others. Then it is done; after an exception it is given
    back. The block begins or ends with LockLost if another worker has taken it meanwhile, because this one stood still
    for too long.

    A child that is forked inside the block does not complete the job by leaving it; the parent does.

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
        """None once this worker has ended it, or given it back."""

    @property
    def value(self) -> Any:
        """What was put. It is decoded here, so one that cannot be fails in the `with` block, as any bad job does.

        >>> name = kv.queue("jobs").put(7)
        >>> kv.queue("jobs").take().value
        7
        """
        if not hasattr(self, "_value"):
            if self._stored is None:
                raise ZkvError(f"the value of job {self.id} is gone: it was evicted or deleted")
            self._value = self._queue._client._codec.decode(self._stored)
        return self._value

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._queue.name!r}, try {self.tries}>"

    def _is_overdue(self, front_end: type, how: str) -> bool:
        queue = self._queue
        if not isinstance(self._queue, front_end):
            raise UsageError(f"a job of this queue is used with `{how}`")
        return bool(self._held and self._held[1].due_ms <= queue._now_ms())

    def _lost_error(self) -> LockLost:
        return LockLost(f"{self} was not hidden any more, and somebody else has taken it")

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
            with suppress(ZkvError):  # then it comes back by itself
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
    """What those know who take from one queue in one process. They do so in turn, by `lock`."""

    def __init__(self, client: Any, names: QueueKeys, lock: Any) -> None:
        self.feed, self.table, self.lock = ChangeFeed(client, names.jobs, names.shards), JobTable(), lock
        self.contenders = 0
        self.undelivered: list[Job] = []
        """Those that may have been claimed, and that no caller has got."""
        self.has_connected = False
        self.is_idle = False
        """Whether the one whose turn it is has found nothing. Only then the others may say so, too."""


class QueueOperations:
    """The methods of a queue, for both faces."""

    def __init__(self, client: Any, name: str, hide_s: Duration, tries: int | None) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= 256:
            raise UsageError(f"the name of a queue is a text of 1 to 256 characters, not {name!r}")
        if tries is not None and (type(tries) is not int or tries < 1):
            raise UsageError(f"tries is {tries!r}, it must be 1 or more, or None for no limit")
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
        """Add a job, and return its id. It is ready after `delay_s`. A higher `priority` (-100 to 100) is taken first.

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
        """Add a job for each value, in one call. After an error some of them may be there.

        >>> len(kv.queue("jobs").put_many(range(100)))
        100
        """
        if isinstance(values, str | bytes | dict) or not isinstance(values, Iterable):
            raise UsageError(f"put_many takes a list of values, not {type(values).__name__}")
        return self._put_steps(list(values), delay_s, priority)

    @operation
    def done(self, *jobs: Job) -> Generator[Step, Any, int]:
        """Remove these jobs, or dead letters. Returns how many it did: not those that others have taken since.

        >>> jobs = kv.queue("jobs")
        >>> names = jobs.put_many([1, 2])
        >>> jobs.done(*jobs.take_many(10))
        2
        """
        return self._change_steps(jobs, None)

    @operation
    def extend(self, *jobs: Job, hide_s: Duration | None = None) -> Generator[Step, Any, int]:
        """Hide these jobs for `hide_s` from now, by default the queue's. Returns how many are still this worker's.

        >>> jobs = kv.queue("jobs")
        >>> name = jobs.put(1)
        >>> jobs.extend(jobs.take(), hide_s=600)
        1
        """
        return self._extend_steps(jobs, self._hide_ms if hide_s is None else checked_ms("hide_s", hide_s))

    @operation
    def release(self, *jobs: Job, delay_s: Duration = 0.0) -> Generator[Step, Any, int]:
        """Give these jobs back, for another try after `delay_s`, if they have one left. Returns how many it did.

        >>> jobs = kv.queue("jobs")
        >>> name = jobs.put(1)
        >>> jobs.release(jobs.take()), jobs.take().tries
        (1, 2)
        """
        return self._release_steps(jobs, checked_ms("delay_s", delay_s))

    @operation
    def dead(self, most: int = 100) -> Generator[Step, Any, list[Job]]:
        """The first dead letters: jobs that have had all their tries. They stay until `done` or `revive`.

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
        """Make these dead letters ready, with all their tries. Returns how many it did.

        >>> jobs = kv.queue("jobs")
        >>> jobs.revive(*jobs.dead())
        0
        """
        return self._change_steps(jobs, lambda state: JobState(0, 0, False, 0, state.value))

    @operation
    def counts(self) -> Generator[Step, Any, dict[str, int]]:
        """How many jobs there are in each state. It reads them all.

        >>> kv.queue("jobs").counts()
        {'ready': 0, 'delayed': 0, 'taken': 0, 'dead': 0}
        """
        table, time_ms = yield from self._read_table_steps()
        found = Counter(state.status_at(time_ms) for _, state in table.jobs.values())
        return {name: found[name] for name in ("ready", "delayed", "taken", "dead")}

    @operation
    def clear(self) -> Generator[Step, Any, int]:
        """Delete all jobs, in whatever state, and return how many there were.

        >>> kv.queue("jobs").clear()
        0
        """
        client, front_end = self._client, type(self._client)
        values = yield from front_end.keys.__wrapped__(
            client, self._names.values
        )  # not those of jobs that come meanwhile
        count: int = yield from front_end.flush.__wrapped__(client, self._names.jobs)
        if values:
            raise_errors((yield raw_plan(client, operations.DELETE, values)))
        return count

    # --- inside ----------------------------------------------------------------------------------------------------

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
            if now_ms() - requested_ms < 100 or self._synced_ms == -math.inf:  # a slow answer says little
                self._offset_ms = ends.value - left.value - now_ms()
            self._synced_ms = now_ms() - (0 if now_ms() - requested_ms < 100 else CLOCK_SYNC_MS - 1000)
            return
        first = {"values": [wall_ms + CLOCK_TTL_MS], "ttls": [CLOCK_TTL_MS], "operands": [ends.version]}
        with suppress(OutOfMemory):
            raise_errors((yield raw_plan(self._client, operations.PUT_IF_VERSION, [CLOCK_KEY], **first)))
        self._offset_ms = wall_ms - requested_ms

    def _put_steps(self, values: list[Any], delay_s: Duration, priority: int) -> Generator[Step, Any, list[str]]:
        if type(priority) is not int or abs(priority) > MAX_PRIORITY:
            raise UsageError(f"priority is {priority!r}, it must be a whole number from -100 to 100")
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
        """Another one after a fork, or in another loop."""
        worker = self._workers.get(owner)
        if worker is None:
            worker = _Worker(self._client, self._names, new_lock())
            self._workers = {owner: worker}
        return worker

    def _take_steps(self, worker: _Worker, most: int, until_s: float) -> Generator[Step, Any, list[Job]]:
        """Who has met the cluster waits for it as he would for a job."""
        while True:
            try:
                yield from self._unclaim_steps(worker.undelivered)
                worker.undelivered = []
                jobs = yield from self._find_steps(worker, most, until_s)
            except (Unavailable, TimedOut):
                if not worker.has_connected or now_s() + RETRY_S > until_s:
                    raise
                warnings.warn(f"the queue {self.name!r} waits for its cluster", RuntimeWarning, stacklevel=1)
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
                wait_s = 0.0  # others were quicker: they get on, and so the queue does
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
        for job, state, answer in zip(worker.undelivered, states, outcome, strict=True):
            if not isinstance(answer, ZkvError) and answer.status == wire.OK:
                job._held = answer.version, state
                jobs.append(job)
        if not jobs:
            raise_errors(outcome)
        worker.undelivered = jobs
        return jobs

    def _load_values_steps(self, jobs: list[Job]) -> Generator[Step, Any, list[Job]]:
        if external := [job for job in jobs if job._stored is None]:
            outcome = yield raw_plan(self._client, operations.GET, [self._names.values + job.id for job in external])
            for job, answer in zip(external, raise_errors(outcome), strict=True):
                job._stored = answer.value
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
        """As if they had not been taken. A claim that is still on its way finds another version."""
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
        """Change jobs that are still ours, or delete them. Another version alone does not say that one is lost: an
        extension may have come between, or have had no answer."""
        if not all(isinstance(job, Job) and job._queue.name == self.name for job in jobs):
            raise UsageError(f"name jobs that were taken from {self.name!r}, one by one: done(job), done(*jobs)")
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
            for job, state, answer in zip([*held], states, outcome, strict=True):
                if not isinstance(answer, ZkvError) and answer.status == wire.OK:
                    changed += 1
                    job._held = (answer.version, state) if state and state.holder else None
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
                job: (answer.version, state)
                for (job, (_, ours)), answer in zip(held.items(), found, strict=True)
                if (state := parse_state(answer.value)) and state.holder == ours.holder != 0
            }
        return changed


def _deadline_s(most: int, timeout_s: Duration | None) -> float:
    if type(most) is not int or most < 1:
        raise UsageError(f"most is {most!r}, it must be 1 or more")
    return now_s() + checked_wait_s(seconds(timeout_s), math.inf)


def _lock_timeout_s(until_s: float) -> float:
    return min(max(0.02, until_s - now_s()), 3600)


class WorkQueue(QueueOperations, Blocking):
    """The jobs under one name. Threads may share it; keep it, as its first `take` reads all jobs. `for job in queue`
    takes one after the other, for ever.

    >>> jobs = kv.queue("jobs")
    >>> name = jobs.put("hello")
    >>> next(jobs).value
    'hello'
    """

    def take(self, timeout_s: Duration | None = None) -> Job | None:
        """The next job, which is hidden from others for `hide_s`. None if none is ready within `timeout_s`.

        >>> kv.queue("jobs").take(timeout_s=0.01)
        """
        return next(iter(self.take_many(1, timeout_s)), None)

    def take_many(self, most: int, timeout_s: Duration | None = None) -> list[Job]:
        """Up to `most` jobs, as soon as one is ready; none after `timeout_s`.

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
    """Wait until one of these queues of one client has a job ready; return whether one has. Unlike a `take` that finds
    nothing, it lets the cluster rest. No other thread may use them meanwhile."""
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
    """The same for `await` and `async for`. A `take` that is cancelled gives back what it has claimed."""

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
            with suppress(ZkvError, TimeoutError):  # then the next take does it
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
