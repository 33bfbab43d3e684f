"""Track the calls that each async job makes with `asyncio.to_thread`.

A cancellation does not stop a thread. Unless such a job counts as still running, so that its process is killed, hanging
calls use up the threads, and all later jobs exceed their time limits too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

SPARE_THREADS: Final = 32
"""The threads beyond one for each job. asyncio's own executor has at most this many."""
_calls: Final = ContextVar[set[Future[Any]]]("calls")


class JobThreads(ThreadPoolExecutor):
    """The default executor of a child's event loop."""

    def __init__(self, concurrency: int) -> None:
        super().__init__(concurrency + SPARE_THREADS)

    def begin_job(self) -> None:
        """Attribute the calls of the current task, and of those that it creates, to one job."""
        _calls.set(set())

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        call, calls = super().submit(function, *args, **kwargs), _calls.get(set())
        calls.add(call)
        call.add_done_callback(calls.discard)
        return call

    async def join_job(self) -> None:
        """Wait until the calls of the current job have ended."""
        await asyncio.gather(*map(asyncio.wrap_future, _calls.get().copy()), return_exceptions=True)
