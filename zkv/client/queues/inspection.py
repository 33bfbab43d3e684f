"""Show the jobs of one queue to the commands and the web page.

Looking at a queue writes nothing. Values are returned in their stored form.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.client.queues.causes import JobError, error_of
from zkv.client.queues.job import Job
from zkv.client.queues.layout import checked_id
from zkv.client.queues.listing import QueueSummary
from zkv.core.protocol.collections import STATES

if TYPE_CHECKING:
    from zkv.client.sync_client import Client

PAGE_JOBS: Final = 256


class JobInfo(NamedTuple):
    """A job as it was seen."""

    id: str
    state: str
    stored: Any
    """The encoded value. It is None or `MISSING_VALUE` if it was evicted or deleted."""
    priority: int
    tries: int
    due_in_ms: int | None
    """The time until a delay or a claim ends. For a ready or dead job, minus its age. None if unknown."""
    cause: bytes = b""
    claim: int = 0
    """It changes with each attempt and each revival. It is 0 in the pages of a queue, which do not report it."""

    @property
    def error(self) -> JobError | None:
        """Why its last failed attempt has failed, if that is known."""
        return error_of(self.cause)


def _id_text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")


class QueueInspector:
    """One look at a queue. Its methods raise ZkvError."""

    def __init__(self, kv: Client, name: str) -> None:
        self._kv = kv
        self.source = kv.queue(name)
        """The queue, for calls of `revive` and `done`."""

    def _call(self, verb: str, *arguments: Any) -> Any:
        return self._kv._run(self._kv._call_collection(self.source.key, (f"queue.{verb}", *arguments)))

    def summary(self) -> QueueSummary:
        """Return the number of jobs in each state."""
        return QueueSummary(*self._call("summary"))

    def jobs(self, state: str, page_jobs: int = PAGE_JOBS) -> Iterator[JobInfo]:
        """Yield the jobs in a state. Each job that stays as it is until the end is yielded once."""
        after: bytes | None = b""
        while after is not None:
            jobs, after = self.page(state, after, page_jobs)
            yield from jobs

    def page(self, state: str, after: bytes, most: int) -> tuple[list[JobInfo], bytes | None]:
        """Return the jobs in a state after a position, which is b"" at first, and the next position or None."""
        rows, position = self._call("jobs_with_causes", STATES.index(state), after, min(most, PAGE_JOBS))
        return [JobInfo(_id_text(name), state, *others) for name, *others in rows], position

    def job(self, job_id: str) -> JobInfo | None:
        """Return the job that has an id, or None."""
        found = self._call("get_with_cause", checked_id(job_id))
        if found is None:
            return None
        index, claim, *others = found
        return JobInfo(job_id, STATES[index], *others)._replace(claim=claim)

    def revive(self, letter: JobInfo) -> bool:
        """Revive a dead letter that `job` has returned, unless it has changed since. Return whether it was revived."""
        return bool(self.source.revive(Job(self.source, letter.id, letter.claim, 0, None, -inf)))

    def dead_letters(self, ids: Collection[str] | None = None) -> list[Job]:
        """Return the dead letters that have one of `ids`, or all. They have no values, and are only for `source`."""
        claims: dict[str, int] = {}
        skipped = 0
        while ids is None or len(claims) < len(ids):
            page = self._call("dead_with_causes", skipped, PAGE_JOBS)
            if not page:
                break
            skipped += len(page)
            claims.update((_id_text(name), claim) for name, claim, *_ in page if ids is None or _id_text(name) in ids)
        return [Job(self.source, name, claim, 0, None, -inf) for name, claim in claims.items()]
