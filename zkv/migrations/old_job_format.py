"""Recognise the keys in which zkv 0.1 stored the jobs of work queues. This module is pure.

zkv:queue:NAME:job:ID     the state of a job, followed by its packed value
zkv:queue:NAME:value:ID   the value of a job whose state is followed by nil, because the value is large
zkv:clock                 the clock to which the due times refer

An id begins with the priority and the time of the put, so the ids of a queue sort in the order of delivery. Later
clients wrote the same keys to clusters of 0.1, with values of any size in the state. Loads and imports have also copied
them into namespaces, each of which then has a clock of its own.
"""

from __future__ import annotations

import re
import struct
from functools import lru_cache
from typing import Any, Final, NamedTuple

from zkv.client.internal.keys import stored_key
from zkv.client.internal.queues import KEY_PREFIX, MISSING_VALUE, JobRow, QueueKeys, unescaped
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.namespaces import MARKER, Key, prefix_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_PRIORITY, is_header
from zkv.errors import UsageError

CLOCK_KEY: Final = "zkv:clock"
CLOCK_TTL_MS: Final = 2**41
"""About 70 years. The value of the clock is the time of its expiry, so subtracting its remaining TTL gives the time."""
MAX_TRIES: Final = 2**31
_STATE: Final = struct.Struct("<QIBQ")
"""The due time, the number of attempts, 1 if the last attempt has begun, and the id of the claim or 0."""
_NAMESPACE: Final = rf"(?:{MARKER}(?P<namespace>[^:]+):)?"
_ID: Final = "(?:[0-9ab][0-9a-f]|c[0-8])[0-9a-f]{27,100}"
_JOB_KEY: Final = re.compile(rf"{_NAMESPACE}{KEY_PREFIX}(?P<queue>[^:]+):(?P<part>job|value):(?P<id>{_ID})")
_CLOCK_KEY: Final = re.compile(_NAMESPACE + CLOCK_KEY)


class OldKey(NamedTuple):
    """The parts of a key that has the name of a job's state or value."""

    namespace: str
    """The empty string for a key outside all namespaces."""
    queue: str
    """The name as it appears in keys."""
    id: str
    is_value: bool

    @property
    def job_key(self) -> str:
        """The stored key of the job's state."""
        return self._stored("job")

    @property
    def value_key(self) -> str:
        """The stored key that has the job's value if its state does not."""
        return self._stored("value")

    @property
    def collection(self) -> Key:
        """The stored key of the collection that replaces the keys of this queue."""
        collection = _collection_of(self.queue)
        assert collection is not None
        return stored_key(self.namespace or None, collection)

    def _stored(self, part: str) -> str:
        start = prefix_of(self.namespace) if self.namespace else ""
        return f"{start}{KEY_PREFIX}{self.queue}:{part}:{self.id}"


class OldState(NamedTuple):
    """The contents of a job's key."""

    due_ms: int
    tries: int
    is_last_attempt: bool
    """Whether the job is a dead letter once it is due."""
    value: Any
    """The encoded value, or None if it has a key of its own."""


@lru_cache(maxsize=1024)
def _collection_of(queue: str) -> str | None:
    """Return the key of the queue whose name appears as `queue` in keys, or None if no name does."""
    try:
        keys = QueueKeys(unescaped(queue))
    except UsageError:
        return None
    return keys.collection if keys.prefix == f"{KEY_PREFIX}{queue}:" else None


def parse_key(stored: object) -> OldKey | None:
    """Return the parts of a stored key, or None if no queue can have written it."""
    found = _JOB_KEY.fullmatch(stored) if type(stored) is str else None
    if found is None:
        return None
    if _collection_of(found["queue"]) is None:
        return None
    return OldKey(found["namespace"] or "", found["queue"], found["id"], found["part"] == "value")


def parse_state(stored: Any) -> OldState | None:
    """Return the state in the encoded value of a job's key, or None if the value is something else."""
    try:
        due_ms, tries, is_last, _holder = _STATE.unpack_from(stored)
        value = wire.unpack(stored[_STATE.size :])
    except (struct.error, TypeError, ValueError):
        return None
    if is_last > 1 or tries > MAX_TRIES:
        return None
    if isinstance(value, list | dict) or is_header(value):
        return None
    return OldState(due_ms, tries, bool(is_last), value)


def namespace_of_clock(stored: object) -> str | None:
    """Return the namespace of a stored key that has the name of a clock, "" if it has none, or None for other keys."""
    found = _CLOCK_KEY.fullmatch(stored) if type(stored) is str else None
    if found is None:
        return None
    return found["namespace"] or ""


def time_of_clock(value: Any, ttl_ms: int) -> int | None:
    """Return the time that a clock shows, given its encoded value and remaining TTL, or None if it is not a clock."""
    if type(value) is not int or ttl_ms < CLOCK_TTL_MS // 2:
        return None
    return value - ttl_ms


def row_of(key: OldKey, state: OldState, value: Any, clock_ms: int) -> JobRow:
    """Return the job for a collection. `value` is None if it was evicted or deleted. A claim becomes a delay."""
    return JobRow(
        id=key.id.encode(),
        value=MISSING_VALUE if value is None else value,
        priority=MAX_PRIORITY - int(key.id[:2], 16),
        delay_ms=min(max(0, state.due_ms - clock_ms), TTL_LIMIT_MS),
        tries=state.tries,
        is_dead=state.is_last_attempt,
    )


def owners_of(stored: Key) -> tuple[Key, ...]:
    """Return the other keys whose selection for a load also selects this one.

    A queue selects its jobs, and a job selects its value.
    """
    key = parse_key(stored)
    return () if key is None else (key.collection, key.job_key)


def is_replaced_by_load(stored: Key) -> bool:
    """Return whether a key may not exist after a load that has succeeded, because it was converted."""
    return parse_key(stored) is not None or namespace_of_clock(stored) is not None
