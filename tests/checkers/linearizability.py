"""Check that the history of client operations in a run is linearizable.

The simulator and the chaos test share this checker. They record `observations` in a `History`. The conditions that the
history must meet are in `key_check`, `special_keys` and `scans_and_watches`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.checkers.key_check import CONTEXT_AFTER, CONTEXT_BEFORE
from tests.checkers.observations import (
    COUNTER,
    EVICTED,
    EXPIRED,
    EXPIRING,
    EXPIRING_COUNTER,
    LOADED,
    LOG,
    MANAGER,
    MAY_EXPIRE,
    NOT_DONE,
    NOT_REPORTED,
    OK,
    UNKNOWN,
    Operation,
    Scan,
    WatchEvent,
    WatchSpan,
    replaced_value,
)
from tests.checkers.scans_and_watches import check_scan, check_watches
from tests.checkers.special_keys import CLOCK_SKEW_MS, MAX_CLOCK_RATE, MIN_CLOCK_RATE, check_class_of
from tests.checkers.violations import Violation
from zkv.core.namespaces import is_reserved

__all__ = [
    "CLOCK_SKEW_MS",
    "CONTEXT_AFTER",
    "CONTEXT_BEFORE",
    "COUNTER",
    "EVICTED",
    "EXPIRED",
    "EXPIRING",
    "EXPIRING_COUNTER",
    "History",
    "LOADED",
    "LOG",
    "MANAGER",
    "MAX_CLOCK_RATE",
    "MAY_EXPIRE",
    "MIN_CLOCK_RATE",
    "NOT_DONE",
    "NOT_REPORTED",
    "OK",
    "Operation",
    "Scan",
    "UNKNOWN",
    "Violation",
    "WatchEvent",
    "WatchSpan",
    "replaced_value",
]


@dataclass
class History:
    """All operations of a run, by key, and its scans and watches."""

    operations: dict[str, list[Operation]] = field(default_factory=lambda: defaultdict(list))
    scans: list[Scan] = field(default_factory=list)
    """The scans that completed."""
    watches: list[WatchSpan] = field(default_factory=list)

    def record_removal(self, key: str, version: int, now_ms: float, *, expired: bool) -> None:
        """Record that a primary has decided to expire or evict a key. The delete may never be committed."""
        client = EXPIRED if expired else EVICTED
        self.operations[key].append(Operation(client, "delete", key, now_ms, outcome=UNKNOWN, version=version))

    def begin(self, client: str, kind: str, key: str, value: Any, now_ms: float) -> Operation:
        """Record the start of an operation. The caller fills in the outcome of the returned object later."""
        operation = Operation(client, kind, key, now_ms, value)
        self.operations[key].append(operation)
        return operation

    def reset(self, key: str, version: int, now_ms: float) -> None:
        """Record that the manager has reset the key's shard, which acts as a delete (SAFETY 33).

        `version` is lower than all later versions. No older version may be returned from now on, because all nodes that
        had one are dead.
        """
        self.operations[key].append(Operation(MANAGER, "delete", key, now_ms, None, now_ms, OK, version))

    def check(self) -> None:
        """Raise `Violation` unless the history of every key is linearizable and every scan is complete."""
        for key in sorted(self.operations):
            check_class_of(key)(self.operations[key]).run()
        for scan in self.scans:
            check_scan(scan, self._outside_namespaces())

    def check_watches(self, shard_of: Callable[[str], int]) -> None:
        """Raise `Violation` unless each watch delivered every write exactly once, in order."""
        check_watches(self.watches, self._outside_namespaces(), shard_of)

    def _outside_namespaces(self) -> dict[str, list[Operation]]:
        """Return the operations on the keys that the scans and watches may see, because those have no namespace."""
        return defaultdict(list, {key: found for key, found in self.operations.items() if not is_reserved(key)})

    def count(self) -> int:
        """Return the number of operations with the outcome `OK`."""
        return sum(operation.outcome == OK for operations in self.operations.values() for operation in operations)
