"""The blocking and the asyncio interface of a work queue."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Final, Self

from zkv.client.plans import Awaiting, Blocking, Invoke, bind_operations
from zkv.client.recipes.locks import CLEANUP_S
from zkv.client.recipes.queues.job import Job
from zkv.client.recipes.queues.operations import QueueOperations
from zkv.core.durations import Duration
from zkv.errors import ZkvError

_RELEASING: Final[set[Any]] = set()
"""Strong references to the tasks that release the jobs of cancelled calls. The event loop keeps only weak ones."""


class WorkQueue(QueueOperations, Blocking):
    """A named work queue. Iterating over it takes one job after another, indefinitely.

    Threads may share the object.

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
        jobs: list[Job] = self._client._run(self._take_steps(most, timeout_s, self._claim_steps))
        return jobs

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        return self.take_many(1)[0]


class AsyncWorkQueue(QueueOperations, Awaiting):
    """A `WorkQueue` for use with `await` and `async for`. A cancelled `take` releases the jobs that it has claimed."""

    async def take(self, timeout_s: Duration | None = None) -> Job | None:
        return next(iter(await self.take_many(1, timeout_s)), None)

    async def take_many(self, most: int, timeout_s: Duration | None = None) -> list[Job]:
        steps = self._take_steps(most, timeout_s, lambda count: Invoke(lambda: self._claim(count)))
        jobs: list[Job] = await self._client._run(steps)
        return jobs

    async def _claim(self, most: int) -> list[Job]:
        """Claim jobs in a task of its own, because only its reply tells which jobs to release after a cancellation."""
        import asyncio

        from zkv.runtime.timers import wait_first

        claiming: asyncio.Task[list[Job]] = asyncio.create_task(self._client._run(self._claim_steps(most)))
        try:
            return await asyncio.shield(claiming)
        except asyncio.CancelledError:
            releasing = asyncio.create_task(self._release_unused(claiming))
            _RELEASING.add(releasing)
            releasing.add_done_callback(_RELEASING.discard)
            await wait_first({releasing}, CLEANUP_S)
            raise

    async def _release_unused(self, claiming: Awaitable[list[Job]]) -> None:
        with suppress(ZkvError):  # the jobs are delivered again when they time out
            await self._client._run(self._release_steps(await claiming, 0, is_unused=True))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        return (await self.take_many(1))[0]


for _face in (WorkQueue, AsyncWorkQueue):
    bind_operations(_face, lambda queue, plan: queue._client._run(plan))
