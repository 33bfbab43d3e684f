"""Show the jobs of one queue to the commands and the web page.

Unlike the methods of a `WorkQueue`, looking at a queue writes nothing: jobs in the format of zkv 0.1 stay where they
are. Values are returned in their stored form.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.client.recipes.queues.causes import JobError, error_of
from zkv.client.recipes.queues.job import Job
from zkv.client.recipes.queues.layout import checked_id
from zkv.client.recipes.queues.listing import QueueSummary, summarize_old
from zkv.client.recipes.queues.old_format import OldJob, OldSnapshot
from zkv.core.protocol.collections import STATES
from zkv.errors import Unsupported

if TYPE_CHECKING:
    from zkv.client.sync_client import Client

PAGE_JOBS: Final = 256
_OLD_VALUES_AT_ONCE: Final = 16
"""Few, because such a request has no limit on its size."""
_LINES_OF_STATE: Final = {"ready": b"DRT", "delayed": b"D", "taken": b"LT", "dead": b"L"}
"""The lines of `queue.page` in which the jobs of each state can be."""
_STATE_IF_NOT_DUE: Final = {b"D": "delayed", b"L": "taken", b"T": "taken"}


class JobInfo(NamedTuple):
    """A job as it was seen."""

    id: str
    state: str
    stored: Any
    """The encoded value, or None if it was evicted or deleted."""
    priority: int
    tries: int
    due_in_ms: int | None
    """The time until a delay or a claim ends. For a ready or dead job, minus its age. None if unknown."""
    cause: bytes = b""

    @property
    def error(self) -> JobError | None:
        """Why its last failed attempt has failed, if that is known."""
        return error_of(self.cause)


def _id_text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")


class QueueInspector:
    """One look at a queue. Its methods raise ZkvError."""

    def __init__(self, kv: Client, name: str, *, with_old_jobs: bool = True) -> None:
        """`with_old_jobs` costs one scan, as `migration` describes."""
        self._kv = kv
        self._with_old_jobs = with_old_jobs
        self.source = kv.queue(name)
        """The queue, for calls of `revive` and `done`."""

    def _call(self, verb: str, *arguments: Any) -> Any:
        return self._kv._run(self._kv._call_collection(self.source.key, (f"queue.{verb}", *arguments)))

    def _call_for_causes(self, verb: str, older_verb: str, *arguments: Any) -> Any:
        """Call a verb that returns causes, or the older verb if the nodes store none."""
        try:
            return self._call(verb, *arguments)
        except Unsupported:
            return self._call(older_verb, *arguments)

    @cached_property
    def _old(self) -> OldSnapshot:
        """The jobs in the old format."""
        if not self._with_old_jobs:
            return OldSnapshot()
        snapshot: OldSnapshot = self._kv._run(self.source._legacy.inspect())
        return snapshot

    def summary(self) -> QueueSummary:
        """Return the number of jobs in each state."""
        old = summarize_old(self._old)
        for verb in ("summary", "counts"):
            with suppress(Unsupported):
                return old.plus(QueueSummary(*self._call(verb)))
        return old

    def jobs(self, state: str, page_jobs: int = PAGE_JOBS) -> Iterator[JobInfo]:
        """Yield the jobs in a state. Each job that stays as it is until the end is yielded once."""
        try:
            yield from self._jobs_by_state(state, min(page_jobs, PAGE_JOBS))
        except Unsupported:
            with suppress(Unsupported):
                yield from self._jobs_by_line(state)
        old = self._old.in_state(state)
        for start in range(0, len(old), _OLD_VALUES_AT_ONCE):
            part = old[start : start + _OLD_VALUES_AT_ONCE]
            for job, stored in zip(part, self._kv._run(self.source._legacy.values(part)), strict=True):
                yield JobInfo(job.id, state, stored, job.priority, job.tries, self._old.due_in_ms(job))

    def job(self, job_id: str) -> JobInfo | None:
        """Return the job that has an id, or None."""
        found = self._call_for_causes("get_with_cause", "get", checked_id(job_id))
        if found is None:
            return None
        index, _, *others = found
        return JobInfo(job_id, STATES[index], *others)

    def _jobs_by_state(self, state: str, page_jobs: int) -> Iterator[JobInfo]:
        after = b""
        while after is not None:
            rows, after = self._call_for_causes("jobs_with_causes", "jobs", STATES.index(state), after, page_jobs)
            yield from (JobInfo(_id_text(name), state, *others) for name, *others in rows)

    def _jobs_by_line(self, state: str) -> Iterator[JobInfo]:
        """Yield the jobs from nodes that lack the feature `queue-views`, and do not tell how long a job has waited."""
        for code in _LINES_OF_STATE[state]:
            after = line = bytes((code,))
            while True:
                rows, after = self._call("page", after)
                if after is None or not after.startswith(line):
                    break
                for name, stored, priority, delay_ms, tries, is_last in rows:
                    if delay_ms:
                        found_state = _STATE_IF_NOT_DUE.get(line, "ready")
                    elif is_last:
                        found_state = "dead"
                    else:
                        found_state = "ready"
                    if found_state == state:
                        yield JobInfo(_id_text(name), state, stored, priority, tries, delay_ms or None)

    def dead_letters(self, ids: Collection[str] | None = None) -> list[Job]:
        """Return the dead letters that have one of `ids`, or all. They have no values, and are only for `source`."""
        claims: dict[str, int | OldJob] = {}
        skipped = 0
        with suppress(Unsupported):
            while ids is None or len(claims) < len(ids):
                page = self._call("dead", skipped, PAGE_JOBS)
                if not page:
                    break
                skipped += len(page)
                claims.update(
                    (_id_text(name), claim) for name, claim, *_ in page if ids is None or _id_text(name) in ids
                )
        claims.update((job.id, job) for job in self._old.in_state("dead") if ids is None or job.id in ids)
        return [Job(self.source, name, claim, 0, None, -inf) for name, claim in claims.items()]
