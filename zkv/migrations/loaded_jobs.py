"""Convert the jobs of zkv 0.1 that a load or an import finds in its source (`old_job_format`).

The old keys never reach the cluster. A load that stops early therefore leaves no job without its value, which another
process could convert, and a load needs no rights beyond those for its keys.

The jobs are added to their queues. A job whose id exists stays as it is, so the load can be repeated.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from zkv.client.internal.queues import KEY_PREFIX
from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.migrations.old_job_format import CLOCK_KEY, namespace_of_clock, row_of, time_of_clock
from zkv.migrations.old_job_staging import OldJobStaging
from zkv.runtime.system import wall_us


class ConvertedJobs(NamedTuple):
    """A call that adds jobs to a queue."""

    collection: Key
    """In stored form."""
    call: bytes
    keys: int
    """The number of the source's keys that it replaces."""


class LoadedJobs:
    """The old jobs of one source. `now_ms` returns the time to which the source's expiries refer."""

    def __init__(self, db: sqlite3.Connection, now_ms: Callable[[], int]) -> None:
        self._staging = OldJobStaging(db)
        self._now_ms = now_ms
        self._clock_offsets_ms: dict[str, int] = {}
        """Namespace -> how far its clock is ahead of `now_ms`."""

    @property
    def clocks(self) -> int:
        """The number of keys that `withhold` has taken only to learn the time."""
        return len(self._clock_offsets_ms)

    def withhold(self, stored: Key, value: Any, expires_ms: int) -> bool:
        """Keep an entry that may belong to an old job, and return whether the load must leave it out."""
        if type(stored) is not str or (KEY_PREFIX not in stored and CLOCK_KEY not in stored):
            return False
        now_ms = self._now_ms()
        if 0 < expires_ms <= now_ms:
            return False
        namespace = namespace_of_clock(stored)
        if namespace is None:
            return self._staging.add(stored, value, expires_ms=expires_ms)
        clock_ms = time_of_clock(value, expires_ms - now_ms)
        if clock_ms is None:
            return False
        self._clock_offsets_ms[namespace] = clock_ms - now_ms
        return True

    def other_entries(self) -> Iterator[tuple[str, Any, int]]:
        """Yield the key, the value and the expiry of each withheld entry that has turned out to belong to no job."""
        return self._staging.values_without_job()

    def calls(self) -> Iterator[ConvertedJobs]:
        """Yield the calls that add the jobs. They must be sent one after the other, to keep the order."""
        for jobs in self._staging.parts():
            clock_ms = self._clock_ms(jobs[0].key.namespace)
            rows = [row_of(job.key, job.state, job.value, clock_ms) for job in jobs]
            separate_values = sum(job.state.value is None and job.value is not None for job in jobs)
            yield ConvertedJobs(jobs[0].key.collection, wire.pack(("queue.put", rows)), len(jobs) + separate_values)

    def _clock_ms(self, namespace: str) -> int:
        if namespace in self._clock_offsets_ms:
            return self._now_ms() + self._clock_offsets_ms[namespace]
        return wall_us() // 1000  # a clock was started with the date
