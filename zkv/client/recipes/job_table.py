"""The jobs of a queue as keys, and the table in which a worker finds the next one (pure).

A job is one key from its put to its end, so no death of anybody leaves it half moved. Its name sorts by priority and
age. Its value says from when on it may be taken; taking it is a compare-and-swap that moves this time on.

All names of a queue are chosen to hash into a 64th of the shards, so a worker scans and watches only those.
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
"""A longer value has a key of its own, since every worker gets all of these."""
_HEADER: Final = struct.Struct("<QI?Q")
"""Always as long, so that jobs can be taken from a cluster that is full."""


class JobState(NamedTuple):
    """The value of a job's key."""

    due_ms: int
    tries: int
    is_last_attempt: bool
    """Whether it is a dead letter once it is due."""
    holder: int
    """A random number of whoever has taken it; 0: nobody has."""
    value: Any
    """Encoded; None: it has a key of its own."""

    def packed(self) -> bytes:
        return _HEADER.pack(*self[:4]) + wire.pack(self.value)

    def status_at(self, now_ms: float) -> str:
        if self.due_ms > now_ms:
            return "taken" if self.holder else "delayed"
        return "dead" if self.is_last_attempt else "ready"


def parse_state(stored: Any) -> JobState | None:
    """None for what is no job."""
    try:
        return JobState._make((*_HEADER.unpack_from(stored), wire.unpack(stored[_HEADER.size :])))
    except (struct.error, TypeError, ValueError):
        return None


class QueueKeys:
    """Those of one queue."""

    def __init__(self, queue: str) -> None:
        self.all = f"zkv:queue:{queue.replace('%', '%25').replace(':', '%3A')}:"
        self.jobs, self.values = f"{self.all}job:", f"{self.all}value:"
        self._group = xxh3_64_intdigest(queue.encode()) % SHARD_GROUPS
        self._last_us = 0

    def shards(self, shards: int) -> range:
        step = math.gcd(SHARD_GROUPS, shards)
        return range(self._group % step, shards, step)

    def new_job_id(self, priority: int, now_us: int, producer: int) -> str:
        """The id of a job. `maker`: a random number."""
        self._last_us = stamp = max(self._last_us + 1, now_us)
        start = f"{self.jobs}{MAX_PRIORITY - priority:02x}{stamp:014x}{producer:012x}".encode()
        for suffix in count():
            if xxh3_64_intdigest(key := b"%b%x" % (start, suffix)) % SHARD_GROUPS == self._group:
                break
        return key.decode().removeprefix(self.jobs)


class JobTable:
    """All jobs of a queue, as far as one worker knows. The heaps may name jobs that have changed since."""

    def __init__(self) -> None:
        self.jobs: dict[str, tuple[int, JobState]] = {}
        """Key -> its version and state."""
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
        """No further job is ready before."""
        return self._scheduled[0][0] if self._scheduled else math.inf

    @property
    def has_candidates(self) -> bool:
        """Whether a job may be ready, now or later."""
        return bool(self._ready or self._scheduled)

    def pick_ready(self, most: int, now_ms: float, contenders: int) -> list[str]:
        """Keys that are ready. With `rivals`, who go for the same, any of as many times more of the same priority."""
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
