"""The verbs of a work queue (SAFETY 53).

A job is three members: V + id -> its value, which never changes; J + id -> its `Job`; and its place in a line, -> id.
There are four lines. READY is ordered by priority and then by arrival, and the others by due time.

Nothing happens when a job becomes due. The next `take` moves it to READY, unless it was on its last attempt: a due job
in the line LAST is a dead letter. The due time of a job in READY is when it became ready. It is 0 if that is unknown,
as for the jobs that nodes without the feature `queue-views` have put there.

A *claim* is a number that changes whenever a job is taken, released or revived. A call on a job names its id and claim,
and is skipped if the job has another claim by now. A claim thus outlasts its due time until someone else takes the job.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from math import inf
from typing import Any, Final, NamedTuple

from zkv.core.keys import END
from zkv.core.node.collections.collection import CallFailed, Collection
from zkv.core.protocol import wire
from zkv.core.protocol.collections import (
    ID_BYTES,
    JOB_FIELDS,
    JOB_STATE,
    JOB_VALUE,
    LAST_LINE,
    MAX_ITEMS,
    MAX_PRIORITY,
    READY_LINE,
)

READY: Final = READY_LINE
DELAYED: Final = b"D"
TAKEN: Final = b"T"
LAST: Final = LAST_LINE
AT_ONCE: Final = MAX_ITEMS // 4
"""Maximum number of jobs that one call returns, or moves from one line to READY."""
HEAD_JOBS: Final = 32
"""The search for the oldest ready job reads up to this many jobs of a priority one by one, and bisects the others."""
MAX_PROBES: Final = 256
"""Once that search has read this many jobs, it reads only the first of each remaining priority."""
_TIME_BYTES: Final = 8

Claims = Sequence[tuple[bytes, int]]
Delivery = tuple[bytes, int, int, Any]
"""(id, claim, tries, value)"""


class Job(NamedTuple):
    """The state of a job."""

    line: bytes
    priority: int
    sequence: int
    due_ms: int
    tries: int
    claim: int

    @property
    def place(self) -> bytes:
        """The suffix of its member in its line."""
        order = bytes((MAX_PRIORITY - self.priority,)) if self.line == READY else self.due_ms.to_bytes(_TIME_BYTES)
        return self.line + order + self.sequence.to_bytes(8)

    @property
    def is_ready_since_arrival(self) -> bool:
        """Whether a ready job has been ready since a known time of arrival. No later arrival has then waited longer."""
        return self.claim == self.sequence and self.due_ms > 0


def _job(queue: Collection, name: bytes) -> Job:
    return wire.new_tuple(Job, JOB_FIELDS.unpack(queue.get(JOB_STATE + name)))


def _claimed(queue: Collection, name: bytes, claim: int) -> Job | None:
    fields = queue.get(JOB_STATE + name)
    job = None if fields is None else wire.new_tuple(Job, JOB_FIELDS.unpack(fields))
    return job if job is not None and job.claim == claim else None


def _store(queue: Collection, name: bytes, before: Job | None, job: Job) -> None:
    if before is not None:
        queue.delete(before.place)
    queue.put(JOB_STATE + name, JOB_FIELDS.pack(*job))
    queue.put(job.place, name)


def _next_number(queue: Collection) -> int:
    queue.cursor += 1
    return queue.cursor


def _next_claim(queue: Collection) -> int:
    """Return a new claim. A restore takes the cursor back, so it first catches up with the shard's versions.

    It must not overtake them, because the next generation of the queue starts from a version (SAFETY 53).
    """
    queue.cursor = max(queue.cursor, queue.last_version % 2**62)
    return _next_number(queue)


def _due(line: bytes, now_ms: int) -> tuple[bytes, bytes]:
    """Return the bounds of the jobs of a line that are due."""
    return line, line + (now_ms + 1).to_bytes(_TIME_BYTES)


def _not_due(line: bytes, now_ms: int) -> tuple[bytes, bytes]:
    return _due(line, now_ms)[1], line + END


def _ready_now(queue: Collection) -> int:
    """Return the due time of a job that becomes ready now. Unlike `now_ms`, this works before the time is known."""
    return queue.state.cluster_ms


def _deliver(queue: Collection, places: Sequence[bytes]) -> list[tuple[bytes, Job, Any]]:
    """Return (id, job, value) for the first places whose values fit into a page."""
    names = list(map(queue.get, places))
    values = queue.values([JOB_VALUE + name for name in names])
    return [(name, _job(queue, name), value) for name, value in zip(names, values, strict=False)]


# --- reads ------------------------------------------------------------------------------------------------------------


def counts(queue: Collection) -> tuple[int, int, int, int]:
    """Return the numbers of ready, delayed, taken and dead jobs."""
    now_ms = queue.now_ms
    delayed, taken, last = (queue.count(*_not_due(line, now_ms)) for line in (DELAYED, TAKEN, LAST))
    dead_letters = queue.count(*_due(LAST, now_ms))
    return queue.length - delayed - taken - last - dead_letters, delayed, taken + last, dead_letters


def summary(queue: Collection) -> tuple[int, int, int, int, int | None]:
    """Return `counts`, and for how many milliseconds the oldest ready job has been ready, or None if that is unknown.

    The search is bounded. The age may be too low if many ready jobs were delayed or taken before, but never too high.
    """
    now_ms, times = queue.now_ms, _ready_times(queue)
    for line in (DELAYED, TAKEN):
        times += [_job(queue, queue.get(place)).due_ms for place in queue.select(*_due(line, now_ms), 1)]
    oldest_ms = min(filter(None, times), default=None)
    return *counts(queue), None if oldest_ms is None else max(0, now_ms - oldest_ms)


def _ready_times(queue: Collection) -> list[int]:
    """Return the due times of those jobs in READY that may have been ready the longest.

    A job that returns to READY gets its old place, ahead of jobs that have waited longer. The search therefore goes
    on in each priority until it finds a job that has been ready since its arrival.
    """
    times: list[int] = []

    def probe(rank: int) -> bool:
        job = _job(queue, queue.get(queue.nth(low, rank)))
        times.append(job.due_ms)
        return job.is_ready_since_arrival

    high = READY + END
    while last := queue.select(READY, high, 1, reverse=True):  # the lowest priority usually waits the longest
        low = last[0][: len(READY) + 1]
        if not probe(0) and len(times) < MAX_PROBES:
            ranks = range(queue.count(low, high))
            if not any(map(probe, ranks[1:HEAD_JOBS])):
                bisect_left(ranks[HEAD_JOBS:], True, key=probe)
        high = low
    return times


def jobs(queue: Collection, state: int, after: bytes, most: int) -> tuple[list[list[Any]], bytes | None]:
    """Return the next jobs in one of `STATES`, and the place of the last, or None if there are no more.

    A job is [id, value, priority, tries, milliseconds until its due time or None]. A past due time is negative.
    """
    now_ms, places, most = queue.now_ms, list[bytes](), min(most, AT_ONCE)
    intervals = (
        [(READY, READY + END), _due(DELAYED, now_ms), _due(TAKEN, now_ms)],
        [_not_due(DELAYED, now_ms)],
        [_not_due(TAKEN, now_ms), _not_due(LAST, now_ms)],
        [_due(LAST, now_ms)],
    )[state]
    first = next((at for at, (low, _) in enumerate(intervals) if low[:1] == after[:1]), 0)
    for low, high in intervals[first:]:
        start = max(low, after + b"\0") if low[:1] == after[:1] else low
        places += queue.select(start, high, most + 1 - len(places))
    found = _deliver(queue, places[:most])
    rows = [
        [name, value, job.priority, job.tries, job.due_ms - now_ms if job.due_ms else None]
        for name, job, value in found
    ]
    return rows, found[-1][1].place if 0 < len(found) < len(places) else None


def next_due_ms(queue: Collection) -> float:
    """Return the cluster time at which the next job becomes ready by itself."""
    now_ms = queue.now_ms
    places = [place for line in (DELAYED, TAKEN) for place in queue.select(*_not_due(line, now_ms), 1)]
    return min((int.from_bytes(place[1 : 1 + _TIME_BYTES]) for place in places), default=inf)


def dead(queue: Collection, skipped: int, most: int) -> list[Delivery]:
    """Return a page of up to `most` dead letters, after the first `skipped`."""
    low, high = _due(LAST, queue.now_ms)
    if skipped >= queue.count(low, high):
        return []
    places = queue.select(queue.nth(low, skipped), high, min(most, AT_ONCE))
    return [(name, job.claim, job.tries, value) for name, job, value in _deliver(queue, places)]


def page(queue: Collection, after: bytes) -> tuple[list[list[Any]], bytes | None]:
    """Return the next jobs in the order of the lines, as rows for `put`, and the place of the last, or None."""
    for line in (DELAYED, LAST, READY, TAKEN):
        if found := _deliver(queue, queue.select(max(line, after + b"\0"), line + END, AT_ONCE)):
            now_ms = queue.now_ms
            rows = [
                [
                    name,
                    value,
                    job.priority,
                    0 if line == READY else max(0, job.due_ms - now_ms),
                    job.tries,
                    line == LAST,
                ]
                for name, job, value in found
            ]
            return rows, found[-1][1].place
    return [], None


# --- writes -----------------------------------------------------------------------------------------------------------


def put(queue: Collection, jobs: Sequence[tuple[bytes, Any, int, int, int, bool]]) -> None:
    """Add jobs, each (id, value, priority, delay, tries, whether it has no attempts left). Skip ids that exist."""
    for name, value, priority, delay_ms, tries, is_last in jobs:
        queue.check_size(name, value)
        if len(name) > ID_BYTES:
            raise CallFailed(wire.TOO_LARGE)
        if JOB_STATE + name not in queue:
            line, number = LAST if is_last else DELAYED if delay_ms else READY, _next_number(queue)
            due_ms = queue.now_ms + delay_ms if delay_ms else _ready_now(queue) if line == READY else 0
            claim = _next_number(queue) if line == DELAYED else number  # see `Job.is_ready_since_arrival`
            _store(queue, name, None, Job(line, priority, number, due_ms, tries, claim))
            queue.put(JOB_VALUE + name, value)
            queue.length += 1


def take(queue: Collection, most: int, hide_ms: int, max_tries: int | None) -> list[Delivery]:
    """Claim a page of up to `most` ready jobs, and hide them for `hide_ms`."""
    now_ms, taken = queue.now_ms, []
    for line in (DELAYED, TAKEN):
        for name in map(queue.get, queue.select(*_due(line, now_ms), AT_ONCE)):
            job = _job(queue, name)
            _store(queue, name, job, job._replace(line=READY))
    for name, job, value in _deliver(queue, queue.select(READY, READY + END, min(most, AT_ONCE))):
        tries, claim = job.tries + 1, _next_claim(queue)
        line = LAST if max_tries is not None and tries >= max_tries else TAKEN
        _store(queue, name, job, Job(line, job.priority, job.sequence, now_ms + hide_ms, tries, claim))
        taken.append((name, claim, tries, value))
    return taken


def extend(queue: Collection, claims: Claims, hide_ms: int, at_least: bool) -> list[bool]:
    """Hide claimed jobs for `hide_ms` from now, or with `at_least` not for less than before. Return which were."""
    held = []
    for name, claim in claims:
        if job := _claimed(queue, name, claim):
            due_ms = max(queue.now_ms + hide_ms, job.due_ms * at_least)
            _store(queue, name, job, job._replace(line=LAST if job.line == LAST else TAKEN, due_ms=due_ms))
        held.append(job is not None)
    return held


def release(queue: Collection, claims: Sequence[tuple[bytes, int, int]], is_unused: bool) -> list[bool]:
    """Put claimed jobs back, each after its own delay, and return which were. An unused attempt does not count."""
    held = []
    for name, claim, delay_ms in claims:
        if job := _claimed(queue, name, claim):
            line = LAST if job.line == LAST and not is_unused else DELAYED if delay_ms else READY
            due_ms = queue.now_ms + delay_ms if line == DELAYED else _ready_now(queue) if line == READY else 0
            tries = max(0, job.tries - is_unused)
            _store(queue, name, job, Job(line, job.priority, job.sequence, due_ms, tries, _next_claim(queue)))
        held.append(job is not None)
    return held


def revive(queue: Collection, claims: Claims) -> list[bool]:
    """Make claimed jobs ready with a fresh set of attempts, and return which were."""
    held = []
    for name, claim in claims:
        if job := _claimed(queue, name, claim):
            _store(queue, name, job, Job(READY, job.priority, job.sequence, _ready_now(queue), 0, _next_claim(queue)))
        held.append(job is not None)
    return held


def done(queue: Collection, claims: Claims, is_required: bool) -> list[bool]:
    """Remove claimed jobs, and return which were. If `is_required`, a lost claim fails the call with UNMET."""
    held = []
    for name, claim in claims:
        if job := _claimed(queue, name, claim):
            for suffix in (job.place, JOB_STATE + name, JOB_VALUE + name):
                queue.delete(suffix)
            queue.length -= 1
        elif is_required:
            raise CallFailed(wire.UNMET)
        held.append(job is not None)
    return held
