"""Check that the history of client operations in a run is linearizable.

The simulator and the chaos test share this checker. The versions of a key order its writes totally, so the check is a
single pass in real-time order instead of a search. A history passes if these conditions hold for each key:

1. Each value was written under only one version (a retry took effect once), and each version wrote one value.
2. No read returns a write that was reported as not done.
3. No operation returns a version older than one that was returned or acknowledged before the operation began, and an
   acknowledged write is newer than all of those. Stale reads are exempt.
4. If a write reports what it replaced, no other write lies between the two.

The values of a run are unique, so a read identifies its write. A read of a missing key may return version 0 (the key
was never written, or its tombstone was dropped). It then counts as a read of the oldest delete that it could have seen.

Some keys have additional checks, which are selected by the prefix of the key:

- Counters are only incremented by one. Each increment must count once, however often it was retried.
- Logs only have words appended. Each word must occur once, in version order.
- Expiring keys must not be returned long after their expiry or be missing before it. Expiries and evictions enter the
  history as deletes with an unknown outcome, at the time when a primary decides on them.
- Keys loaded from a dump are checked like expiring keys, because some of them expire, and because a repeated load
  writes the same value twice.
- Expiring counters restart at 1 only after an expiry, and only through an increment with a TTL. Later increments do not
  change the expiry.

A write that was acknowledged early (SAFETY 27) may be lost. If a client reads it, it was not lost, and it counts as
acknowledged from the time of the early acknowledgement.

A watch must deliver each version committed between its first and last tokens exactly once, in order. A delivered event
counts as a read of a committed version.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zkv.checkers.violations import Violation
from zkv.core import operations
from zkv.core.protocol import wire

CONTEXT_BEFORE = 12
CONTEXT_AFTER = 6
"""How many operations on the key are printed before and after those that violate a rule."""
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
MAX_CLOCK_RATE, MIN_CLOCK_RATE = 1.25, 0.85
"""Highest and lowest rate of cluster time at a node, given the simulator's clocks and drift margin."""
CLOCK_SKEW_MS = 700.0
"""Largest accepted difference between the cluster times of two nodes."""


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
            kinds = {
                EXPIRING_COUNTER: _ExpiringCounterCheck,
                COUNTER: _CounterCheck,
                LOG: _AppendCheck,
                EXPIRING: _ExpiryCheck,
                LOADED: _ExpiryCheck,
            }
            check = next((kind for name, kind in kinds.items() if key.startswith(name)), _KeyCheck)
            check(self.operations[key]).run()

        for scan in self.scans:
            self._check_scan(scan)

    def check_watches(self, shard_of: Callable[[str], int]) -> None:
        """Raise `Violation` unless each watch delivered every write exactly once, in order."""
        done: dict[int, dict[int, Operation]] = defaultdict(dict)
        for key, found in self.operations.items():
            for operation in found:
                if (
                    operation.kind != "get"
                    and operation.outcome == OK
                    and operation.existed
                    and operation.client != MANAGER
                ):
                    done[shard_of(key)][operation.version or 0] = operation
        for watched in self.watches:
            versions = [event.version for event in watched.events]
            if versions != sorted(set(versions)) or (versions and versions[0] <= watched.first_token):
                raise Violation("wrong-watch", f"a watch delivered versions twice or out of order: {watched}")
            delivered = {event.version: event for event in watched.events}
            for version, operation in done[watched.shard].items():
                if not (
                    watched.first_token < version <= watched.last_token and operation.key.startswith(watched.prefix)
                ):
                    continue
                if version not in delivered:
                    raise Violation("wrong-watch", f"a watch did not deliver {operation}: {watched}")
                event = delivered[version]
                if event.key != operation.key or (operation.kind == "put" and event.value != operation.value):
                    raise Violation(
                        "wrong-watch", f"a watch delivered the wrong key or value, {event}, for {operation}"
                    )
                if (event.kind == wire.PUT_EVENT) == (operation.kind == "delete"):
                    raise Violation(
                        "wrong-watch", f"a watch delivered the wrong kind of event, {event}, for {operation}"
                    )

    def _check_scan(self, scan: Scan) -> None:
        """Check that a scan returned each key that existed throughout, none twice, and only written keys."""
        for key in scan.seen:
            if scan.seen.count(key) > 1:
                raise Violation("wrong-scan", f"a scan returned {key} twice: {scan}")
            written = (operation for operation in self.operations[key] if operation.kind not in ("get", "delete"))
            if not any(operation.start_ms <= scan.end_ms for operation in written):
                raise Violation("wrong-scan", f"a scan returned {key}, which was never written: {scan}")
        for key, found in self.operations.items():
            if key.startswith(MAY_EXPIRE):
                continue
            if key not in scan.seen and self._exists_throughout(found, scan):
                raise Violation("wrong-scan", f"a scan missed {key}: {scan}")

    def _exists_throughout(self, operations: list[Operation], scan: Scan) -> bool:
        """Return whether the key with these operations certainly existed during the whole scan."""
        written = [
            operation.version or 0
            for operation in operations
            if operation.kind not in ("get", "delete")
            and operation.outcome == OK
            and operation.existed
            and operation.end_ms < scan.start_ms
        ]
        return bool(written) and all(
            operation.start_ms > scan.end_ms
            or (operation.outcome == OK and (not operation.existed or (operation.version or 0) < max(written)))
            for operation in operations
            if operation.kind == "delete" and operation.outcome != NOT_DONE
        )

    def count(self) -> int:
        """Return the number of operations with the outcome `OK`."""
        return sum(operation.outcome == OK for operations in self.operations.values() for operation in operations)


