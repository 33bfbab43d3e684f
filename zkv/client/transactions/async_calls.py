"""Track the calls of an `AsyncTransaction`, so that none is left over unnoticed when its function returns.

A call that was never awaited fails the attempt. Even a read does, because `if tx.exists(key)` is always true. A task
may finish its reads after the function has returned, but it fails the attempt if it writes then, or if it still runs
after them, since it may write at any time.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any, Final

from zkv.client.plans import Invoke, Procedure, Step
from zkv.client.results import StoredKey
from zkv.errors import UsageError

IDLE_TURNS: Final = 16
"""Turns of the event loop that a task gets for its next call. `gather`, `wait_for` and the like each take a few."""


class AsyncCalls:
    """The calls of one attempt."""

    def __init__(self, run: Callable[[Procedure[Any]], Awaitable[Any]]) -> None:
        self._run = run
        self._unstarted: dict[Procedure[Any], Coroutine[Any, Any, Any]] = {}
        self._running = 0
        self._own_task = asyncio.current_task()
        self._other_tasks: set[asyncio.Task[Any]] = set()
        """The tasks that have created calls, except the function's own."""
        self._is_idle = asyncio.Event()
        self._reservations: dict[StoredKey, asyncio.Lock] = defaultdict(asyncio.Lock)

    def create(self, plan: Procedure[Any]) -> Coroutine[Any, Any, Any]:
        """Return the coroutine of a call."""
        with suppress(RuntimeError):  # another thread has no task, and its call is refused
            task = asyncio.current_task()
            if task is not None and task is not self._own_task:
                self._other_tasks.add(task)
        coroutine = self._unstarted[plan] = self._transaction_call(plan)
        return coroutine

    async def _transaction_call(self, plan: Procedure[Any]) -> Any:
        if self._unstarted.pop(plan, None) is None:  # `settle` has already taken it
            raise UsageError("this transaction has ended: await its calls within the function that received it")
        self._running += 1
        try:
            return await self._run(plan)
        finally:
            self._running -= 1
            if not self._running:
                self._is_idle.set()

    def reserve_key(self, stored: StoredKey) -> Generator[Step, Any, AbstractContextManager[Any]]:
        """Wait until no other task is in a call on this collection. The reservation ends with the returned context."""
        yield Invoke(self._reservations[stored].acquire)
        reservation = ExitStack()
        reservation.callback(self._reservations[stored].release)
        return reservation

    @property
    def has_running_task(self) -> bool:
        """Whether a task that has made a call could make another one, because it has not ended or been cancelled."""
        return not all(task.done() or task.cancelling() for task in self._other_tasks)

    async def settle(self) -> None:
        """Wait for the calls in flight, which end by the deadline. Raise UsageError if one was never awaited."""
        await asyncio.sleep(0)  # tasks that have just been created make their first call
        idle_turns = 0
        while self._running or (idle_turns < IDLE_TURNS and not all(task.done() for task in self._other_tasks)):
            if self._running:
                self._is_idle.clear()
                await self._is_idle.wait()
                idle_turns = 0
            await asyncio.sleep(0)
            idle_turns += 1
        unstarted = self._unstarted
        self._unstarted = {}
        for coroutine in unstarted.values():
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:  # neither closed nor cancelled
                raise UsageError("a call on `tx` was not awaited before the function returned: await every call")
