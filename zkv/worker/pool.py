"""Choose the child that runs a job, and start children while the others keep working.

Each job of a plain function has a *regular* child to itself, and the jobs of an async function share one. A job that
must run alone gets a *spare* child. There are three reasons to start a child:

- A regular child has ended or is retired. Its successor starts at once.
- A job has failed in a regular child. That child keeps working until its successor is ready.
- A job waits for a spare child.

The last two start one child at a time and then pause, because imports take CPU time from the jobs.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from zkv.errors import Unavailable, UsageError
from zkv.worker.members import Member
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child
from zkv.worker.starting import IMPORT_S, RESTART_S, START_ERRORS, start_child, start_once

MAX_PROCESSES: Final = 256
MAX_SHARED_PROCESSES: Final = 4
"""The limit of an async function's regular children, of which long jobs may keep several alive, and of its spares."""
PAUSE_FACTOR: Final = 19
"""A pause lasts this many times as long as the imports before it."""
BROKEN_STREAK: Final = 32
"""A child is retired without waiting for its successor when this many jobs have failed in a row."""
DRAIN_S: Final = 2.0
"""How long the jobs first wait for a child to exit if no other child can start beside it."""

log: Final = logging.getLogger("zkv.worker")


class Pool:
    """The children of a worker. `on_error` is called if a child that is needed cannot start."""

    def __init__(self, options: WorkerOptions, url: str, on_error: Callable[[BaseException], None]) -> None:
        self._options = options
        self._url = url
        self._on_error = on_error
        self.is_shared = False
        """Whether a regular child runs several jobs at once."""
        self.has_no_backlog = asyncio.Event()
        """The supervisor sets this while no queue has a ready job. Spare children then start without a pause."""
        self._size = options.concurrency
        """The number of regular children."""
        self._members: list[Member] = []
        self._coming = 0
        """The number of regular children that are starting."""
        self._running_jobs = 0
        self._streak_factor = 1
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: BaseException | None = None
        self._is_closed = False
        self._changed = asyncio.Event()
        self._has_failure = asyncio.Event()
        self._starting = asyncio.Lock()
        self._turns = {alone: asyncio.Lock() for alone in (False, True)}
        self._waiting = Counter({False: 0, True: 0})
        """The number of jobs that wait for a member, by whether they must run alone."""

    async def start(self) -> None:
        """Start the children. The first shows whether the function can be imported, and whether it is async."""

        async def start_member(*, is_first: bool = False) -> None:
            self._add(await start_child(self._options, self._url, is_first=is_first), is_spare=False)

        self._coming = self._size
        await start_member(is_first=True)
        if self._members[0].child.is_async and self._size > 1:
            self.is_shared = True
            self._size = 1
        if self._size > MAX_PROCESSES:
            raise UsageError(f"concurrency must be at most {MAX_PROCESSES} for a plain function, not {self._size}")
        for result in await asyncio.gather(*(start_member() for _ in range(1, self._size)), return_exceptions=True):
            if isinstance(result, BaseException):
                log.warning(
                    "the first process has started, but not all %d: lower --concurrency, or if the module listens on a "
                    "port, set SO_REUSEPORT",
                    self._size,
                )
                raise result
        self._coming = 0
        self._spawn(self._replace_failed_members())
        self._spawn(self._start_spares())
        self._review()

    async def close(self) -> None:
        """End all children."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        for member in self._members:
            member.child.close()
        await asyncio.gather(*self._tasks, *(member.child.ended for member in self._members), return_exceptions=True)

    # --- choosing a member --------------------------------------------------------------------------------------------

    async def acquire(self, *, alone: bool) -> Member:
        """Return a member for one job, which must start at once. With `alone`, it is a spare one."""
        member = None if self._waiting[alone] else self._choose(alone=alone)
        if member is None:
            member = await self._wait_for_member(alone=alone)
        self._running_jobs += 1
        return member

    def release(self, member: Member) -> None:
        """Take a member back after a job."""
        self._running_jobs -= 1
        if member.has_failed:
            self._has_failure.set()
        self._check_streak(member)
        has_extra_members = len(self._members) > self._size
        if member.is_spare or not member.is_open or has_extra_members or self._waiting[False]:
            self._review()

    def _check_streak(self, member: Member) -> None:
        """Retire a member that seems to fail every job. The limit doubles as long as its successors do the same."""
        limit = BROKEN_STREAK * self._streak_factor
        if self.is_shared:  # of the jobs that start together, those that fail may all end first
            limit += self._options.concurrency
        if member.streak == 0:
            self._streak_factor = 1
        elif member.streak >= limit and not member.is_retired:
            member.is_retired = True
            self._streak_factor *= 2

    async def _wait_for_member(self, *, alone: bool) -> Member:
        self._waiting[alone] += 1
        try:
            async with self._turns[alone]:
                self._changed.set()
                while (member := self._choose(alone=alone)) is None:
                    if self._error is not None:
                        raise self._error
                    await self._next_change()
                return member
        finally:
            self._waiting[alone] -= 1

    def _choose(self, *, alone: bool) -> Member | None:
        if self._running_jobs >= self._options.concurrency:
            return None
        may_share = self.is_shared and not alone
        failed = None
        for member in self._members:
            if member.is_spare != alone or (member.running_jobs and not may_share) or not member.is_open:
                continue
            if not member.has_failed:
                return member
            failed = member
        return failed

    # --- deciding which members start and end -------------------------------------------------------------------------

    def _review(self) -> None:
        """Close the members that have no further use, fill the vacancies, and wake whoever waits for a change."""
        if self._is_closed:
            return
        for member in self._members:
            is_unwanted = member.is_spare and not self._waiting[True]
            if not member.running_jobs and (is_unwanted or not member.is_open):
                member.child.close()
        for _ in range(self._vacancies()):
            self._coming += 1
            self._spawn(self._start_regular())
        self._changed.set()

    def _vacancies(self) -> int:
        regulars = self._regulars()
        if self.is_shared and len(regulars) < MAX_SHARED_PROCESSES:  # new jobs need not wait for the long ones
            regulars = [member for member in regulars if not (member.is_retired and member.running_jobs)]
        return self._size - len(regulars) - self._coming

    def _regulars(self) -> list[Member]:
        return [member for member in self._members if not member.is_spare]

    async def _replace_failed_members(self) -> None:
        """Replace the regular members in which a job has failed, because it may have left a connection unusable."""
        while True:
            await self._has_failure.wait()
            self._has_failure.clear()
            imports_s = 0.0
            for member in self._regulars():
                if self.is_shared:  # leave room for the successor of a member that is retired
                    await self._until(lambda: len(self._regulars()) < MAX_SHARED_PROCESSES - 1)
                if member.has_failed and member.is_open:
                    self._coming += 1
                    imports_s += await self._start_regular(replaced=member)
            await asyncio.sleep(PAUSE_FACTOR * imports_s)

    async def _start_spares(self) -> None:
        while True:
            await self._until(self._needs_spare)
            child = await self._start_child()
            self._add(child, is_spare=True)
            self._review()
            with suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_FACTOR * child.import_s):
                    await self.has_no_backlog.wait()

    def _needs_spare(self) -> bool:
        spares = [member for member in self._members if member.is_spare and member.child.accepts_jobs]
        limit = MAX_SHARED_PROCESSES if self.is_shared else self._size
        return self._waiting[True] > 0 and len(spares) < limit and all(member.running_jobs for member in spares)

    # --- starting members ---------------------------------------------------------------------------------------------

    async def _start_regular(self, replaced: Member | None = None) -> float:
        """Start a member that `_coming` already counts, and return the seconds that its import has taken."""
        child = await self._start_child()
        self._coming -= 1
        self._add(child, is_spare=False)
        if replaced is not None:
            replaced.is_retired = True
        self._review()
        return child.import_s

    async def _start_child(self) -> Child:
        """Return a new child. If it cannot start beside a single regular one, as with a port, let the others exit."""
        if self._size > 1:
            return await start_child(self._options, self._url, patience_s=IMPORT_S)
        async with self._starting:
            drain_s = DRAIN_S
            while self._members:
                try:
                    return await start_once(self._options, self._url)
                except Unavailable as error:
                    log.warning("%s; trying again", error)
                    await asyncio.sleep(DRAIN_S)
                except START_ERRORS as error:
                    log.warning("the running process must exit first, because a second one has not started: %s", error)
                    await self._drain(drain_s)
                    drain_s *= 2
            return await start_child(self._options, self._url, patience_s=IMPORT_S)

    async def _drain(self, limit_s: float) -> None:
        """Let all members exit. Those whose jobs outlast the limit continue to work, for a longer time."""
        for is_draining, wait_s in ((True, limit_s), (False, PAUSE_FACTOR * limit_s)):
            for member in self._members:
                member.is_draining = is_draining
            self._review()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._until(lambda: not self._members)

    def _add(self, child: Child, *, is_spare: bool) -> None:
        member = Member(child, self._options, is_spare=is_spare)
        self._members.append(member)
        self._spawn(self._remove_when_ended(member))

    async def _remove_when_ended(self, member: Member) -> None:
        await asyncio.shield(member.child.ended)
        if not (member.started_jobs or member.child.was_closed):  # its successors may die at once too
            await asyncio.sleep(RESTART_S)
        self._members.remove(member)
        self._review()

    # --- tasks --------------------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)

    def _on_task_end(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._error = error
            self._changed.set()
            self._on_error(error)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._next_change()

    async def _next_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