class _KeyCheck:
    """Checks the operations on one ordinary key."""

    def __init__(self, operations: list[Operation]) -> None:
        self.operations = operations
        self.resets = [operation.version for operation in operations if operation.client == MANAGER]
        self.version_of: dict[Any, int] = {}
        self.writer_of: dict[int, Operation] = {}

    def run(self) -> None:
        """Check the four conditions in the module's docstring."""
        self._collect_writes()
        self._check_reads()
        self._check_order()
        self._check_replaced()

    def _fail(self, kind: str, text: str, *concerned: Operation) -> None:
        places = [
            place
            for place, operation in enumerate(self.operations)
            if any(operation is involved for involved in concerned)
        ]
        first, last = max(0, min(places) - CONTEXT_BEFORE), max(places) + CONTEXT_AFTER
        context = "\n".join(
            f"    {'>' if first + place in places else ' '} {operation}"
            for place, operation in enumerate(self.operations[first:last])
        )
        raise Violation(kind, f"key {self.operations[0].key}: {text}\n{context}")

    def _confirm_early_acks(self) -> None:
        """Treat each write that was acknowledged early and later read as complete at its early acknowledgement."""
        read = {
            operation.version for operation in self.operations if operation.kind == "get" and operation.outcome == OK
        }
        for operation in self.operations:
            if operation.early_ack is not None and operation.early_ack[1] in read:
                (operation.end_ms, operation.version), operation.outcome = operation.early_ack, OK

    def _collect_writes(self) -> None:
        self._confirm_early_acks()
        for operation in self.operations:
            if operation.kind != "get" and operation.outcome == OK and operation.existed:
                assert operation.version is not None
                other = self.writer_of.get(operation.version)
                if other is not None:
                    self._fail("version-conflict", "two writes have the same version", operation, other)
                self.writer_of[operation.version] = operation
                if operation.kind == "put":
                    self.version_of[operation.value] = operation.version

    def _check_reads(self) -> None:
        by_value = {operation.value: operation for operation in self.operations if operation.kind == "put"}
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK or read.value is None:
                continue
            assert read.version is not None
            write = by_value.get(read.value)
            if write is None:
                self._fail("phantom-read", "a read returned a value that was never written", read)
                return
            if write.outcome == NOT_DONE:
                self._fail("failed-write-applied", "a read returned a write that was reported as not done", read, write)
            if write.start_ms > read.end_ms:
                self._fail("phantom-read", "a read returned a value before it was written", read, write)
            version = self.version_of.setdefault(read.value, read.version)
            if version != read.version and self._incarnation(version) == self._incarnation(read.version):
                self._fail("duplicate-write", "one write took effect under two versions", read, write)
            writer = self.writer_of.setdefault(read.version, write)
            if writer is not write:
                self._fail("version-conflict", "two writes have the same version", read, write, writer)

    def _incarnation(self, version: int) -> int:
        """Return how many resets precede a version. A reset discards sessions, so a retry may be applied again."""
        return sum(reset is not None and reset <= version for reset in self.resets)

    def _check_order(self) -> None:
        """Check condition 3, visiting the operations in the order in which they started.

        `shown` is the newest version of all operations that had finished by then.
        """
        done = [operation for operation in self.operations if operation.outcome == OK and not operation.stale]
        events = [operation for operation in done if operation.from_watch]
        ends = sorted(done, key=lambda operation: operation.end_ms)
        shown, last, position = 0, None, 0
        effective: dict[int, int] = {id(event): event.version or 0 for event in events}
        for operation in sorted(done, key=lambda operation: operation.start_ms):
            if operation.from_watch:
                continue  # a watch event raises `shown`, but may itself be older
            while position < len(ends) and ends[position].end_ms < operation.start_ms:
                version = effective[id(ends[position])]
                if version > shown:
                    shown, last = version, ends[position]
                position += 1
            version = self._effective_version(operation, shown)
            effective[id(operation)] = version
            writes = operation.kind != "get" and operation.existed
            if version < shown or (writes and version == shown):
                later = (other for other in done if other.start_ms > operation.start_ms and not other.from_watch)
                concerned = operation, *([last] if last else [])
                if any(other.version == shown for other in later):
                    self._fail("stale-read", "an operation went back to an older version", *concerned)
                self._fail("lost-write", "the version decreased, and the newer one was never seen again", *concerned)

    def _effective_version(self, operation: Operation, shown: int) -> int:
        """Return the version that an operation observed, or for a missing key that of a possible delete.

        Return -1, which fails the check, if the key is missing although no delete can explain it.
        """
        assert operation.version is not None
        missing = operation.value is None if operation.kind == "get" else not operation.existed
        if operation.kind in ("put", "touch") and missing and not operation.version:
            return shown  # a condition that fails on a missing key does not tell since when it is missing
        if not missing or operation.version:
            return operation.version
        if not shown:
            return 0
        candidates = [
            other.version
            for other in self.operations
            if other.kind == "delete"
            and other.existed
            and other.version is not None
            and other.outcome == OK
            and other.version >= shown
            and other.start_ms <= operation.end_ms
        ]
        unknown = any(
            other.kind == "delete" and other.outcome == UNKNOWN and other.start_ms <= operation.end_ms
            for other in self.operations
        )
        return shown if unknown else min(candidates, default=-1)

    def _check_replaced(self) -> None:
        """Check condition 4: no other write lies between a write and the version that it replaced."""
        versions = sorted(self.writer_of)
        lost_deletes = [
            operation for operation in self.operations if operation.kind == "delete" and operation.outcome == UNKNOWN
        ]
        for write in self.operations:
            if write.outcome != OK or not write.existed or write.saw is NOT_REPORTED or write.version is None:
                continue
            before = [version for version in versions if version < write.version]
            if not before or self._incarnation(before[-1]) != self._incarnation(write.version):
                continue
            last = self.writer_of[before[-1]]
            if write.saw is None or write.saw == 0:
                covered = any(delete.start_ms <= write.end_ms for delete in lost_deletes)
                if last.kind == "put" and not covered:
                    self._fail("lost-write", "a write found no entry although the key existed", write, last)
                continue
            seen = write.saw if isinstance(write.saw, int) else self.version_of.get(write.saw)
            if seen is not None and seen < before[-1]:
                self._fail(
                    "lost-write", "another write lies between a write and the version that it replaced", write, last
                )


