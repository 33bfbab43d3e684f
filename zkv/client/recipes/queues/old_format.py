"""Read and change jobs in the format of zkv 0.1, in which each job is a key and every change is a compare-and-swap.

The migration reads such jobs. On a cluster without collections, a queue also puts and takes them, at the cost of a scan
for each `take`.
"""

from __future__ import annotations

import math
import re
import secrets
import struct
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zkv.client.plans import ClientIdentity, FetchMap, FullClient, Procedure, Step
from zkv.client.recipes.queues.layout import JobRow, QueueKeys, queue_of_old_job
from zkv.client.recipes.raw_ops import raise_errors, raw_plan
from zkv.client.scan import Scan
from zkv.core import operations
from zkv.core.namespaces import prefix_of, split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_PRIORITY
from zkv.errors import OutOfMemory
from zkv.runtime.system import wall_us

CLOCK_KEY: Final = "zkv:clock"
CLOCK_TTL_MS: Final = 2**41
"""About 70 years. The value of the clock key is its expiry time, so subtracting its remaining TTL gives the time."""
_HEADER: Final = struct.Struct("<QI?Q")
_ID: Final = re.compile("(?:[0-9ab][0-9a-f]|c[0-8])[0-9a-f]{1,100}")


class OldJob(NamedTuple):
    """A job as it was read or written."""

    key: str
    version: int
    due_ms: int
    tries: int
    is_last_attempt: bool
    """True if the job becomes a dead letter when it is next due."""
    holder: int
    """A random id of the claim on the job, or 0 if the job is not claimed."""
    value: Any
    """The encoded value, or None if it is stored in a separate key."""

    @property
    def id(self) -> str:
        return self.key.rpartition(":")[2]

    @property
    def priority(self) -> int:
        return MAX_PRIORITY - int(self.id[:2], 16)

    @property
    def next_or_last_due_ms(self) -> int | None:
        """The due time, which for a new job without a delay is when it was put. None if a worker has cleared it."""
        if self.due_ms:
            return self.due_ms
        if self.tries or len(self.id) < 16:
            return None
        put_us = int(self.id[2:16], 16)
        return put_us // 1000

    def packed(self) -> bytes:
        return _HEADER.pack(*self[2:6]) + wire.pack(self.value)

    def status_at(self, now_ms: float) -> str:
        if self.due_ms > now_ms:
            return "taken" if self.holder else "delayed"
        return "dead" if self.is_last_attempt else "ready"


