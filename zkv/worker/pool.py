"""Choose the child that runs a job, and replace children in which a job has failed.

Each job of a plain function has a child to itself, and the jobs of an async function share one. A child exits before
its successor starts, because the module may listen on a port. Only if long jobs keep a shared child from exiting, or
from running a job alone, do further children start beside it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zkv.errors import UsageError
from zkv.runtime.clock import now_s
from zkv.worker.floods import ReplacementBudget
from zkv.worker.members import DRAIN_S, Member
from zkv.worker.options import WorkerOptions
from zkv.worker.process import Child
from zkv.worker.starting import IMPORT_S, RESTART_S, START_ERRORS, start_child, start_once

MAX_PROCESSES: Final = 256
MAX_SHARED_PROCESSES: Final = 5
"""The child of an async function, and those that start beside it. Beyond this, jobs wait for the long ones to end."""
CHECK_S: Final = 0.1
BESIDE_RETRY_S: Final = 30.0
"""The time between attempts to start a child beside a shared one."""

log: Final = logging.getLogger("zkv.worker")


class NoRoom(Exception):
    """A job cannot run alone for now, because the shared child has long jobs, and no other can start beside it."""


class Pool:
    """The children of a worker. `on_error` is called if a child that is needed cannot start."""

    def __init__(self, options: WorkerOptions, url: str, on_error: Callable[[BaseException], None]) -> None:
        self._options = options
        self._url = url
        self._on_error = on_error
        self.is_shared = False
        """Whether a child runs several jobs at once."""
        self._size = options.concurrency
        self._members: list[Member] = []
        self._keepers: set[asyncio.Task[None]] = set()
        """Each of these tasks has a member, or is starting one."""
        self._error: BaseException | None = None
        self._is_blocked = False
        """Whether a child has just failed to start beside a shared one."""
        self._budget = ReplacementBudget()
        self._next_review: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._turns = {alone: asyncio.Lock() for alone in (False, True)}
        self._waiting = Counter({False: 0, True: 0})
        """The number of jobs that wait for a member, by whether they must run alone."""

    async def start(self) -> None:
        """Start the children. The first shows whether the function can be imported, and whether it is async."""

        async def start_member(*, is_first: bool = False) -> None:
            self._add(await start_child(self._options, self._url, is_first=is_first))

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
        self._keepers = {asyncio.create_task(self._keep(member)) for member in self._members}

    async def close(self) -> None:
        """End all children."""
        for keeper in self._keepers:
            keeper.cancel()
        for member in self._members:
            member.close()
        await asyncio.gather(*self._keepers, *(member.child.ended for member in self._members), return_exceptions=True)

    # --- choosing a member --------------------------------------------------------------------------------------------

    async def acquire(self, *, alone: bool, must_wait: bool) -> Member:
        """Return a member for one job, which must start at once. With `alone`, it is idle and has had no failure.

        Raises NoRoom, unless the job `must_wait`.
        """
        member = None if self._waiting[alone] else self._choose(alone=alone)
        return member or await self._wait_for_member(alone=alone, must_wait=must_wait)

    def release(self, member: Member) -> None:
        """Take a member back after a job."""
        if member.streak and now_s() >= self._budget.next_s:
            member.drain()
        if member.failures or member.is_retired or len(self._members) > self._size:
            self._review()
        self._changed.set()

    def retire(self, member: Member) -> None:
        """Give a member no more jobs."""
        member.is_retired = True
        self._review()

    async def _wait_for_member(self, *, alone: bool, must_wait: bool) -> Member:
        began_s = now_s()
        self._waiting[alone] += 1
        try:
            async with self._turns[alone]:
                while (member := self._choose(alone=alone)) is None:
                    if self._error is not None:
                        raise self._error
                    self._make_room(now_s() - began_s, alone=alone)
                    if self._is_blocked and not must_wait and all(other.stays_busy for other in self._members):
                        raise NoRoom
                    self._changed.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(CHECK_S):
                            await self._changed.wait()
                return member
        finally:
            self._waiting[alone] -= 1

    def _choose(self, *, alone: bool) -> Member | None:
        is_idle_reserved = self._waiting[True] and not any(member.is_exclusive for member in self._members)
        for member in self._members:
            if member.running_jobs:
                fits = self.is_shared and not alone and not member.is_draining
            else:
                fits = not member.failures if alone else not is_idle_reserved
            if fits and member.is_open:
                return member
        return None

    def _make_room(self, waited_s: float, *, alone: bool) -> None:
        """Work towards a member for a job that none can take."""
        if alone:
            for member in self._members:
                member.drain()
                if self._is_blocked:
                    member.insist()
            self._review()
        occupied = sum(member.running_jobs > 0 and (alone or not member.is_open) for member in self._members)
        if self.is_shared and waited_s >= DRAIN_S and occupied == len(self._keepers) < MAX_SHARED_PROCESSES:
            self._keepers.add(asyncio.create_task(self._keep(None)))

    # --- replacing members --------------------------------------------------------------------------------------------

    def _review(self) -> None:
        """Close the idle members that must be replaced or are surplus, and wake the waiting jobs."""
        wait_s = 0 if self._waiting[True] else self._budget.next_s - now_s()
        for member in reversed(self._members):
            if member.running_jobs or not member.child.accepts_jobs:
                continue
            may_replace = member.failures > 0 and wait_s <= 0
            if member.is_retired or may_replace or self._has_surplus():
                member.close()
            elif member.failures:
                if self._next_review is not None:
                    self._next_review.cancel()
                self._next_review = asyncio.get_running_loop().call_later(max(wait_s, CHECK_S), self._review)
        self._changed.set()

    def _has_surplus(self) -> bool:
        return self.is_shared and not self._waiting.total() and sum(member.is_open for member in self._members) > 1

    def _add(self, child: Child) -> Member:
        member = Member(child, self._options)
        self._members.append(member)
        self._review()
        return member

    async def _keep(self, member: Member | None) -> None:
        """Replace a member whenever it ends, for as long as the pool needs it. None starts a further member."""
        try:
            member = member or await self._start_member()
            while True:
                if member is not None:
                    await asyncio.shield(member.child.ended)
                    self._members.remove(member)
                if len(self._keepers) - sum(other.is_retired for other in self._members) > self._size:
                    return
                member = await self._replace(member)
        except START_ERRORS as error:
            self._error = error
            self._on_error(error)
        finally:
            self._keepers.discard(asyncio.current_task())

    async def _replace(self, former: Member | None) -> Member | None:
        exit_s = now_s() - former.drained_s if former and former.failures and former.child.was_closed else None
        if former and not former.started_jobs:
            await asyncio.sleep(RESTART_S)
        member = await self._start_member()
        if member and exit_s is not None:
            self._budget.spend(exit_s + member.child.import_s, self._size, now_s())
        return member

    async def _start_member(self) -> Member | None:
        """Return a new member. If it cannot start beside the shared ones, wait for one of them, and return None."""
        if not (self.is_shared and self._members):
            return self._add(await start_child(self._options, self._url, patience_s=IMPORT_S))
        others = [member.child.ended for member in self._members]
        try:
            return self._add(await start_once(self._options, self._url))
        except START_ERRORS as error:
            log.warning("some jobs must wait for the running ones, because a second process has not started: %s", error)
        self._is_blocked = True
        await asyncio.wait(others, timeout=BESIDE_RETRY_S, return_when=asyncio.FIRST_COMPLETED)
        self._is_blocked = False
        return None
