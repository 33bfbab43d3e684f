"""Check the keys that are counters or logs, or that expire.

Some keys have additional checks, which are selected by the prefix of the key:

- Counters are only incremented by one. Each increment must count once, however often it was retried.
- Logs only have words appended. Each word must occur once, in version order.
- Expiring keys must not be returned long after their expiry or be missing before it. Expiries and evictions enter the
  history as deletes with an unknown outcome, at the time when a primary decides on them.
- Keys loaded from a dump are checked like expiring keys, because some of them expire, and because a repeated load
  writes the same value twice.
- Expiring counters restart at 1 only after an expiry, and only through an increment with a TTL. Later increments do not
  change the expiry.
"""

from __future__ import annotations

import itertools
from typing import Any

from tests.checkers.key_check import KeyCheck
from tests.checkers.observations import (
    COUNTER,
    EXPIRED,
    EXPIRING,
    EXPIRING_COUNTER,
    LOADED,
    LOG,
    NOT_DONE,
    OK,
    UNKNOWN,
    Operation,
)

MAX_CLOCK_RATE, MIN_CLOCK_RATE = 1.25, 0.85
"""Highest and lowest rate of cluster time at a node, given the simulator's clocks and drift margin."""
CLOCK_SKEW_MS = 700.0
"""Largest accepted difference between the cluster times of two nodes."""


class CounterCheck(KeyCheck):
    """Checks a key that is only incremented, by one."""

    def run(self) -> None:
        """Check that each increment counts exactly once."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return  # a reset restarts the counter, so its sums prove nothing
        increments = [
            operation for operation in self.operations if operation.kind == "incr" and operation.outcome == OK
        ]
        increments.sort(key=lambda operation: operation.version or 0)
        for operation, other in itertools.pairwise(increments):
            if operation.result >= other.result:
                self._fail("lost-write", "an increment did not raise the counter", operation, other)
        possible = sum(operation.kind == "incr" and operation.outcome != NOT_DONE for operation in self.operations)
        for operation in self.operations:
            value = operation.result if operation.kind == "incr" else operation.value
            if operation.outcome == OK and value is not None and value > possible:
                self._fail("duplicate-write", "the counter is higher than the number of increments", operation)
            if operation.outcome == OK and operation.kind == "get":
                sure = sum(other.version <= operation.version for other in increments)  # type: ignore[operator]
                if (value or 0) < sure:
                    self._fail("lost-write", "a read does not include an acknowledged increment", operation)
        self._check_growth()

    def _check_growth(self) -> None:
        """Check that the value grows with the version, so that no increment is lost that only a read has shown."""
        seen = [
            (
                operation.version or 0,
                (operation.result if operation.kind == "incr" else operation.value) or 0,
                operation,
            )
            for operation in self.operations
            if operation.outcome == OK and operation.existed
        ]
        seen.sort(key=lambda entry: entry[:2])
        for (version, value, operation), (next_version, next_value, later) in itertools.pairwise(seen):
            if (version < next_version) != (value < next_value):
                self._fail("lost-write", "the counter does not grow with its version", operation, later)


class AppendCheck(KeyCheck):
    """Checks a key to which unique words are appended."""

    def run(self) -> None:
        """Check that each word occurs once, in version order."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        appends = [operation for operation in self.operations if operation.kind == "append"]
        done = sorted(
            (operation for operation in appends if operation.outcome == OK),
            key=lambda operation: operation.version or 0,
        )
        denied = {operation.value: operation for operation in appends if operation.outcome == NOT_DONE}
        reads = []
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK:
                continue
            words = (read.value or "").split()
            if len(set(words)) < len(words):
                self._fail("duplicate-write", "a word was appended twice", read)
            for word in words:
                if word in denied:
                    self._fail(
                        "failed-write-applied",
                        "a read includes an append that was reported as not done",
                        read,
                        denied[word],
                    )
            sure = [operation.value for operation in done if operation.version <= read.version]  # type: ignore[operator]
            if [word for word in words if word in set(sure)] != sure:
                self._fail("lost-write", "acknowledged words are missing or out of order", read)
            reads.append(read)
        reads.sort(key=lambda read: read.version or 0)
        for read, later in itertools.pairwise(reads):
            if not (later.value or "").startswith(read.value or ""):
                self._fail("lost-write", "words that were read are missing from a later version", read, later)


