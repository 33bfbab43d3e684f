"""The verbs of a work queue (SAFETY 53). `job_lines` describes how its jobs are stored, and `claims` their lives.

Nothing happens when a job becomes due. Each take moves the most urgent due jobs to READY, except those that were on
their last attempt: a due job in the line LAST is a dead letter. The due time of a job in READY is when it became ready.
A stored job may have 0 there, which means that the time is unknown.

Each job is returned with the cause of its last failure, which is empty if there is none. A cause never outlives its
job, and never describes an earlier failure than the last.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from zkv.core.keys import END
from zkv.core.node.collections.collection import CallFailed, Collection
from zkv.core.node.collections.queues import claims, job_lines
from zkv.core.node.collections.queues.job_lines import (
    DELAYED,
    LAST,
    READY,
    TAKEN,
    TIMED,
    Job,
    due,
    job_at,
    not_due,
    store,
)
from zkv.core.protocol import wire
from zkv.core.protocol.collections import (
    DUE_JOBS,
    EXPIRED_CAUSE,
    ID_BYTES,
    JOB_CAUSE,
    JOB_STATE,
    JOB_VALUE,
    MAX_ITEMS,
    STATES,
    is_delivered_alone,
)

AT_ONCE: Final = MAX_ITEMS // 4
"""Maximum number of jobs that one call returns."""
HEAD_JOBS: Final = 32
"""The search for the oldest ready job reads up to this many jobs of a priority one by one, and bisects the others."""
MAX_PROBES: Final = 256
"""Once that search has read this many jobs, it reads only the first of each remaining priority."""

Claims = Sequence[tuple[bytes, int]]
Delivery = tuple[Any, ...]
"""(id, claim, tries, value, cause)."""


class Loaded(NamedTuple):
    """A job with the members that may have been on disk."""

    name: bytes
    job: Job
    value: Any
    cause: bytes


def _claimed(queue: Collection, name: bytes, claim: int) -> Job | None:
    job = job_lines.find(queue, name)
    return job if job is not None and job.claim == claim else None


def _next_number(queue: Collection) -> int:
    queue.cursor += 1
    return queue.cursor


def _next_claim(queue: Collection) -> int:
    queue.cursor = claims.after(queue, queue.cursor)
    return queue.cursor


def _load(queue: Collection, jobs: Sequence[tuple[bytes, Job]]) -> list[Loaded]:
    """Return the first jobs that fit into a page, and at least one."""
    suffixes = []
    for name, _ in jobs:
        if JOB_CAUSE + name in queue:
            suffixes.append(JOB_CAUSE + name)  # before the value, so that the page cannot end between the two
        suffixes.append(JOB_VALUE + name)
    members = dict(zip(suffixes, queue.values(suffixes), strict=False))
    now_ms = queue.now_ms
    loaded = []
    for name, job in jobs:
        if JOB_VALUE + name not in members:
            break
        cause = EXPIRED_CAUSE if job.has_expired(now_ms) else members.get(JOB_CAUSE + name, b"")
        loaded.append(wire.new_tuple(Loaded, (name, job, members[JOB_VALUE + name], cause)))
    return loaded


def _deliver(queue: Collection, places: Iterable[bytes]) -> list[Loaded]:
    return _load(queue, [job_at(queue, place) for place in places])


def _keep_expiry(queue: Collection, name: bytes, job: Job) -> None:
    """Store that the claim of a job has expired, if it has, because the job is about to lose its due time."""
    if job.has_expired(claims.ready_now(queue)):
        job_lines.set_cause(queue, name, EXPIRED_CAUSE)


def _due_in_ms(job: Job, now_ms: int) -> int | None:
    return job.due_ms - now_ms if job.due_ms else None


# --- reads ------------------------------------------------------------------------------------------------------------


def counts(queue: Collection) -> tuple[int, int, int, int]:
    """Return the numbers of ready, delayed, taken and dead jobs."""
    now_ms = queue.now_ms
    delayed, taken, last = (job_lines.count(queue, *not_due(line, now_ms)) for line in (DELAYED, TAKEN, LAST))
    dead_letters = queue.count(*due(LAST, now_ms))
    return queue.length - delayed - taken - last - dead_letters, delayed, taken + last, dead_letters


def summary(queue: Collection) -> tuple[int, int, int, int, int | None]:
    """Return `counts`, and for how many milliseconds the oldest ready job has been ready, or None if that is unknown.

    The search is bounded. The age may be too low if many ready jobs were delayed or taken before, but never too high.
    """
    now_ms = queue.now_ms
    times = _ready_times(queue)
    for line in TIMED:
        times += map(job_lines.due_ms_of, job_lines.select(queue, *due(line, now_ms), 1))
    oldest_ms = min(filter(None, times), default=None)
    age_ms = None if oldest_ms is None else max(0, now_ms - oldest_ms)
    return *counts(queue), age_ms


def _ready_times(queue: Collection) -> list[int]:
    """Return the due times of those jobs in READY that may have been ready the longest.

    A job that returns to READY gets its old place, ahead of jobs that have waited longer. The search therefore goes
    on in each priority until it finds a job that has been ready since its arrival.
    """
    times: list[int] = []

    def probe(rank: int) -> bool:
        _, job = job_at(queue, queue.nth(low, rank))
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


def get_with_cause(queue: Collection, name: bytes) -> list[Any] | None:
    """Return [index in `STATES`, claim, value, priority, tries, ms until due or None, cause] of a job, or None."""
    job = job_lines.find(queue, name)
    if job is None:
        return None
    now_ms = queue.now_ms
    _, _, value, cause = _load(queue, [(name, job)])[0]
    state = STATES.index(claims.state_of(job, now_ms))
    return [state, job.claim, value, job.priority, job.tries, _due_in_ms(job, now_ms), cause]


def jobs_with_causes(queue: Collection, state: int, after: bytes, most: int) -> tuple[list[list[Any]], bytes | None]:
    """Return the next jobs in one of `STATES`, and the position of the last, or None if there are no more.

    A job is [id, value, priority, tries, milliseconds until its due time or None, cause]. A past due time is negative.
    """
    now_ms = queue.now_ms
    places: list[bytes] = []
    most = min(most, AT_ONCE)
    intervals = (
        [(READY, READY + END), due(DELAYED, now_ms), due(TAKEN, now_ms)],
        [not_due(DELAYED, now_ms)],
        [not_due(TAKEN, now_ms), not_due(LAST, now_ms)],
        [due(LAST, now_ms)],
    )[state]
    first = next((at for at, (low, _) in enumerate(intervals) if low[:1] == after[:1]), 0)
    for low, high in intervals[first:]:
        start = max(low, after + b"\0") if low[:1] == after[:1] else low
        places += job_lines.select(queue, start, high, most + 1 - len(places))
    found = _deliver(queue, places[:most])
    rows = [[name, value, job.priority, job.tries, _due_in_ms(job, now_ms), cause] for name, job, value, cause in found]
    has_more = 0 < len(found) < len(places)
    position = found[-1].job.position if has_more else None
    return rows, position


def next_due_ms(queue: Collection) -> float:
    """Return the cluster time at which the next job becomes ready by itself."""
    now_ms = queue.now_ms
    places = [place for line in TIMED for place in job_lines.select(queue, *not_due(line, now_ms), 1)]
    return min(map(job_lines.due_ms_of, places), default=inf)


def dead_with_causes(queue: Collection, skipped: int, most: int) -> list[Delivery]:
    """Return a page of up to `most` dead letters, after the first `skipped`."""
    low, high = due(LAST, queue.now_ms)
    if skipped >= queue.count(low, high):
        return []
    places = queue.select(queue.nth(low, skipped), high, min(most, AT_ONCE))
    return [(name, job.claim, job.tries, value, cause) for name, job, value, cause in _deliver(queue, places)]


def page_with_causes(queue: Collection, after: bytes) -> tuple[list[list[Any]], bytes | None]:
    """Return the next jobs in the order of the lines, as rows for `put`, and the position of the last, or None."""
    for line in (DELAYED, LAST, READY, TAKEN):
        start = max(line, after + b"\0")
        if start[:1] != line:
            continue  # `after` lies in a later line
        places = job_lines.select(queue, start, line + END, AT_ONCE)
        if not places:
            continue
        now_ms = queue.now_ms
        found = _deliver(queue, places)
        rows = []
        for name, job, value, cause in found:
            delay_ms = 0 if line == READY else max(0, job.due_ms - now_ms)
            rows.append([name, value, job.priority, delay_ms, job.tries, line == LAST, cause])
        return rows, found[-1].job.position
    return [], None


# --- writes -----------------------------------------------------------------------------------------------------------


def put(queue: Collection, jobs: Sequence[Sequence[Any]]) -> None:
    """Add jobs, each (id, value, priority, delay, tries, whether it has no attempts left). Skip ids that exist."""
    for name, value, priority, delay_ms, tries, is_last, *cause in jobs:
        queue.check_size(name, value)
        if len(name) > ID_BYTES:
            raise CallFailed(wire.TOO_LARGE)
        if JOB_STATE + name not in queue:
            number = _next_claim(queue)
            if delay_ms:
                line = LAST if is_last else DELAYED
                due_ms = queue.now_ms + delay_ms
            elif is_last:
                line = LAST
                due_ms = 0
            else:
                line = READY
                due_ms = claims.ready_now(queue)
            claim = _next_number(queue) if line == DELAYED else number  # see `Job.is_ready_since_arrival`
            store(queue, name, None, Job(line, priority, number, due_ms, tries, claim))
            queue.put(JOB_VALUE + name, value)
            if any(cause):
                queue.put(JOB_CAUSE + name, cause[0])
            queue.length += 1


def add(queue: Collection, name: bytes, value: Any, priority: int, delay_ms: int) -> bool:
    """Add a job unless its id exists, and return whether it was added."""
    length = queue.length
    put(queue, [(name, value, priority, delay_ms, 0, False)])
    return queue.length > length


def set_claims(queue: Collection, named: Claims, are_taken: bool) -> None:
    """Give the jobs of a copy the claims of their originals. `put` has stored those that `are_taken` as delayed."""
    for name, claim in named:
        job = job_lines.find(queue, name)
        if job:
            line = TAKEN if are_taken and job.line.upper() == DELAYED else job.line
            store(queue, name, job, job._replace(line=line, claim=claim))


def _may_cancel(state: str) -> bool:
    return state != "taken"


def cancel(queue: Collection, name: bytes) -> int | None:
    """Remove a job unless it is taken. Return the index in `STATES` that it had, or None if it does not exist."""
    job = job_lines.find(queue, name)
    if job is None:
        return None
    state = claims.state_of(job, queue.now_ms)
    if _may_cancel(state):
        job_lines.remove(queue, name, job)
    queue.is_unmet = state == "taken"
    return STATES.index(state)


def _next_batch(queue: Collection, most: int, max_tries: int | None) -> list[tuple[bytes, Job]]:
    """Return the first ready jobs. One that must be alone ends the batch before it, or is the whole batch."""
    batch: list[tuple[bytes, Job]] = []
    for place in queue.select(READY, READY + END, min(most, AT_ONCE)):
        name, job = job_at(queue, place)
        if is_delivered_alone(job.tries + 1, max_tries):
            return batch or [(name, job)]
        batch.append((name, job))
    return batch


def _made_ready(job: Job) -> Job:
    return job._replace(line=READY)


def take_with_causes(queue: Collection, most: int, hide_ms: int, max_tries: int | None) -> list[Delivery]:
    """Claim a page of up to `most` ready jobs, and hide them for `hide_ms`."""
    now_ms = queue.now_ms
    taken = []
    moving = job_lines.most_urgent(queue, now_ms, DUE_JOBS)
    if moving:
        most = min(most, DUE_JOBS)  # a further job might be less urgent than one that has not been moved
    for place in moving:
        name, job = job_at(queue, place)
        _keep_expiry(queue, name, job)
        store(queue, name, job, _made_ready(job))
    for name, job, value, cause in _load(queue, _next_batch(queue, most, max_tries)):
        held = claims.taken(job, now_ms + hide_ms, max_tries, _next_claim(queue))
        store(queue, name, job, held)
        taken.append((name, held.claim, held.tries, value, cause))
    return taken


def extend(queue: Collection, named: Claims, hide_ms: int, at_least: bool) -> list[bool]:
    """Hide claimed jobs for `hide_ms` from now, or with `at_least` not for less than before. Return which were."""
    held = []
    for name, claim in named:
        job = _claimed(queue, name, claim)
        if job:
            store(queue, name, job, claims.extended(job, queue.now_ms + hide_ms, at_least=at_least))
        held.append(job is not None)
    return held


def release_with_cause(queue: Collection, named: Claims, delay_ms: int, is_unused: bool, cause: bytes) -> list[bool]:
    """Put claimed jobs back after a delay, and return which were. An unused attempt does not count.

    An unused attempt also keeps the earlier cause. Otherwise, `cause` replaces it.
    """
    held = []
    for name, claim in named:
        job = _claimed(queue, name, claim)
        if job:
            store(queue, name, job, claims.released(queue, job, delay_ms, _next_claim(queue), is_unused=is_unused))
            if not is_unused:
                job_lines.set_cause(queue, name, cause)
        held.append(job is not None)
    return held


def revive(queue: Collection, named: Claims) -> list[bool]:
    """Make claimed jobs ready with a fresh set of attempts, and return which were."""
    held = []
    for name, claim in named:
        job = _claimed(queue, name, claim)
        if job:
            _keep_expiry(queue, name, job)
            store(queue, name, job, claims.revived(queue, job, _next_claim(queue)))
        held.append(job is not None)
    return held


def done(queue: Collection, named: Claims, is_required: bool) -> list[bool]:
    """Remove claimed jobs, and return which were. If `is_required`, a lost claim fails the call with UNMET."""
    held = []
    for name, claim in named:
        job = _claimed(queue, name, claim)
        if job:
            job_lines.remove(queue, name, job)
        elif is_required:
            raise CallFailed(wire.UNMET)
        held.append(job is not None)
    return held


put_with_causes: Final = put
