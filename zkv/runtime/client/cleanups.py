"""Let the cleanups of an asynchronous client finish although their callers are cancelled.

An `await` in a `finally` clause is not enough. An anyio cancel scope cancels every later `await` as well, `asyncio.run`
cancels all tasks when it ends, and a program may close the client without waiting for the task that it has cancelled.
A cleanup therefore runs in a task of its own, for which both the cancelled caller and `close` wait up to `GRACE_S`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar

from zkv.errors import ZkvError
from zkv.runtime import timers
from zkv.runtime.clock import now_s

T = TypeVar("T")

GRACE_S: Final = 2.0
"""The longest time by which cleanups delay a cancellation or `close`."""


class _CleanupTask(asyncio.Task[T]):
    """A task that continues for `GRACE_S` after it has been cancelled."""

    def cancel(self, msg: Any = None) -> bool:
        if self.done():
            return False
        timer = timers.call_later(self.get_loop(), GRACE_S, partial(super().cancel, msg))
        self.add_done_callback(lambda _: timer.cancel())
        return True


class Cleanups:
    """The cleanups of one client that are in progress."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Future[Any], None] = {}
        """This also keeps the tasks alive, because the event loop has only weak references."""

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task that `finish` waits for. It must handle its own errors."""
        task = _CleanupTask(work)
        self._add(task)
        return task

    @contextmanager
    def in_progress(self) -> Iterator[None]:
        """Make `finish` wait for the end of a block."""
        ended = asyncio.get_running_loop().create_future()
        self._add(ended)
        try:
            yield
        finally:
            if not ended.get_loop().is_closed():
                ended.set_result(None)

    async def protect(self, work: Coroutine[Any, Any, T], undo: Callable[[T], Coroutine[Any, Any, Any]] | None) -> T:
        """Return the result of `work`. If the caller is cancelled, finish it and pass its result to `undo`.

        Without `undo`, the work is itself a cleanup, so `finish` waits for it even if the caller is not cancelled.
        """
        task = _CleanupTask(work)
        if undo is None:
            self._add(task)
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError as error:
            cancellation = error
        else:
            return task.result()
        raise await wait_after_cancellation(self.start(_finish_and_undo(task, undo)), cancellation)

    async def finish(self) -> None:
        """Wait up to `GRACE_S` until no cleanup is in progress in this event loop. Only then raise a cancellation."""
        loop = asyncio.get_running_loop()
        until_s = now_s() + GRACE_S
        cancellation: asyncio.CancelledError | None = None
        try:
            await asyncio.sleep(0)  # tasks that have just been cancelled start their cleanups
        except asyncio.CancelledError as error:
            cancellation = error
        while now_s() < until_s:
            running = [work for work in self._running if work.get_loop() is loop]
            if not running:
                break
            cancellation = await _wait(running[0], until_s, cancellation)
            if running[0].done():
                self._discard(running[0])
        if cancellation is not None:
            raise cancellation

    def _add(self, work: asyncio.Future[Any]) -> None:
        self._running[work] = None
        work.add_done_callback(self._discard)

    def _discard(self, work: asyncio.Future[Any]) -> None:
        self._running.pop(work, None)


async def wait_after_cancellation(cleanup: asyncio.Future[None], cancellation: asyncio.CancelledError) -> BaseException:
    """Wait up to `GRACE_S` for a cleanup despite further cancellations, and return the cancellation to raise."""
    return await _wait(cleanup, now_s() + GRACE_S, cancellation) or cancellation


async def _wait(
    work: asyncio.Future[Any], until_s: float, cancellation: asyncio.CancelledError | None
) -> asyncio.CancelledError | None:
    while not work.done():
        left_s = until_s - now_s()
        if left_s <= 0:
            break
        try:
            await timers.wait_first({work}, left_s)
        except asyncio.CancelledError as error:
            # An anyio scope absorbs the cancellations that carry its message, so a plain one takes precedence.
            if cancellation is None or (cancellation.args and not error.args):
                cancellation = error
    return cancellation


async def _finish_and_undo(task: asyncio.Task[T], undo: Callable[[T], Coroutine[Any, Any, Any]] | None) -> None:
    with suppress(ZkvError):  # the caller gets its cancellation instead
        result = await task
        if undo is not None:
            await undo(result)
