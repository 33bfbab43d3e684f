"""Everything that a work queue does for the sake of zkv 0.1, behind one object.

There are two reasons to handle the old format. A cluster may still hold old jobs, which `migration` moves into the
collection. Or it may lack collections, so that all jobs must be put and taken in the old format. Without a sign of
either, `LegacyQueue` only asks the nodes from time to time whether they have old jobs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client.collections.calls import call_plan
from zkv.client.plans import FullClient, One, Procedure
from zkv.client.recipes.queues.layout import JobRow, QueueKeys
from zkv.client.recipes.queues.migration import Migration
from zkv.client.recipes.queues.old_format import OldJob, OldJobs, OldSnapshot
from zkv.core import features
from zkv.core.protocol import wire
from zkv.errors import Unsupported


class Delivery(NamedTuple):
    """An old job in the form in which the verbs `queue.take` and `queue.dead` return a job of the collection."""

    id: bytes
    claim: OldJob
    tries: int
    value: Any


class LegacyQueue:
    """The part of one queue that is not in its collection. The methods correspond to the verbs of the collection."""

    def __init__(self, client: FullClient, keys: QueueKeys) -> None:
        self._key = keys.collection
        self._jobs = OldJobs(client, keys)
        self.migration = Migration(self._jobs)

    # --- clusters without collections ---------------------------------------------------------------------------------

    @property
    def lacks_collections(self) -> bool:
        """Whether the cluster has recently refused a call on a collection as unsupported."""
        return self.migration.is_unsupported

    def record_no_collections(self) -> None:
        """Record such a refusal."""
        self.migration.record_unsupported()

    def if_supported(self, plan: One[Any], otherwise: Any = None) -> Procedure[Any]:
        """Return the result of a call on the collection, or `otherwise` if the cluster has no collections."""
        if self.migration.is_unsupported:
            return otherwise
        try:
            return (yield plan)
        except Unsupported:
            self.migration.record_unsupported()
            return otherwise

    def _has_collections(self) -> Procedure[bool]:
        return (yield from self.if_supported(call_plan(self._key, ("queue.length",), wire.ACK_ALL))) is not None

    # --- moving old jobs into the collection --------------------------------------------------------------------------

    def prepare_take(self) -> Procedure[bool]:
        """Move old jobs if a scan is due. Return whether an empty collection then means that no job is waiting."""
        migration = self.migration
        if not (yield from migration.can_first_scan_wait()):
            yield from migration.start_if_due()
        return migration.progress.is_complete or migration.is_settled

    def move_remaining(self) -> Procedure[bool]:
        """Make the scan that `prepare_take` has put off or left unfinished. Return False if no job can move."""
        if self.lacks_collections:
            return False
        yield from self.migration.finish()
        return True

    def prepare_wait(self) -> Procedure[bool]:
        """Move old jobs if a scan is due, for a caller that waits without taking. Return whether it has to poll."""
        migration = self.migration
        if not migration.progress.has_scanned:
            yield from self._has_collections()
        yield from migration.start_if_due()
        if not migration.is_active:
            return False
        has_collections = yield from self._has_collections()
        return not has_collections or self.has_ready

    def assume_new(self) -> Procedure[None]:
        """Skip the first scan of a queue that has only just been created."""
        if not self.migration.progress.has_scanned and (yield from self._has_collections()):
            yield from self.migration.postpone_first_scan()

    @property
    def has_ready(self) -> bool:
        """Whether there are ready jobs that cannot be moved, so that `take` must claim them where they are."""
        return self.migration.progress.has_ready

    @property
    def needs_polling(self) -> bool:
        """Whether a job can be ready although the collection has none, so that no node would wake a worker."""
        return self.lacks_collections or self.has_ready

    @property
    def wake_up_s(self) -> float:
        """The time at which a waiting worker must look for old jobs again."""
        return self.migration.wake_up_s

    # --- verbs --------------------------------------------------------------------------------------------------------

    def put(self, rows: Sequence[JobRow]) -> Procedure[list[str]]:
        """Add jobs in the old format, and return their ids."""
        return self._jobs.put(rows)

    def take(self, most: int, hide_ms: int, max_tries: int | None) -> Procedure[list[Delivery]]:
        """Claim up to `most` ready jobs where they are."""
        return (yield from self._deliveries((yield from self._jobs.take(most, hide_ms, max_tries))))

    def dead(self, most: int) -> Procedure[list[Delivery]]:
        """Return up to `most` dead letters."""
        return (yield from self._deliveries((yield from self._jobs.find("dead"))[:most]))

    def _deliveries(self, jobs: Sequence[OldJob]) -> Procedure[list[Delivery]]:
        values = yield from self._jobs.values(jobs)
        return [Delivery(job.id.encode(), job, job.tries, value) for job, value in zip(jobs, values, strict=True)]

    def change(self, verb: str, claims: Sequence[Any], *arguments: Any) -> Procedure[list[bool]]:
        """Apply done, extend, release or revive to the claims of deliveries. Return whether each was still valid."""
        change = None if verb == "done" else partial(_CHANGES[verb], *arguments)
        ids = yield from self._jobs.change(claims, change)
        return [claim.id in ids for claim in claims]

    def counts(self) -> Procedure[Counter[str]]:
        """Move all jobs that can be moved, and return how many remain in each state."""
        return self.migration.finish()

    def clear(self) -> Procedure[int]:
        """Delete the old jobs, and return their number."""
        yield from self.migration.start_if_due()
        if self.migration.is_settled:
            return 0
        return (yield from self._jobs.clear())

    # --- looking without moving ---------------------------------------------------------------------------------------

    def snapshot(self, *, is_quick: bool = False) -> Procedure[OldSnapshot]:
        """Return the old jobs as they are now. Nothing is written. A quick look skips large shards."""
        jobs, _ = yield from self._jobs.scan(is_quick=is_quick)
        clock_ms = None
        if jobs:
            clock_ms = yield from self._jobs.read_clock()
        return OldSnapshot.of(jobs, clock_ms)

    def inspect(self) -> Procedure[OldSnapshot]:
        """Return a snapshot. It is a quick one if old jobs are unlikely and a full scan would read all keys."""
        client = self._jobs.client
        has_clock = (yield from self._jobs.read_clock()) is not None
        nodes_skip_shards = client._shared_state().has_feature(features.RESOLVE_RELAYS)  # both came with zkv 0.4
        return (yield from self.snapshot(is_quick=not (has_clock or nodes_skip_shards or client.namespace is None)))

    def values(self, jobs: Sequence[OldJob]) -> Procedure[list[Any]]:
        """Return the encoded values of jobs of a snapshot, with None for one that was evicted or deleted."""
        return self._jobs.values(jobs)


def _extended(hide_ms: int, at_least: bool, job: OldJob, now_ms: int) -> OldJob:
    earliest_ms = job.due_ms if at_least else 0
    return job._replace(due_ms=max(now_ms + hide_ms, earliest_ms))


def _released(delay_ms: int, is_unused: bool, job: OldJob, now_ms: int) -> OldJob:
    is_dead = job.is_last_attempt and not is_unused
    due_ms = now_ms + delay_ms if delay_ms and not is_dead else 0
    tries = job.tries - 1 if is_unused else job.tries
    return job._replace(due_ms=due_ms, tries=tries, is_last_attempt=is_dead, holder=0)


def _revived(job: OldJob, _: int) -> OldJob:
    return job._replace(due_ms=0, tries=0, is_last_attempt=False, holder=0)


_CHANGES: Final[dict[str, Callable[..., OldJob]]] = {"extend": _extended, "release": _released, "revive": _revived}
"""Verb -> a function of the verb's arguments, a job and the time, which returns the job's new state."""
