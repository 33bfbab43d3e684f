"""Show the jobs of one consumer group to the commands and the web page, as `QueueInspector` shows those of a queue.

Unlike `Stream.group`, an inspector never creates the group. Values are returned in their stored form.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from math import inf
from typing import TYPE_CHECKING, Any

from zkv.client.arguments import checked_key
from zkv.client.queues.inspection import PAGE_JOBS, JobInfo
from zkv.client.queues.job import Job
from zkv.client.queues.listing import GroupSummary
from zkv.client.results import Key
from zkv.client.streams.groups import Group, stored_name
from zkv.client.streams.ids import id_text, packed_id
from zkv.core.protocol.groups import GroupCounts, PendingRun
from zkv.core.protocol.streams import STREAM_ID_BYTES, ZERO_ID, StreamPage
from zkv.errors import GroupDeleted

if TYPE_CHECKING:
    from zkv.client.sync_client import Client


class GroupInspector:
    """One look at a group. Its methods raise ZkvError, and in particular GroupDeleted if the group does not exist."""

    def __init__(self, kv: Client, stream: Key, name: str) -> None:
        self._kv = kv
        self._key = checked_key(stream)
        self._name = stored_name(name)
        self.source = Group(kv, self._key, name)
        """The group, for calls of `revive`, `done` and `delete`, which do not create it."""

    def _call_stream(self, *call: Any) -> Any:
        return self._kv._run(self._kv._call_collection(self._key, call))

    def _call(self, verb: str, *arguments: Any) -> Any:
        result = self._call_stream(f"group.{verb}", self._name, *arguments)
        if result is None:
            raise GroupDeleted(f"the {self.source._source} does not exist")
        return result

    def summary(self) -> GroupSummary:
        """Return the number of entries in each state."""
        return GroupSummary.of(self._call("counts"))

    def jobs(self, state: str, page_jobs: int = PAGE_JOBS) -> Iterator[JobInfo]:
        """Yield the jobs in a state, which must be "dead". A node does not list a group's other jobs."""
        after: bytes | None = b""
        while after is not None:
            jobs, after = self.page(state, after, page_jobs)
            yield from jobs

    def page(self, state: str, after: bytes, most: int) -> tuple[list[JobInfo], bytes | None]:
        """Return the dead letters after a position, which is b"" at first, and the next position or None."""
        assert state == "dead"
        rows, position = self._call("dead", after, min(most, PAGE_JOBS))
        letters = [
            JobInfo(str(id_text(entry_id)), state, stored, 0, tries, None, cause, claim)
            for entry_id, claim, tries, stored, cause in rows
        ]
        return letters, position

    def revive(self, letter: JobInfo) -> bool:
        """Revive a dead letter that `page` has returned, unless it has changed since. Return whether it was revived."""
        return bool(self.source.revive(self._claimed(letter)))

    def _claimed(self, letter: JobInfo) -> Job:
        return Job(self.source, letter.id, letter.claim, 0, None, -inf, stored_id=packed_id(letter.id))

    def job(self, job_id: str) -> JobInfo | None:
        """Return the job that has an id, or None if its entry is missing or the group has handled it."""
        wanted = packed_id(job_id)
        position = GroupCounts(*self._call("counts")).position
        if wanted == ZERO_ID:
            return None
        previous = (int.from_bytes(wanted) - 1).to_bytes(STREAM_ID_BYTES)
        page = StreamPage(*self._call_stream("stream.read", previous, None, 1, False))
        if wanted not in page.ids:
            return None
        job = JobInfo(str(id_text(wanted)), "ready", page.values[0], 0, 0, None)
        runs, _ = self._call("pending", wanted)
        run = PendingRun(*runs[0]) if runs else None
        if run is not None and run.first <= wanted:
            return job._replace(state=_state_of(run), tries=run.tries, due_in_ms=run.due_in_ms or None, cause=run.cause)
        return job if wanted > position else None

    def dead_letters(self, ids: Collection[str] | None = None) -> list[Job]:
        """Return the dead letters that have one of `ids`, or all. They have no values, and are only for `source`."""
        letters: list[Job] = []
        for letter in self.jobs("dead"):
            if not ids or letter.id in ids:
                letters.append(self._claimed(letter))
            if ids and len(letters) == len(ids):
                break
        return letters


def _state_of(run: PendingRun) -> str:
    if run.due_in_ms == 0:
        return "dead" if run.is_last else "ready"
    return "taken" if run.is_taken else "delayed"
