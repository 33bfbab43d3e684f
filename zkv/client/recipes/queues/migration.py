"""Move the jobs that zkv 0.1 has stored into the collection of their queue (docs/reference/upgrade-notes.md).

Old producers leave no trace but their jobs, so only a scan finds them. A client scans when it first uses a queue, and
then rarely. It scans often only while old clients seem to be active. Any number of threads and processes may move jobs
at the same time, because each move is a transaction that checks the versions of the old keys.

A scan names a 64th of the shards, or all shards in a namespace. A node reads only those that have old jobs
(`zkv.core.node.storage.old_jobs`), so the scan usually costs one request for each node. Nodes before zkv 0.4 read all
that are named. A worker that has new jobs to work on scans large shards in the background, and slow scans are repeated
less often.

zkv 0.1 had no namespaces, so old jobs are rare there. They were either put by a later client on a cluster without
collections, which also creates the key `zkv:clock`, or they were imported or loaded, possibly without that key. In a
namespace without the clock, `take` therefore goes straight to the collection. It makes the first scan when it finds the
collection empty, or after a minute.

A later scan is made during a call that reads the queue. Old clients seem to be active if a scan finds an old job, or if
the clock exists at the first use of the queue. A waiting worker then scans every second for an hour, and afterwards
about every ten minutes. A worker that has never seen such a sign does not scan while it waits, so that the cluster can
be idle.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Generator, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgpack import ExtType

from zkv.client.collections.base import parts_of
from zkv.client.plans import One, Step
from zkv.client.recipes.background import repeat
from zkv.client.recipes.queues.layout import JobRow
from zkv.client.recipes.queues.old_format import OldJob, OldJobs
from zkv.client.transactions.coordinator import execute_atomically
from zkv.core import operations
from zkv.core.protocol import wire
from zkv.errors import ConditionFailed, OutOfMemory, TooLarge, Unsupported
from zkv.runtime.clock import now_s
from zkv.runtime.system import wall_us

BATCH: Final = 256
"""The maximum number of jobs in one transaction."""
ATTEMPTS: Final = 3
"""How often a batch is tried while other clients change its jobs. What is left waits for the next scan."""
ACTIVE_S: Final = 3600.0
"""Old clients count as active for this long after the last sign of one."""
ACTIVE_PAUSE_S: Final = 1.0
QUIET_PAUSE_S: Final = 60.0
WAITING_DELAY_S: Final = 540.0
"""When old clients no longer count as active, a worker that is waiting lets a scan be overdue by this much."""
PAUSE_FACTOR: Final = 20
"""A pause is longer by this factor for each second that the scan before it took."""
MAX_QUEUES: Final = 4096
"""A client remembers the progress of at most this many queues."""
MISSING_VALUE: Final = ExtType(127, b"zkv:missing")
"""The value of a moved job whose old value was evicted or deleted."""


class Progress:
    """What a client knows about the old jobs of one queue."""

    def __init__(self) -> None:
        self.due_s = -math.inf
        """The time of the next scan."""
        self.is_complete = False
        """Whether the last scan covered all shards and jobs."""
        self.has_scanned = self.has_completed = False
        self.clock_read_s: float | None = None
        """When the client first looked for the clock."""
        self.active_until_s = -math.inf
        self.has_ready = False
        """Whether the last scan left ready jobs that cannot be moved, as on a full cluster."""
        self.unsupported_until_s = -math.inf
        """Until this time, the cluster is assumed to lack collections."""

    def assume_no_jobs(self, until_s: float) -> None:
        """Act as if a complete scan had found nothing, and the next were due at `until_s`."""
        self.has_scanned = self.has_completed = self.is_complete = True
        self.due_s = until_s


_PROGRESS: Final[WeakKeyDictionary[Any, dict[str, Progress]]] = WeakKeyDictionary()
"""Client -> key of a queue -> its progress. Programs may create a queue object for each call."""


class Migration:
    """Finds and moves the old jobs of one queue."""

    def __init__(self, old: OldJobs) -> None:
        self._old = old
        self._is_refused = False
        """Whether the cluster has had no room for a move during the current scan."""
        known = _PROGRESS.setdefault(old.client, {})
        if len(known) >= MAX_QUEUES:
            known.clear()
        self.progress = known.setdefault(old.keys.collection, Progress())

    @property
    def is_active(self) -> bool:
        """Whether old clients may be using the queue, so that even a waiting worker has to scan."""
        return now_s() < self.progress.active_until_s

    @property
    def is_settled(self) -> bool:
        """Whether a complete scan has been made and there is no sign of old clients, so that no call waits for one."""
        return self.progress.has_completed and not self.is_active

    @property
    def is_unsupported(self) -> bool:
        """Whether the cluster has recently lacked collections."""
        return now_s() < self.progress.unsupported_until_s

    def record_unsupported(self) -> None:
        """Record that the cluster lacks collections, so that all clients write old jobs."""
        progress = self.progress
        progress.unsupported_until_s, progress.active_until_s = now_s() + ACTIVE_PAUSE_S, now_s() + ACTIVE_S
        progress.due_s = min(progress.due_s, progress.unsupported_until_s)

    @property
    def wake_up_s(self) -> float:
        """The time at which a worker that is still waiting must scan. Infinite if old clients were never seen."""
        if self.progress.active_until_s == -math.inf:
            return math.inf
        return self.progress.due_s + (0 if self.is_active else WAITING_DELAY_S)

    def can_first_scan_wait(self) -> Generator[Step, Any, bool]:
        """Return whether `take` may try the collection although no scan has been made yet."""
        progress = self.progress
        if progress.has_scanned:
            return False
        if progress.clock_read_s is None:
            yield from self._read_clock()  # this connects the client, which may only then learn its namespace
        is_recent = now_s() < (progress.clock_read_s or 0) + QUIET_PAUSE_S
        return self._old.client.namespace is not None and is_recent and not self.is_active

    def _read_clock(self) -> Generator[Step, Any, int | None]:
        """Return the time of the clock. Every old worker creates it, so it is a sign of old clients."""
        progress = self.progress
        clock_ms = yield from self._old.read_clock()
        progress.clock_read_s = progress.clock_read_s or now_s()
        if clock_ms is not None:
            progress.active_until_s = now_s() + ACTIVE_S
        return clock_ms

    def postpone_first_scan(self) -> Generator[Step, Any, None]:
        """Act as if a scan had just found nothing, unless old clients may be active."""
        if not self.is_active and (yield from self._read_clock()) is None:
            self.progress.assume_no_jobs(until_s=now_s() + QUIET_PAUSE_S)

    def start_if_due(self) -> Generator[Step, Any, None]:
        """Do a bounded part of a scan that is due, and leave the rest to the background."""
        if now_s() >= self.progress.due_s and not self.is_unsupported:
            yield from self._run(is_quick=True)
            if not self.progress.is_complete:
                repeat(self._old.client, 0, self._finish_once)

    def _finish_once(self) -> Generator[Step, Any, None]:
        if not self.progress.is_complete:
            yield from self._run(is_quick=False)

    def finish(self) -> Generator[Step, Any, Counter[str]]:
        """Move all jobs that can be moved, if there may be any. Return how many remain in each state."""
        if self.is_settled:
            yield from self.start_if_due()
        if self.is_settled:  # checked again, because the scan above may have found old jobs
            return Counter()
        return (yield from self._run(is_quick=False))

    def _run(self, *, is_quick: bool) -> Generator[Step, Any, Counter[str]]:
        progress = self.progress
        started_s = now_s()
        jobs, is_complete = yield from self._old.scan(is_quick=is_quick)
        scan_s = now_s() - started_s
        clock_ms = None
        if jobs or progress.clock_read_s is None:
            clock_ms = yield from self._read_clock()
        if jobs:
            progress.active_until_s = now_s() + ACTIVE_S
        now_ms = wall_us() // 1000 if clock_ms is None else clock_ms
        left = [job for job in jobs if job.status_at(now_ms) == "taken"]
        movable = [job for job in jobs if job.status_at(now_ms) != "taken"]
        if is_quick and len(movable) > BATCH:
            movable = movable[:BATCH]
            is_complete = False
        clock_s = now_s()
        self._is_refused = False
        for start in range(0, len(movable), BATCH):
            left += yield from self._move(movable[start : start + BATCH], now_ms + int(1000 * (now_s() - clock_s)))
        counts = Counter(job.status_at(now_ms) for job in left)
        progress.has_scanned = True
        progress.is_complete = is_complete
        progress.has_ready = self._is_refused and counts["ready"] > 0
        if is_complete:
            progress.has_completed = True
        pause_s = ACTIVE_PAUSE_S if self.is_active and is_complete else QUIET_PAUSE_S
        progress.due_s = now_s() + pause_s * max(1, PAUSE_FACTOR * scan_s)
        return counts

    def _move(self, jobs: list[OldJob], now_ms: int) -> Generator[Step, Any, list[OldJob]]:
        """Move the jobs that no old worker holds, and return those that remain."""
        for _ in range(ATTEMPTS):
            movable = [job for job in jobs if job.status_at(now_ms) != "taken"]
            if not movable or self.is_unsupported:
                break
            values = yield from self._old.values(movable)
            rows = [_row(job, value, now_ms) for job, value in zip(movable, values, strict=True)]
            by_id = {job.id.encode(): job for job in movable}
            try:
                for part in parts_of(rows):
                    yield self._transaction([by_id[row.id] for row in part], part)
            except ConditionFailed:
                jobs = yield from self._old.reread(jobs)
            except Unsupported:
                self.record_unsupported()
            except (OutOfMemory, TooLarge):  # workers then take these jobs where they are
                self._is_refused = True
                return (yield from self._old.reread(jobs))
            else:
                return [job for job in jobs if job.status_at(now_ms) == "taken"]
        return jobs

    def _transaction(self, jobs: Sequence[OldJob], rows: Sequence[JobRow]) -> Step:
        old = self._old
        plans = [One(operations.DELETE_IF_VERSION, job.key, _ignore, operand=job.version) for job in jobs]
        plans += [One(operations.DELETE, key, _ignore) for key in old.value_keys(jobs)]
        plans.append(One(operations.COLLECTION, old.keys.collection, _ignore, value=wire.pack(("queue.put", rows))))
        return execute_atomically(old.client, plans, old.client._timeout_ms(None))


def _row(job: OldJob, value: Any, now_ms: int) -> JobRow:
    stored = MISSING_VALUE if value is None else value
    return JobRow(job.id.encode(), stored, job.priority, max(0, job.due_ms - now_ms), job.tries, job.is_last_attempt)


def _ignore(*_: object) -> None:
    return None
