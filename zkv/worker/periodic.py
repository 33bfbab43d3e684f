"""Add the jobs of a schedule to a queue, as delayed jobs whose ids name their periods.

Every worker with a schedule does this, and there is no leader. An id becomes free when its job is completed, so a
*marker* beside the queue records the newest period that was added. Nodes never evict it.

Invariants:

- A job is added only in a transaction that finds the marker unchanged, and moves it to the job's period.
- That period is later than every period whose job has started, so each period is added once. The exception is a marker
  that a wrong clock has put far into the future. It is disregarded, because it would suspend the series.
- The next job is added when the marker's job has started or is gone, whatever its outcome. No failure can therefore end
  the series, and only one job waits for its first attempt. Periods that pass while it waits are skipped.
- A job's delay runs on the cluster's clock. A worker corrects that delay when it starts, and when its own clock has
  been set. It does so at no other time, because workers whose clocks differ would keep moving the job.
- The series continues without anything in a worker's memory.
"""

from __future__ import annotations

import logging
import math
import time
from datetime import UTC, datetime
from typing import Final, NamedTuple

from zkv import AsyncTransaction
from zkv.client import AsyncClient
from zkv.client.internal.queues import QueueKeys
from zkv.runtime.clock import now_s
from zkv.worker.schedules import Schedule

CHECK_S: Final = 10.0
"""The longest time between two checks. They find a job that was deleted, or that another schedule has replaced."""
READY_CHECK_S: Final = 0.5
"""The time between two checks while the job waits for a free worker."""
TAKE_S: Final = 0.1
"""An idle worker has usually taken a job this long after it became ready."""
MAX_SKEW_S: Final = 60.0
"""The largest difference between the workers' clocks with which no period is added twice."""
TOLERANCE_S: Final = 2.0
"""A smaller error of a clock or of a job's delay is not corrected."""
IMMINENT_S: Final = 3 * CHECK_S
"""A job that is due this soon is replaced only by an earlier one. While workers with two schedules keep replacing each
other's jobs, the periods of both therefore run."""

log: Final = logging.getLogger("zkv.worker")


class Marker(NamedTuple):
    """The newest job of a series. It is stored as a list, so this is a stored format."""

    schedule: str
    period_s: int
    previous_s: int
    """The period before it, whose job has started or is gone. It is 0 if there was none."""


def job_id(period_s: int) -> str:
    """Return the id of a period's job, such as "period:2027-01-04T03:00:00Z"."""
    return f"period:{datetime.fromtimestamp(period_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


class Series:
    """The periodic jobs of one queue. The methods raise the errors of the client, and can then be called again."""

    def __init__(self, kv: AsyncClient, queue_name: str, schedule: Schedule) -> None:
        self._kv = kv
        self._queue = kv.queue(queue_name)
        self._key = QueueKeys(queue_name).schedule
        self._schedule = schedule
        self._checked_offset_s = math.inf
        """The date minus `now_s` when the waiting job was last found to be on time."""

    async def advance(self) -> float:
        """Add the next job if it is time for that, and return the seconds until the next call is needed."""
        stored = await self._kv.get(self._key)
        if stored is None:
            return await self._add(None, after_s=0)
        marker = Marker(*stored)
        # This is read outside the transaction, which would otherwise conflict with all other use of the queue.
        job = await self._queue.get(job_id(marker.period_s))
        if job is None or job.tries > 0:
            return await self._add(marker, after_s=marker.period_s)
        if job.state != "delayed":
            return READY_CHECK_S
        if self._must_replace(marker, job.due_in_s):
            return await self._add(marker, after_s=marker.previous_s, replaces=True)
        if self._is_mistimed(marker, job.due_in_s):
            return await self._correct(marker)
        return min(job.due_in_s + TAKE_S, CHECK_S)

    def _is_mistimed(self, marker: Marker, due_in_s: float) -> bool:
        """Return whether the marker's job is not due at its period, unless that was checked with the present clock."""
        time_s = time.time()
        offset_s = time_s - now_s()
        if marker.schedule != str(self._schedule) or abs(offset_s - self._checked_offset_s) <= TOLERANCE_S:
            return False
        if abs(time_s + due_in_s - marker.period_s) > TOLERANCE_S:
            return True
        self._checked_offset_s = offset_s
        return False

    async def _correct(self, old: Marker) -> float:
        """Add the marker's job again, or an earlier one if a fast clock has skipped that. Return like `advance`."""
        new = old._replace(period_s=min(old.period_s, self._next_period(old.previous_s)))
        if await self._kv.transact(self._move_marker, old, new, True):
            added = job_id(new.period_s)
            log.info("the job %s of the queue %r is now due by this worker's clock", added, self._queue.name)
        return TAKE_S

    def _must_replace(self, marker: Marker, due_in_s: float) -> bool:
        """Return whether the marker's job, which is not yet due, must give way to one of this worker's schedule."""
        if marker.schedule == str(self._schedule):
            return False
        if due_in_s > IMMINENT_S:
            return True
        return self._next_period(marker.previous_s) < marker.period_s

    def _next_period(self, after_s: int) -> int:
        """Return the first period that is in the future, and later than the period `after_s`."""
        time_s = time.time()
        if after_s > self._schedule.first_after(time_s + MAX_SKEW_S):  # a wrong clock has chosen it
            return self._schedule.first_after(time_s)
        return self._schedule.first_after(max(time_s, after_s))

    async def _add(self, old: Marker | None, *, after_s: int, replaces: bool = False) -> float:
        """Add the next job unless another worker has been quicker. Return like `advance`."""
        new = Marker(str(self._schedule), self._next_period(after_s), after_s)
        if await self._kv.transact(self._move_marker, old, new, replaces):
            self._log_change(old, new)
        return TAKE_S

    async def _move_marker(self, tx: AsyncTransaction, old: Marker | None, new: Marker, replaces: bool) -> bool:
        stored = await tx.get(self._key)
        if (None if stored is None else Marker(*stored)) != old:
            return False
        queue = tx.queue(self._queue.name)
        if replaces:
            assert old is not None
            if not await queue.cancel(job_id(old.period_s)):  # it has started in the meantime
                return False
        value = datetime.fromtimestamp(new.period_s, self._schedule.zone)
        await queue.put(value, id=job_id(new.period_s), delay_s=max(new.period_s - time.time(), 0))
        await tx.put(self._key, list(new))
        return True

    def _log_change(self, old: Marker | None, new: Marker) -> None:
        name = self._queue.name
        added = job_id(new.period_s)
        if old is None:
            log.info("the first periodic job of the queue %r is %s", name, added)
        elif old.schedule != new.schedule:
            log.warning("changed the schedule of the queue %r from %r to %r", name, old.schedule, new.schedule)
        elif new.period_s <= old.period_s:
            cause = "a worker's clock is wrong, or several jobs in a row were cancelled"
            log.warning("the queue %r goes back from %s to %s: %s", name, job_id(old.period_s), added, cause)
        elif new.period_s > self._schedule.first_after(old.period_s):
            log.warning("the queue %r skips the periods between %s and %s", name, job_id(old.period_s), added)
        else:
            log.debug("the next periodic job of the queue %r is %s", name, added)