class OldSnapshot(NamedTuple):
    """Some jobs as they were read, and the time of their clock at that moment."""

    jobs: Sequence[OldJob] = ()
    now_ms: int = 0

    @classmethod
    def of(cls, jobs: Sequence[OldJob], clock_ms: int | None) -> OldSnapshot:
        """Return a snapshot. If no client has started the clock, the time is that of this machine."""
        return cls(jobs, wall_us() // 1000 if clock_ms is None else clock_ms)

    def in_state(self, state: str) -> list[OldJob]:
        return [job for job in self.jobs if job.status_at(self.now_ms) == state]

    def counts(self) -> Counter[str]:
        return Counter(job.status_at(self.now_ms) for job in self.jobs)

    def due_in_ms(self, job: OldJob) -> int | None:
        """Return the time until a job is due, which is negative if it is past, or None if it is unknown."""
        due_ms = job.next_or_last_due_ms
        return None if due_ms is None else due_ms - self.now_ms

    def oldest_ready_ms(self) -> int | None:
        """Return for how long the oldest ready job has been ready, or None if that is unknown."""
        oldest_ms = min(filter(None, (job.next_or_last_due_ms for job in self.in_state("ready"))), default=None)
        return None if oldest_ms is None else max(0, self.now_ms - oldest_ms)


Change = Callable[[OldJob, int], OldJob]
"""Returns the new state of a job, given its state and the time."""


def parse_job(key: str, version: int, stored: Any) -> OldJob | None:
    """Return the job in an entry, or None if the entry is not one."""
    try:
        job = OldJob._make((key, version, *_HEADER.unpack_from(stored), wire.unpack(stored[_HEADER.size :])))
    except (struct.error, TypeError, ValueError):
        return None
    return job if _ID.fullmatch(job.id) else None


def read_clock(client: ClientIdentity, namespace: str | None = None) -> Procedure[int | None]:
    """Return the time to which `due_ms` refers, or None if no client has needed that clock.

    Each namespace has a clock. By default that of the client is read, and "" means the one outside all namespaces.
    """
    key = prefix_of(namespace) + CLOCK_KEY if namespace else CLOCK_KEY
    plan = raw_plan(client, bytes((operations.GET, operations.TTL)), [key] * 2, stored=namespace is not None)
    ends, left = raise_errors((yield plan))
    is_running = type(ends.value) is int and (left.value or 0) > 0
    return ends.value - left.value if is_running else None


def read_snapshots(client: ClientIdentity, keys: Iterable[str]) -> Procedure[dict[tuple[str, str], OldSnapshot]]:
    """Return the jobs that some of the stored keys hold, by the namespace and the name of their queue."""
    owners: dict[str, tuple[str, str]] = {}
    for key in keys:
        namespace, rest = split(key)
        name = queue_of_old_job(str(rest))
        if name:
            owners[key] = namespace or "", name
    if not owners:
        return {}
    jobs: dict[tuple[str, str], list[OldJob]] = {}
    replies = raise_errors((yield raw_plan(client, operations.GET, list(owners), stored=True)))
    for (key, queue), reply in zip(owners.items(), replies, strict=True):
        job = parse_job(key, reply.version, reply.value)
        if job:
            jobs.setdefault(queue, []).append(job)
    clocks_ms = {}
    for namespace in {queue[0] for queue in jobs}:
        clocks_ms[namespace] = yield from read_clock(client, namespace)
    return {queue: OldSnapshot.of(found, clocks_ms[queue[0]]) for queue, found in jobs.items()}


class OldJobs:
    """The jobs of one queue that are in the old format."""

    def __init__(self, client: FullClient, keys: QueueKeys) -> None:
        self.client = client
        self.keys = keys

    def read_clock(self) -> Generator[Step, Any, int | None]:
        """Read the clock of this queue's namespace."""
        return read_clock(self.client)

    def now_ms(self) -> Generator[Step, Any, int]:
        """Return the time to which `due_ms` refers, and start the clock if necessary."""
        time_ms = yield from self.read_clock()
        if time_ms is None:
            time_ms = wall_us() // 1000
            first = {"values": [time_ms + CLOCK_TTL_MS], "ttls": [CLOCK_TTL_MS], "operands": [0]}
            with suppress(OutOfMemory):
                raise_errors((yield raw_plan(self.client, operations.PUT_IF_VERSION, [CLOCK_KEY], **first)))
        return time_ms

    def scan(self, *, is_quick: bool = False) -> Generator[Step, Any, tuple[list[OldJob], bool]]:
        """Return the jobs in their order, and whether these are all. A quick scan skips large shards."""
        scan = Scan(wire.SCAN_ENTRIES, self.keys.old_jobs)
        shards = len((yield FetchMap(None)).shards)
        if self.client.namespace is None:  # a namespace changes the hashes of the keys
            scan.unscanned = self.keys.old_shards(shards)
        found: list[OldJob] = []
        while True:
            for page in (yield from scan.steps(self.client)):
                found += filter(None, map(parse_job, map(str, page.keys), page.versions, page.values))
            if scan.done or is_quick:
                return sorted(found, key=lambda job: job.key), scan.done

    def reread(self, jobs: Sequence[OldJob]) -> Generator[Step, Any, list[OldJob]]:
        """Return the current state of those jobs that still exist."""
        keys = [job.key for job in jobs]
        if not keys:
            return []
        replies = raise_errors((yield raw_plan(self.client, operations.GET, keys)))
        current = [parse_job(key, reply.version, reply.value) for key, reply in zip(keys, replies, strict=True)]
        return [job for job in current if job]

    def values(self, jobs: Sequence[OldJob]) -> Generator[Step, Any, list[Any]]:
        """Return the encoded value of each job, or None if it was evicted or deleted."""
        keys = self.value_keys(jobs)
        fetched = []
        if keys:
            fetched = raise_errors((yield raw_plan(self.client, operations.GET, keys)))
        replies = iter(fetched)
        return [next(replies).value if job.value is None else job.value for job in jobs]

    def value_keys(self, jobs: Sequence[OldJob]) -> list[str]:
        """Return the keys of the values that are stored separately."""
        return [self.keys.old_values + job.id for job in jobs if job.value is None]

    def put(self, rows: Sequence[JobRow]) -> Generator[Step, Any, list[str]]:
        """Add jobs and return their ids."""
        now_ms = yield from self.now_ms()
        stamp_us = wall_us() - len(rows)
        keys = [self.keys.old_key(row.priority, stamp_us + at, row.id[:12].decode()) for at, row in enumerate(rows)]
        jobs = []
        for key, row in zip(keys, rows, strict=True):
            due_ms = now_ms + row.delay_ms if row.delay_ms else 0
            jobs.append(OldJob(key, 0, due_ms, 0, False, 0, row.value))
        raise_errors((yield raw_plan(self.client, operations.PUT, keys, values=[job.packed() for job in jobs])))
        return [job.id for job in jobs]

    def find(self, status: str) -> Generator[Step, Any, list[OldJob]]:
        """Return the jobs that have a status."""
        jobs, _ = yield from self.scan()
        if not jobs:
            return []
        now_ms = yield from self.now_ms()
        return [job for job in jobs if job.status_at(now_ms) == status]

    def take(self, most: int, hide_ms: int, max_tries: int | None) -> Generator[Step, Any, list[OldJob]]:
        """Claim up to `most` ready jobs."""
        ready = yield from self.find("ready")
        holder = 1 + secrets.randbits(62)

        def claimed(job: OldJob, now_ms: int) -> OldJob:
            is_last = job.tries + 1 >= (max_tries or math.inf)
            return job._replace(due_ms=now_ms + hide_ms, tries=job.tries + 1, is_last_attempt=is_last, holder=holder)

        for start in range(0, len(ready), most):
            taken = yield from self._swap(ready[start : start + most], claimed)
            if taken:
                return taken
        return []

    def change(self, jobs: Sequence[OldJob], change: Change | None) -> Generator[Step, Any, set[str]]:
        """Change the jobs that have not been claimed again, or delete them if `change` is None. Return their ids."""
        changed: set[str] = set()
        known = {job.key: job for job in jobs}

        def is_held(job: OldJob) -> bool:
            before = known[job.key]
            if job.version == before.version:
                return True
            return before.holder != 0 and job.holder == before.holder

        while True:
            current = yield from self.reread([job for job in jobs if job.id not in changed])
            held = [job for job in current if is_held(job)]
            if not held:
                return changed
            swapped = yield from self._swap(held, change)
            changed.update(job.id for job in swapped)

    def _swap(self, jobs: Sequence[OldJob], change: Change | None) -> Generator[Step, Any, list[OldJob]]:
        """Change or delete the jobs whose version is still the same, and return them in their new state."""
        keys = [job.key for job in jobs]
        versions = [job.version for job in jobs]
        if change is None:
            plan = raw_plan(self.client, operations.DELETE_IF_VERSION, keys, operands=versions)
        else:
            now_ms = yield from self.now_ms()
            jobs = [change(job, now_ms) for job in jobs]
            values = [job.packed() for job in jobs]
            plan = raw_plan(self.client, operations.PUT_IF_VERSION, keys, values=values, operands=versions)
        replies = zip(jobs, raise_errors((yield plan)), strict=True)
        swapped = [job._replace(version=reply.version) for job, reply in replies if reply.status == wire.OK]
        if change is None:
            orphans = self.value_keys(swapped)
            if orphans:
                yield raw_plan(self.client, operations.DELETE, orphans)
        return swapped

    def clear(self) -> Generator[Step, Any, int]:
        """Delete all jobs and values, and return the number of jobs."""
        client = self.client
        front_end: Any = type(client)  # its methods wrap the functions that return their plans
        values = yield from front_end.keys.__wrapped__(client, self.keys.old_values)  # first, to spare newer values
        count: int = yield from front_end.flush.__wrapped__(client, self.keys.old_jobs)
        if values:
            raise_errors((yield raw_plan(client, operations.DELETE, values)))
        return count