class _CounterCheck(_KeyCheck):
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


class _AppendCheck(_KeyCheck):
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


class _ExpiryCheck(_KeyCheck):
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
            if (
                operation.kind == "get"
                or operation.outcome == NOT_DONE
                or operation.start_ms > read.end_ms
                or operation.client == EXPIRED
            ):
                continue
            if operation is not last and operation.outcome == OK and (operation.version or 0) <= (last.version or 0):
                continue
            if operation.kind == "delete" or (
                operation.ttl_ms
                and operation.start_ms + operation.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS <= read.end_ms
            ):
                return
        self._fail("early-expiry", "an entry is missing before its expiry", read, last)


class _ExpiringCounterCheck(_KeyCheck):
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
            if operation.kind == "incr" and operation.outcome == OK and operation.ttl_ms and not operation.existed:
                self._fail("wrong-result", "an increment with a TTL did not create a missing counter", operation)

    def _check_lifetime(self, creator: Operation, expiries: list[int]) -> None:
        first = creator.version or 0
        end = min((version for version in expiries if version > first), default=float("inf"))
        for operation in self.operations:
            if (
                operation.outcome != OK
                or operation.stale
                or operation.from_watch
                or operation.start_ms <= creator.end_ms
            ):
                continue
            found = (
                operation.value is not None if operation.kind == "get" else operation.existed and operation.result > 1
            )
            if not found and operation.end_ms < creator.start_ms + creator.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS:
                self._fail("early-expiry", "a counter is missing before its expiry", operation, creator)
            is_late = operation.start_ms > creator.end_ms + creator.ttl_ms / MIN_CLOCK_RATE + CLOCK_SKEW_MS
            if found and is_late and (operation.version or 0) < end:
                self._fail("late-expiry", "a counter was returned long after its expiry", operation, creator)
