"""Choose the child that runs a job, and replace children that have died.

Each job of a plain function has a child to itself. The jobs of an async function share one child. Those that must run
alone get further children, which start when they are first needed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from zkv.errors import LaunchError, Unavailable, UsageError
from zkv.runtime.clock import now_s
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child

RESTART_S: Final = 0.5
"""The shortest time between two starts of a child. It doubles after each start that fails."""
STARTS: Final = 5
"""The worker gives up if this many starts of a child fail in a row, unless an outage is the reason."""
IMPORT_S: Final = 600.0
MAX_PROCESSES: Final = 256
ISOLATED_PROCESSES: Final = 4
"""The number of async jobs that can run alone at the same time."""

log: Final = logging.getLogger("zkv.worker")


class _RestartingChild:
    """A child and its successors."""

    def __init__(self, options: WorkerOptions, url: str) -> None:
        self._options, self._url = options, url
        self._starting = asyncio.Lock()
        self._started_s = -math.inf
        self.current: Child | None = None

    async def get(self, *, is_first: bool = False) -> Child:
        """Return a child that accepts jobs. An error in the worker's first import is not retried."""
        async with self._starting:
            failures = 0
            while self.current is None or not self.current.accepts_jobs:
                try:
                    await self._replace(RESTART_S * 2 ** min(failures, STARTS - 1))
                except (UsageError, LaunchError, Unavailable) as error:
                    failures += 1
                    is_final = failures >= STARTS or (is_first and isinstance(error, UsageError))
                    if is_final and not isinstance(error, Unavailable):
                        raise
                    log.warning("%s; trying again", error)
            return self.current

    async def _replace(self, interval_s: float) -> None:
        if self.current is not None:
            await asyncio.shield(self.current.ended)
        await asyncio.sleep(max(0, self._started_s + interval_s - now_s()))
        self.current, self._started_s = Child(self._options, self._url), now_s()
        try:
            async with asyncio.timeout(IMPORT_S):
                await self.current.wait_loaded()
        except TimeoutError:
            raise LaunchError(f"cannot import {self._options.function!r} within {IMPORT_S:g} s") from None
        finally:
            if not self.current.accepts_jobs:
                self.current.kill()


class Pool:
    """The children of a worker."""

    def __init__(self, options: WorkerOptions, url: str) -> None:
        self._options, self._url = options, url
        self._members = [_RestartingChild(options, url)]
        self._idle = asyncio.LifoQueue[_RestartingChild]()
        self.is_shared = False
        """Whether the first member runs many jobs at once."""

    async def start(self) -> None:
        """Start the children. The first shows whether the function can be imported, and whether it is async."""
        concurrency = self._options.concurrency
        self.is_shared = (await self._members[0].get(is_first=True)).is_async and concurrency > 1
        if not self.is_shared and concurrency > MAX_PROCESSES:
            raise UsageError(f"concurrency must be at most {MAX_PROCESSES} for a plain function, not {concurrency}")
        count = ISOLATED_PROCESSES if self.is_shared else concurrency - 1
        others = [_RestartingChild(self._options, self._url) for _ in range(count)]
        self._members += others
        for member in others if self.is_shared else self._members:
            self._idle.put_nowait(member)
        if not self.is_shared:
            for result in await asyncio.gather(*(member.get() for member in others), return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result

    @asynccontextmanager
    async def child(self, *, alone: bool) -> AsyncIterator[Child]:
        """Provide a child for one job. With `alone`, it runs no other job meanwhile."""
        if self.is_shared and not alone:
            yield await self._members[0].get()
            return
        member = await self._idle.get()
        try:
            yield await member.get()
        finally:
            self._idle.put_nowait(member)

    async def close(self) -> None:
        """End all children."""
        children = [member.current for member in self._members if member.current is not None]
        for child in children:
            child.close()
        await asyncio.gather(*(child.ended for child in children))
