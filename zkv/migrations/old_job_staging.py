"""Sort the keys of old jobs in a temporary database, so that a backlog of any size is converted in bounded memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.collections import PAGE_BYTES, is_header
from zkv.migrations.old_job_format import OldKey, OldState, parse_key, parse_state

PART_JOBS: Final = 256
"""The most jobs in one request. Together they also have at most `PAGE_BYTES`, unless the request has only one."""
_JOBS_IN_ORDER: Final = """
    SELECT job.namespace, job.queue, job.id, job.packed, job.version, apart.packed, apart.version
    FROM old_jobs AS job LEFT JOIN old_values AS apart
    ON job.lacks_value AND (apart.namespace, apart.queue, apart.id) = (job.namespace, job.queue, job.id)
    ORDER BY job.namespace, job.queue, job.id
"""
_VALUES_WITHOUT_JOB: Final = """
    SELECT namespace, queue, id, packed, expires_ms FROM old_values AS apart WHERE NOT EXISTS (
        SELECT 1 FROM old_jobs AS job
        WHERE job.lacks_value AND (job.namespace, job.queue, job.id) = (apart.namespace, apart.queue, apart.id)
    )
"""


class OldJob(NamedTuple):
    """A job with its value."""

    key: OldKey
    state: OldState
    value: Any
    """The encoded value, or None if its key is missing."""
    version: int
    """The version of the job's key, or 0 if the job was read from a file."""
    value_version: int
    """Likewise for the key of the value. It is also 0 if there is no such key."""


class OldJobStaging:
    """The keys of old jobs, which may be added in any order."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        unique = "UNIQUE (namespace, queue, id)"
        db.execute(f"CREATE TABLE old_jobs (namespace, queue, id, version, lacks_value, packed, {unique})")
        db.execute(f"CREATE TABLE old_values (namespace, queue, id, version, expires_ms, packed, {unique})")

    def add(self, stored: object, value: Any, *, version: int = 0, expires_ms: int = 0) -> bool:
        """Keep an entry if it is a job or may be the value of one, and return whether it was kept."""
        key = parse_key(stored)
        if key is None or is_header(value):
            return False
        start = key.namespace, key.queue, key.id, str(version)  # a version may exceed the integers of SQLite
        if key.is_value:
            row = *start, str(expires_ms), wire.pack(value)
            self._db.execute("REPLACE INTO old_values VALUES (?, ?, ?, ?, ?, ?)", row)
            return True
        state = parse_state(value)
        if state is None:
            return False
        self._db.execute("REPLACE INTO old_jobs VALUES (?, ?, ?, ?, ?, ?)", (*start, state.value is None, value))
        return True

    def parts(self) -> Iterator[list[OldJob]]:
        """Yield the jobs of each queue in their order. The jobs of a part have one queue, and fit into one request."""
        part: list[OldJob] = []
        size = 0
        for namespace, queue, job_id, packed, version, apart, value_version in self._db.execute(_JOBS_IN_ORDER):
            length = len(packed) + len(apart or b"")
            if part:
                is_same_queue = (part[0].key.namespace, part[0].key.queue) == (namespace, queue)
                if not is_same_queue or len(part) == PART_JOBS or size + length > PAGE_BYTES:
                    yield part
                    part = []
                    size = 0
            state = parse_state(packed)
            assert state is not None
            value = state.value if apart is None else wire.unpack(apart)
            key = OldKey(namespace, queue, job_id, is_value=False)
            part.append(OldJob(key, state, value, int(version), int(value_version or 0)))
            size += length
        if part:
            yield part

    def values_without_job(self) -> Iterator[tuple[str, Any, int]]:
        """Yield the stored key, the value and the expiry of each entry that only has the name of a job's value."""
        for namespace, queue, job_id, packed, expires_ms in self._db.execute(_VALUES_WITHOUT_JOB):
            yield OldKey(namespace, queue, job_id, is_value=True).value_key, wire.unpack(packed), int(expires_ms)
