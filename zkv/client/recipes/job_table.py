"""The stored format of a queue's jobs, and the local table in which a worker finds the next job. No I/O happens here.

A job is one key for its whole life, so a crash cannot leave it half moved. The key sorts by priority and then by age.
The value records when the job becomes due, and a worker takes the job by advancing that time with a compare-and-swap.

All job keys of a queue are chosen to hash into 1/64 of the shards, so a worker scans and watches only those shards.
"""

from __future__ import annotations

import math
import random
import struct
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from zkv.client.recipes.change_feed import Changes
from zkv.core.protocol import wire

SHARD_GROUPS: Final = 64
MAX_PRIORITY: Final = 100
INLINE_BYTES: Final = 256
"""A longer payload is stored in a separate key, because every worker receives every job key."""
_HEADER: Final = struct.Struct("<QI?Q")
"""The header has a fixed size, so that taking a job needs no additional memory and works when the cluster is full."""


class JobState(NamedTuple):
    """The value of a job's key."""

    due_ms: int
    tries: int
    is_last_attempt: bool
    """True if the job becomes a dead letter when it is next due."""
    holder: int
    """A random id of the claim on the job, or 0 if the job is not claimed."""
    value: Any
    """The encoded payload, or None if it is stored in a separate key."""

    def packed(self) -> bytes:
        return _HEADER.pack(*self[:4]) + wire.pack(self.value)

    def status_at(self, now_ms: float) -> str:
        if self.due_ms > now_ms:
            return "taken" if self.holder else "delayed"
        return "dead" if self.is_last_attempt else "ready"


def parse_state(stored: Any) -> JobState | None:
    """Parse the value of a job's key. Return None if it is not a valid job."""
    try:
        return JobState._make((*_HEADER.unpack_from(stored), wire.unpack(stored[_HEADER.size :])))
    except (struct.error, TypeError, ValueError):
        return None


class QueueKeys:
    """Generates the keys of one queue."""

    def __init__(self, queue: str) -> None:
        self.all = f"zkv:queue:{queue.replace('%', '%25').replace(':', '%3A')}:"
        self.jobs, self.values = f"{self.all}job:", f"{self.all}value:"
        self._group = xxh3_64_intdigest(queue.encode()) % SHARD_GROUPS
        self._last_us = 0

    def shards(self, shards: int) -> range:
        step = math.gcd(SHARD_GROUPS, shards)
        return range(self._group % step, shards, step)

    def new_job_id(self, priority: int, now_us: int, producer: int) -> str:
        """Return a new job id whose key hashes into the queue's shards.

        `producer` is a random number that makes it unique.
        """
        self._last_us = stamp = max(self._last_us + 1, now_us)
        start = f"{self.jobs}{MAX_PRIORITY - priority:02x}{stamp:014x}{producer:012x}".encode()
        for suffix in count():
            if xxh3_64_intdigest(key := b"%b%x" % (start, suffix)) % SHARD_GROUPS == self._group:
                break
        return key.decode().removeprefix(self.jobs)


class JobTable:
    """One worker's view of all jobs of a queue.

    The heaps may contain outdated entries, which are skipped by version.
    """

    def __init__(self) -> None:
        self.jobs: dict[str, tuple[int, JobState]] = {}
        """Key -> (version, state)."""
        self._ready: list[tuple[str, int]] = []
        self._scheduled: list[tuple[int, str, int]] = []
        self._random = random.Random()

    def apply(self, changes: Changes) -> None:
        if changes.is_snapshot:
            self.jobs, self._ready, self._scheduled = {}, [], []
        for key, version, stored in {row[0]: row for row in changes.rows}.values():
            if stored is None or (state := parse_state(stored)) is None:
                self.jobs.pop(key, None)
                continue
            self.jobs[key] = version, state
            if not state.is_last_attempt:
                heappush(self._scheduled, (state.due_ms, key, version))
        if len(self._ready) + len(self._scheduled) > 2 * len(self.jobs) + 1000:
            self._scheduled = [
                (one.due_ms, key, version) for key, (version, one) in self.jobs.items() if not one.is_last_attempt
            ]
            self._ready = []
            heapify(self._scheduled)

    @property
    def due_ms(self) -> float:
        """The earliest time at which another job can become ready."""
        return self._scheduled[0][0] if self._scheduled else math.inf

    @property
    def has_candidates(self) -> bool:
        """Whether any job may be ready now or later."""
        return bool(self._ready or self._scheduled)

    def pick_ready(self, most: int, now_ms: float, contenders: int) -> list[str]:
        """Return the keys of up to `most` ready jobs.

        To reduce conflicts between workers, pick a random batch from the first `1 + contenders` batches of the same
        priority.
        """
        ready, later = self._ready, self._scheduled
        while later and later[0][0] <= now_ms:
            heappush(ready, later[0][1:])
            heappop(later)
        found: list[tuple[str, int]] = []
        try:
            while ready and len(found) < most * (1 + contenders):
                key, version = ready[0]
                if key in self.jobs and self.jobs[key][0] == version:
                    if len(found) >= most and _priority_prefix(key) != _priority_prefix(found[0][0]):
                        break
                    found.append(ready[0])
                heappop(ready)
        finally:
            for one in found:
                heappush(ready, one)
        start = most * self._random.randrange(max(1, len(found) // most))
        return list(dict(found[start : start + most]))


def _priority_prefix(key: str) -> str:
    return key.rpartition(":")[2][:2]