class ExpiryCheck(KeyCheck):
    """Checks a key that is put and touched, with and without a TTL."""

    def run(self) -> None:
        """Check that no entry is returned long after its expiry, and that none is missing before it."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        first_ms: dict[Any, float] = {}
        """Value -> start time of the first write of that value that may have been applied."""
        for operation in self.operations:
            if operation.kind == "put" and operation.outcome != NOT_DONE:
                first_ms[operation.value] = min(operation.start_ms, first_ms.get(operation.value, operation.start_ms))
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK or read.from_watch:
                continue
            if read.value is None:
                self._check_missing(read)
                continue
            if first_ms.get(read.value, float("inf")) > read.end_ms:
                self._fail("phantom-read", "a read returned a value that had not been written", read)
            writer = self._ttl_setter(self.writer_of.get(read.version or 0))
            if writer is None or read.stale or not writer.ttl_ms:
                continue
            if read.start_ms > writer.end_ms + writer.ttl_ms / MIN_CLOCK_RATE + CLOCK_SKEW_MS:
                self._fail("late-expiry", "a read returned a value long after its expiry", read, writer)

    def _ttl_setter(self, write: Operation | None) -> Operation | None:
        """Return the write that set the expiry of the entry written by `write`, or None if it is unknown."""
        while write is not None and write.keeps_ttl and write.saw:
            write = self.writer_of.get(write.saw)
        return write

    def _check_missing(self, read: Operation) -> None:
        """Check that an entry that a read did not find was deleted or may have expired."""
        before = [operation for operation in self.writer_of.values() if operation.end_ms < read.start_ms]
        last = self._ttl_setter(max(before, key=lambda operation: operation.version or 0, default=None))
        if last is None or last.kind == "delete" or read.stale:
            return
        for operation in self.operations:
            if operation.kind == "get" or operation.outcome == NOT_DONE:
                continue  # it has written nothing
            if operation.start_ms > read.end_ms or operation.client == EXPIRED:
                continue
            if operation is not last and not operation.may_reach((last.version or 0) + 1):
                continue
            if operation.kind == "delete" or (
                operation.ttl_ms
                and operation.start_ms + operation.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS <= read.end_ms
            ):
                return
        self._fail("early-expiry", "an entry is missing before its expiry", read, last)


class ExpiringCounterCheck(KeyCheck):
    """Checks a counter that expires. An increment with a TTL may create it; one without a TTL must not."""

    def run(self) -> None:
        """Check that each increment counts once, and that the counter keeps the TTL with which it was created."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        expiries = [operation.version or 0 for operation in self.operations if operation.client == EXPIRED]
        unknown = sum(operation.kind == "incr" and operation.outcome == UNKNOWN for operation in self.operations)
        done = [self.writer_of[version] for version in sorted(self.writer_of)]
        for operation, other in itertools.pairwise(done):
            step = other.result - operation.result
            if step > 1 + unknown:
                self._fail("duplicate-write", "an increment was counted twice", operation, other)
            if step < 1 and not any((operation.version or 0) < version < (other.version or 0) for version in expiries):
                self._fail("lost-write", "an increment did not raise the counter", operation, other)
        for creator in (operation for operation in done if operation.result == 1):
            if not creator.ttl_ms:
                self._fail("wrong-result", "an increment without a TTL created a counter", creator)
            self._check_lifetime(creator, expiries)
        for operation in self.operations:
            may_create = operation.kind == "incr" and operation.ttl_ms
            if may_create and operation.outcome == OK and not operation.existed:
                self._fail("wrong-result", "an increment with a TTL did not create a missing counter", operation)

    def _check_lifetime(self, creator: Operation, expiries: list[int]) -> None:
        first = creator.version or 0
        end = min((version for version in expiries if version > first), default=float("inf"))
        for operation in self.operations:
            if operation.outcome != OK or operation.start_ms <= creator.end_ms:
                continue
            if operation.stale or operation.from_watch:  # these may show an earlier state
                continue
            found = (
                operation.value is not None if operation.kind == "get" else operation.existed and operation.result > 1
            )
            if not found and operation.end_ms < creator.start_ms + creator.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS:
                self._fail("early-expiry", "a counter is missing before its expiry", operation, creator)
            is_late = operation.start_ms > creator.end_ms + creator.ttl_ms / MIN_CLOCK_RATE + CLOCK_SKEW_MS
            if found and is_late and (operation.version or 0) < end:
                self._fail("late-expiry", "a counter was returned long after its expiry", operation, creator)


CHECKS: dict[str, type[KeyCheck]] = {
    EXPIRING_COUNTER: ExpiringCounterCheck,
    COUNTER: CounterCheck,
    LOG: AppendCheck,
    EXPIRING: ExpiryCheck,
    LOADED: ExpiryCheck,
}
"""Prefix of a key -> its check. The first prefix that matches applies."""


def check_class_of(key: str) -> type[KeyCheck]:
    """Return the check that the prefix of a key selects."""
    return next((check for prefix, check in CHECKS.items() if key.startswith(prefix)), KeyCheck)
