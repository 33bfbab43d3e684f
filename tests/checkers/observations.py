"""What the clients of a run observed: their operations on single keys, their scans and their watches."""

from __future__ import annotations

from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, NamedTuple

from zkv.core import operations

OK = "ok"
UNKNOWN = "unknown"
MANAGER = "manager"
EXPIRED, EVICTED = "expired", "evicted"
"""Pseudo-clients for deletes that no client requested."""
NOT_DONE = "not done"
NOT_REPORTED: Any = ("not reported",)
COUNTER, LOG, EXPIRING, LOADED = "count", "log", "ttl", "load"
"""Key prefixes of counters, logs, expiring keys and keys loaded from dumps."""
EXPIRING_COUNTER = EXPIRING + "-count"
MAY_EXPIRE = (EXPIRING, LOADED)

Position = int | Fraction
"""A version, or a place between two versions. A float would be too imprecise."""


@dataclass
class Operation:
    """One operation on one key, as a client observed it."""

    client: str
    kind: str
    """"put", "get", "delete" or "touch"; "incr" on counters and "append" on logs."""
    key: str
    start_ms: float
    value: Any = None
    """The value that was written or read. None if a read found no entry."""
    end_ms: float = float("inf")
    outcome: str = UNKNOWN
    """`OK` if the operation was executed, `NOT_DONE` if it certainly had no effect, and otherwise `UNKNOWN`."""
    version: int | None = None
    existed: bool = True
    """Whether a write changed the entry. False for a failed condition and for a delete of a missing key."""
    stale: bool = False
    """Whether this read is allowed to return an old value."""
    saw: Any = NOT_REPORTED
    """The value (None for a missing key) or version that a write reports to have replaced, or `NOT_REPORTED`."""
    result: Any = None
    """The result of an incr or an append."""
    ttl_ms: float = 0.0
    """The TTL of a put, a touch, or an increment that may create the entry. 0 means no expiry."""
    keeps_ttl: bool = False
    """Whether a put keeps the expiry of the version that it replaced."""
    early_ack: tuple[float, int] | None = None
    """The time and version of a write's early acknowledgement, if it had one."""
    from_watch: bool = False
    """Whether this read is a watch event. Its version is committed, but may have been overwritten already."""

    @property
    def is_acknowledged_write(self) -> bool:
        """Whether this is a write that is known to have changed the entry."""
        return self.kind != "get" and self.outcome == OK and self.existed

    def may_reach(self, position: Position) -> bool:
        """Return whether this write may have taken effect at `position` or later."""
        if self.outcome == NOT_DONE or (self.outcome == OK and not self.existed):
            return False
        if self.version is None or (self.outcome == UNKNOWN and self.client not in (EXPIRED, EVICTED)):
            return True
        return self.version >= position

    def is_between(self, earlier: Operation, later: Operation) -> bool:
        """Return whether this operation began after one operation, and ended before another."""
        return earlier.end_ms < self.start_ms and self.end_ms < later.start_ms

    def __str__(self) -> str:
        version = "?" if self.version is None else f"{self.version >> 40}.{self.version & ((1 << 40) - 1)}"
        return (
            f"{self.start_ms:9.1f}–{self.end_ms:9.1f} {self.client} {self.kind} {self.key} "
            f"value={self.value} version={version} {self.outcome}{'' if self.existed else ' (missing)'}"
        )


def replaced_value(op: int, operand: int | None, value: Any) -> Any:
    """Return the value for `Operation.saw`: what a write replaced, according to its reply."""
    if operations.TABLE[op].result == operations.PREVIOUS_VALUE:
        return value
    if op == operations.PUT_IF_ABSENT:
        return None
    return operand if op in operations.COMPARING else NOT_REPORTED


class WatchEvent(NamedTuple):
    """An event that a watch delivered."""

    version: int
    kind: int
    key: str
    value: Any


@dataclass
class WatchSpan:
    """The events that a watch delivered for one shard, from when it started or restarted after losing its history."""

    shard: int
    first_token: int
    last_token: int
    events: list[WatchEvent] = field(default_factory=list)
    prefix: str = ""


@dataclass
class Scan:
    """A scan of all keys, and the keys that it returned."""

    start_ms: float
    seen: list[str] = field(default_factory=list)
    end_ms: float = float("inf")
