"""The names of other libraries' keys and channels, and how gateways and nodes treat them."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple

from zkv.core import namespaces

Sender = Literal["any client", "worker"]
"""Who sends a command of a task queue. An application may share its connections between a cache and a producer, so only
a command that marks a "worker" says something about the other commands of its connection. Celery never shares its
connections, so its writes count as those of a worker."""


class LibraryKey(NamedTuple):
    """A row of the table. A name has the properties of all rows that match it."""

    library: str
    pattern: str
    """A regular expression. Unless it begins with ^, it may follow a prefix that the application has chosen."""
    held_for: Sender | None = None
    """If set, a gateway holds commands on this name in an outage, and takes a write to come from this sender."""
    may_exceed_quota: bool = False
    """Whether workers must write it to execute jobs. If a backlog has filled a quota, only they can make room.

    A transaction that only adds a job must write no such key.
    """
    is_never_evicted: bool = False


LIBRARY_KEYS: Final = (
    LibraryKey("Celery", r"celery-task-meta-", held_for="worker", may_exceed_quota=True),  # results
    LibraryKey("Celery", r"celery-taskset-meta-", held_for="worker"),
    LibraryKey("Celery", r"chord-unlock-", held_for="worker"),
    LibraryKey("Celery", r"\.pidbox", held_for="worker", may_exceed_quota=True),  # control messages
    LibraryKey("Celery", r"celeryev", held_for="worker"),
    LibraryKey("Celery", r"celeryev\.", may_exceed_quota=True),  # the queues of events
    LibraryKey("kombu on zkv", r"kombu:(?:queue|exchange|removed):", may_exceed_quota=True, is_never_evicted=True),
    LibraryKey("kombu on Redis", r"_kombu\.", held_for="worker"),
    LibraryKey("kombu on Redis", r"_kombu\.binding", may_exceed_quota=True),
    LibraryKey("kombu on Redis", r"^unacked\Z", held_for="worker"),  # the tasks that have been popped
    LibraryKey("kombu on Redis", r"unacked_(?:index|mutex)", held_for="worker"),
    LibraryKey("kombu on Redis", r"unacked(?:_index|_mutex)?$", may_exceed_quota=True),
    LibraryKey("kombu on Redis", r"^[^\x00-\x1f]{1,255}+\x06\x16\d+\Z", held_for="any client"),  # queue and priority
    LibraryKey("RQ", r"^rq:", held_for="any client"),
    LibraryKey("RQ", r"^rq:(?:worker:|scheduler)", held_for="worker"),
    LibraryKey("RQ", r"^rq:(?:workers?|wip|executions?|clean_\w+|scheduler)\b", may_exceed_quota=True),
    LibraryKey("arq", r"^arq:", held_for="any client"),
    LibraryKey("arq", r"^arq:(?:in-progress|retry):", held_for="worker"),
    LibraryKey("BullMQ and Bull", r"^bull:", held_for="any client"),
    LibraryKey("huey", r"^huey\.", held_for="any client"),
    LibraryKey("PyTorch", r"^torchrun:", is_never_evicted=True),
    LibraryKey("Optuna", r"^optuna:", is_never_evicted=True),
)


def expressions_of(rows: list[LibraryKey]) -> tuple[str, str]:
    """Return an expression to match at the start of a name, and one to search for. A combined one is much slower."""
    at_start = "|".join(row.pattern[1:] for row in rows if row.pattern.startswith("^"))
    anywhere = "|".join(row.pattern for row in rows if not row.pattern.startswith("^"))
    assert at_start and anywhere, "an empty expression would match every name"
    return at_start, anywhere


_EXEMPT_START, _EXEMPT_PART = map(re.compile, expressions_of([row for row in LIBRARY_KEYS if row.may_exceed_quota]))
_KEPT_START, _KEPT_PART = map(re.compile, expressions_of([row for row in LIBRARY_KEYS if row.is_never_evicted]))


def is_worker_key(stored: str | bytes) -> bool:
    """Return whether a stored key holds the bookkeeping of workers, and may therefore exceed a quota."""
    name = namespaces.split(stored)[1]
    return isinstance(name, str) and bool(_EXEMPT_START.match(name) or _EXEMPT_PART.search(name))


def is_never_evicted(name: str) -> bool:
    """Return whether a library would do the wrong thing if the key with this name were evicted."""
    return bool(_KEPT_START.match(name) or _KEPT_PART.search(name))
