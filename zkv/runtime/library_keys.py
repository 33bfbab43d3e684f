"""The names of other libraries' keys that may exceed a quota, or are never evicted.

Only its name tells a worker's record of a job from a producer's new job: arq, for example, writes both with PSETEX.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from zkv.core import namespaces
from zkv.core.limits import HALF_EXCESS, WHOLE_EXCESS


class LibraryKey(NamedTuple):
    """A row of the table. A name has the properties of all rows that match it."""

    library: str
    pattern: str
    """A regular expression. Unless it begins with ^, it may follow a prefix that the application has chosen."""
    excess: float = 0
    """The part of the room for workers in a full quota, node or disk that its writes may use to run jobs.

    If a backlog has filled the memory, only workers can make room. A transaction that only adds a job must write no
    such key.
    """
    is_never_evicted: bool = False


LIBRARY_KEYS: Final = (
    LibraryKey("Celery", r"celery-task-meta-", excess=HALF_EXCESS),  # results
    LibraryKey("Celery", r"\.pidbox", excess=WHOLE_EXCESS),  # control messages
    LibraryKey("Celery", r"celeryev\.", excess=HALF_EXCESS),  # the queues of events
    LibraryKey("kombu on zkv", r"kombu:(?:queue|exchange|removed):", excess=WHOLE_EXCESS, is_never_evicted=True),
    LibraryKey("kombu on Redis", r"_kombu\.binding", excess=WHOLE_EXCESS),
    LibraryKey("kombu on Redis", r"unacked(?:_index|_mutex)?$", excess=WHOLE_EXCESS),  # the popped tasks
    LibraryKey("RQ", r"^rq:(?:workers?|wip|executions?|clean_\w+|scheduler)\b", excess=WHOLE_EXCESS),
    LibraryKey("RQ", r"^rq:queue:.*:intermediate\b", excess=WHOLE_EXCESS),  # the jobs that have been popped
    LibraryKey("arq", r"^arq:(?:in-progress|retry):", excess=WHOLE_EXCESS),
    LibraryKey("arq", r"^arq:.*:health-check\Z", excess=WHOLE_EXCESS),
    LibraryKey("BullMQ and Bull", r"^bull:.*:(?:active|lock|stalled|stalled-check)\Z", excess=WHOLE_EXCESS),
    LibraryKey("Dramatiq", r":__acks__\.", excess=WHOLE_EXCESS),  # the jobs that a worker has fetched
    LibraryKey("huey", r"^huey\.schedule\.", excess=WHOLE_EXCESS),  # popped tasks that are not due yet
    LibraryKey("huey", r"^huey\.results\.", excess=HALF_EXCESS),
    LibraryKey("PyTorch", r"^torchrun:", is_never_evicted=True),
    LibraryKey("Optuna", r"^optuna:", is_never_evicted=True),
    LibraryKey("zkv", r"^zkv:restore(?::all)?\Z", excess=WHOLE_EXCESS),  # precedes the deletes of a restore
)


def _expressions_of(rows: list[LibraryKey]) -> tuple[str, str]:
    """Return an expression to match at the start of a name, and one to search for. A combined one is much slower."""
    at_start = "|".join(row.pattern[1:] for row in rows if row.pattern.startswith("^"))
    anywhere = "|".join(row.pattern for row in rows if not row.pattern.startswith("^"))
    assert at_start and anywhere, "an empty expression would match every name"
    return at_start, anywhere


_WHOLE_START, _WHOLE_PART = map(
    re.compile, _expressions_of([row for row in LIBRARY_KEYS if row.excess == WHOLE_EXCESS])
)
_HALF_START, _HALF_PART = map(re.compile, _expressions_of([row for row in LIBRARY_KEYS if row.excess == HALF_EXCESS]))
_KEPT_START, _KEPT_PART = map(re.compile, _expressions_of([row for row in LIBRARY_KEYS if row.is_never_evicted]))
_JOB = re.compile(r"rq:job:[^:]+\Z")


def excess_of(stored: str | bytes) -> float:
    """Return the `LibraryKey.excess` of a stored key, which is 0 unless it holds the bookkeeping of workers."""
    if not isinstance(stored, str):
        return 0
    name = namespaces.split(stored)[1]
    assert isinstance(name, str)
    if _WHOLE_START.match(name) or _WHOLE_PART.search(name):
        return WHOLE_EXCESS
    if _HALF_START.match(name) or _HALF_PART.search(name):
        return HALF_EXCESS
    return 0


def is_job(stored: str | bytes) -> bool:
    """Return whether a stored key is the hash of one of RQ's jobs, which its worker updates with separate commands."""
    return isinstance(stored, str) and bool(_JOB.match(str(namespaces.split(stored)[1])))


def is_never_evicted(name: str) -> bool:
    """Return whether a library would do the wrong thing if the key with this name were evicted."""
    return bool(_KEPT_START.match(name) or _KEPT_PART.search(name))
