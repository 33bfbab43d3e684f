"""The history of a run, and the proof that it is linearizable.

The versions of a key are a total order of its writes, so the check is a single pass in real-time order instead of a
search. A history passes if, for each key,

1. each value was written under one version only (a retry took effect once), and each version wrote one value;
2. a write that was reported as not done was never seen;
3. no operation shows a version older than one that was shown, or acknowledged, before it began; and an acknowledged
   write is newer than everything shown before it began (except for reads that may be stale);
4. what a write says it replaced is what came just before it: no other write lies between.

The values of a run are unique, so a read names its write. A read that finds nothing may show version 0 (never written,
or the tombstone is forgotten): it then counts as a read of the oldest delete that is possible.

Three kinds of keys have checks of their own: counters, which are only incremented by one (each increment counts once,
whatever was retried), logs, to which words are only appended (each word is there once, in order), and keys that expire
(none is shown long after its time, none is missing before it). Expiries and evictions are in the history as deletes
that may have been done, at the time at which a primary decides on them. Keys from a dump are checked like those that
expire: some do, and their values are not unique, as a load may be repeated.

Counters that expire begin again at 1 only after an expiry, and only by an increment with a time to live. Later
increments do not change when they expire.

A write that was acknowledged early (SAFETY 27) may be lost. If a client has read it, it was not lost, and counts as
acknowledged from that early moment on.

A watch reports each version that was committed between its start and its end once, in order. What it reports is
committed, as if it had been read.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zkv.core import operations
from zkv.core.protocol import wire

CONTEXT_BEFORE = 12
CONTEXT_AFTER = 6
"""How many operations on the key are printed before and after a violation."""
OK = "ok"
UNKNOWN = "unknown"
MANAGER = "manager"
EXPIRED, EVICTED = "expired", "evicted"
"""Stand for the client in deletes that no client asked for."""
NOT_DONE = "not done"
NOT_REPORTED: Any = ("nothing is said",)
COUNTER, LOG, EXPIRING, LOADED = "count", "log", "ttl", "load"
"""Prefixes of counters, logs, keys that expire, and keys that are loaded from dumps."""
EXPIRING_COUNTER = EXPIRING + "-count"
MAY_EXPIRE = (EXPIRING, LOADED)
MAX_CLOCK_RATE, MIN_CLOCK_RATE = 1.25, 0.85
"""Highest and lowest rate of cluster time at a node, with the clocks and the margin of the simulation."""
CLOCK_SKEW_MS = 700.0
"""By how much the cluster time of two nodes may differ."""


@dataclass
class Operation:
    """One operation on one key, as a client saw it."""

    client: str
    kind: str
    """put, get, delete; incr on counters, append on logs"""
    key: str
    start_ms: float
    value: Any = None
    """What was written, or read (None: nothing there)."""
    end_ms: float = float("inf")
    outcome: str = UNKNOWN
    version: int | None = None
    existed: bool = True
    """Of a write: whether it changed something. A failed condition and a delete of a missing key did not."""
    stale: bool = False
    """Whether a read may show an old value."""
    saw: Any = NOT_REPORTED
    """Of a write that says what it replaced: the value (None: nothing), or the version."""
    result: Any = None
    """What incr and append return."""
    ttl_ms: float = 0.0
    """Of a put, a touch, or an increment that may create the entry: how long the entry lives; 0: for ever."""
    keeps_ttl: bool = False
    """Of a put: whether the entry keeps the expiry of the version that it replaced."""
    early_ack: tuple[float, int] | None = None
    """Of a write that was acknowledged early: when, and its version."""
    from_watch: bool = False
    """Whether a read is an event of a watch. Its version is committed by then, and may have been replaced."""

    def __str__(self) -> str:
        version = "?" if self.version is None else f"{self.version >> 40}.{self.version & ((1 << 40) - 1)}"
        return (
            f"{self.start_ms:9.1f}–{self.end_ms:9.1f} {self.client} {self.kind} {self.key} "
            f"value={self.value} version={version} {self.outcome}{'' if self.existed else ' (missing)'}"
        )


def replaced_value(op: int, operand: int | None, value: Any) -> Any:
    """What a write has replaced, according to its answer: `Operation.saw`."""
    if operations.TABLE[op].result == operations.PREVIOUS_VALUE:
        return value
    if op == operations.PUT_IF_ABSENT:
        return None
    return operand if op in operations.COMPARING else NOT_REPORTED


class Violation(AssertionError):
    """A promise was broken."""


class WatchEvent(NamedTuple):
    """An event that a watch has reported."""

    version: int
    kind: int
    key: str
    value: Any


@dataclass
class WatchSpan:
    """What a watch has reported of one shard since it began, or began anew because the history was gone."""

    shard: int
    first_token: int
    """The first token."""
    last_token: int
    """Last token."""
    events: list[WatchEvent] = field(default_factory=list)


@dataclass
class Scan:
    """A walk through all keys."""

    start_ms: float
    seen: list[str] = field(default_factory=list)
    end_ms: float = float("inf")


@dataclass
class History:
    """All operations of a run, by key."""

    operations: dict[str, list[Operation]] = field(default_factory=lambda: defaultdict(list))
    scans: list[Scan] = field(default_factory=list)
    """Walks that were completed."""
    watches: list[WatchSpan] = field(default_factory=list)

    def record_removal(self, key: str, version: int, now_ms: float, *, expired: bool) -> None:
        """Note that a primary has decided to expire or evict a key. That may never be committed."""
        client = EXPIRED if expired else EVICTED
        self.operations[key].append(Operation(client, "delete", key, now_ms, outcome=UNKNOWN, version=version))

    def begin(self, client: str, kind: str, key: str, value: Any, now_ms: float) -> Operation:
        """Note a client's operation."""
        operation = Operation(client, kind, key, now_ms, value)
        self.operations[key].append(operation)
        return operation

    def reset(self, key: str, version: int, now_ms: float) -> None:
        """Note that the key's shard was created anew, empty: a delete that the manager decided on (SAFETY 33).

        `version` is below all that are made afterwards. Older ones may not be shown from now on: all nodes that had
        them are dead.
        """
        self.operations[key].append(Operation(MANAGER, "delete", key, now_ms, None, now_ms, OK, version))

    def check(self) -> None:
        """Raise `Violation` with the operations concerned unless every key's history is linearizable."""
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
        """Raise `Violation` unless each watch was told of everything once, in order."""
        done: dict[int, dict[int, Operation]] = defaultdict(dict)
        for key, found in self.operations.items():
            for one in found:
                if one.kind != "get" and one.outcome == OK and one.existed and one.client != MANAGER:
                    done[shard_of(key)][one.version or 0] = one
        for watched in self.watches:
            versions = [event.version for event in watched.events]
            if versions != sorted(set(versions)) or (versions and versions[0] <= watched.first_token):
                raise Violation(f"a watch was told of versions twice, or out of order: {watched}")
            delivered = {event.version: event for event in watched.events}
            for version, one in done[watched.shard].items():
                if not watched.first_token < version <= watched.last_token:
                    continue
                if version not in delivered:
                    raise Violation(f"a watch was not told of {one}: {watched}")
                event = delivered[version]
                if event.key != one.key or (one.kind == "put" and event.value != one.value):
                    raise Violation(f"a watch was told {event} of {one}")
                if (event.kind == wire.PUT_EVENT) == (one.kind == "delete"):
                    raise Violation(f"a watch was told {event} of {one}")

    def _check_scan(self, scan: Scan) -> None:
        """Check that a scan saw each key that existed throughout, none twice, and none that nobody wrote."""
        for key in scan.seen:
            if scan.seen.count(key) > 1:
                raise Violation(f"a scan saw {key} twice: {scan}")
            written = (one for one in self.operations[key] if one.kind not in ("get", "delete"))
            if not any(one.start_ms <= scan.end_ms for one in written):
                raise Violation(f"a scan saw {key}, which nobody had written: {scan}")
        for key, found in self.operations.items():
            if key.startswith(MAY_EXPIRE):
                continue
            if key not in scan.seen and self._exists_throughout(found, scan):
                raise Violation(f"a scan missed {key}: {scan}")

    def _exists_throughout(self, operations: list[Operation], scan: Scan) -> bool:
        """Whether a key certainly existed during the whole scan."""
        written = [
            one.version or 0
            for one in operations
            if one.kind not in ("get", "delete") and one.outcome == OK and one.existed and one.end_ms < scan.start_ms
        ]
        return bool(written) and all(
            one.start_ms > scan.end_ms or (one.outcome == OK and (not one.existed or (one.version or 0) < max(written)))
            for one in operations
            if one.kind == "delete" and one.outcome != NOT_DONE
        )

    def count(self) -> int:
        """How many operations have the outcome `OK`."""
        return sum(operation.outcome == OK for operations in self.operations.values() for operation in operations)


class _KeyCheck:
    """Checks one key."""

    def __init__(self, operations: list[Operation]) -> None:
        self.operations = operations
        self.resets = [operation.version for operation in operations if operation.client == MANAGER]
        self.version_of: dict[Any, int] = {}
        self.writer_of: dict[int, Operation] = {}

    def run(self) -> None:
        """Check all rules of the module's docstring."""
        self._collect_writes()
        self._check_reads()
        self._check_order()
        self._check_replaced()

    def _fail(self, text: str, *concerned: Operation) -> None:
        places = [
            place for place, operation in enumerate(self.operations) if any(operation is one for one in concerned)
        ]
        first, last = max(0, min(places) - CONTEXT_BEFORE), max(places) + CONTEXT_AFTER
        context = "\n".join(
            f"    {'>' if first + place in places else ' '} {operation}"
            for place, operation in enumerate(self.operations[first:last])
        )
        raise Violation(f"key {self.operations[0].key}: {text}\n{context}")

    def _confirm_early_acks(self) -> None:
        """A write that was acknowledged early and then read is committed: it counts as done at its acknowledgement."""
        read = {one.version for one in self.operations if one.kind == "get" and one.outcome == OK}
        for one in self.operations:
            if one.early_ack is not None and one.early_ack[1] in read:
                (one.end_ms, one.version), one.outcome = one.early_ack, OK

    def _collect_writes(self) -> None:
        self._confirm_early_acks()
        for operation in self.operations:
            if operation.kind != "get" and operation.outcome == OK and operation.existed:
                assert operation.version is not None
                other = self.writer_of.get(operation.version)
                if other is not None:
                    self._fail("two writes share a version", operation, other)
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
                self._fail("a value was read that nobody wrote", read)
                return
            if write.outcome == NOT_DONE:
                self._fail("a write that was reported as not done was read", read, write)
            if write.start_ms > read.end_ms:
                self._fail("a value was read before it was written", read, write)
            version = self.version_of.setdefault(read.value, read.version)
            if version != read.version and self._incarnation(version) == self._incarnation(read.version):
                self._fail("one write took effect under two versions", read, write)
            writer = self.writer_of.setdefault(read.version, write)
            if writer is not write:
                self._fail("two writes share a version", read, write, writer)

    def _incarnation(self, version: int) -> int:
        """How many resets came before a version. After a reset a retry is not recognised, and is done again."""
        return sum(reset is not None and reset <= version for reset in self.resets)

    def _check_order(self) -> None:
        """Check rule 3 in the order of starts. `shown`: the newest version of all that had ended by then."""
        done = [operation for operation in self.operations if operation.outcome == OK and not operation.stale]
        events = [operation for operation in done if operation.from_watch]
        ends = sorted(done, key=lambda operation: operation.end_ms)
        shown, last, position = 0, None, 0
        effective: dict[int, int] = {id(event): event.version or 0 for event in events}
        for operation in sorted(done, key=lambda operation: operation.start_ms):
            if operation.from_watch:
                continue  # an event raises `shown`, and may itself be older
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
                again = any(other.version == shown for other in later)
                text = "went back in time" if again else "went back in time, and the newer version was not seen again"
                self._fail(text, operation, *([last] if last else []))

    def _effective_version(self, operation: Operation, shown: int) -> int:
        """The version that an operation shows. If it found nothing and names none, that of a possible delete."""
        assert operation.version is not None
        missing = operation.value is None if operation.kind == "get" else not operation.existed
        if operation.kind in ("put", "touch") and missing and not operation.version:
            return shown  # a condition failed on a missing key: it does not say since when it is missing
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
        """Check rule 4: no other write lies between a write and what it replaced."""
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
                    self._fail("a write says that it found nothing, and something was there", write, last)
                continue
            seen = write.saw if isinstance(write.saw, int) else self.version_of.get(write.saw)
            if seen is not None and seen < before[-1]:
                self._fail("another write lies between one and what it says it replaced", write, last)


class _CounterCheck(_KeyCheck):
    """A key that is only incremented, by one."""

    def run(self) -> None:
        """Each increment counts once."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return  # it was reset in between
        increments = [one for one in self.operations if one.kind == "incr" and one.outcome == OK]
        increments.sort(key=lambda one: one.version or 0)
        for one, other in itertools.pairwise(increments):
            if one.result >= other.result:
                self._fail("an increment did not count", one, other)
        possible = sum(one.kind == "incr" and one.outcome != NOT_DONE for one in self.operations)
        for one in self.operations:
            value = one.result if one.kind == "incr" else one.value
            if one.outcome == OK and value is not None and value > possible:
                self._fail("an increment counted twice, or one that was reported as not done", one)
            if one.outcome == OK and one.kind == "get":
                sure = sum(other.version <= one.version for other in increments)  # type: ignore[operator]
                if (value or 0) < sure:
                    self._fail("an acknowledged increment is not counted", one)


class _AppendCheck(_KeyCheck):
    """A key that words are only appended to, each once."""

    def run(self) -> None:
        """Each word is there once, in the order of versions."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        appends = [one for one in self.operations if one.kind == "append"]
        done = sorted((one for one in appends if one.outcome == OK), key=lambda one: one.version or 0)
        denied = {one.value: one for one in appends if one.outcome == NOT_DONE}
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK:
                continue
            words = (read.value or "").split()
            if len(set(words)) < len(words):
                self._fail("a word was appended twice", read)
            for word in words:
                if word in denied:
                    self._fail("a word was appended by a write that was reported as not done", read, denied[word])
            sure = [one.value for one in done if one.version <= read.version]  # type: ignore[operator]
            if [word for word in words if word in set(sure)] != sure:
                self._fail("acknowledged words are missing, or in another order", read)


class _ExpiryCheck(_KeyCheck):
    """A key that is put, and touched, with and without a time to live."""

    def run(self) -> None:
        """No entry is shown long after it expired, and none is missing before."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        first_ms: dict[Any, float] = {}
        """Value -> start of the first write of it that may have been done."""
        for one in self.operations:
            if one.kind == "put" and one.outcome != NOT_DONE:
                first_ms[one.value] = min(one.start_ms, first_ms.get(one.value, one.start_ms))
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK or read.from_watch:
                continue
            if read.value is None:
                self._check_missing(read)
                continue
            if first_ms.get(read.value, float("inf")) > read.end_ms:
                self._fail("a value was read that nobody had written", read)
            writer = self._ttl_setter(self.writer_of.get(read.version or 0))
            if writer is None or read.stale or not writer.ttl_ms:
                continue
            if read.start_ms > writer.end_ms + writer.ttl_ms / MIN_CLOCK_RATE + CLOCK_SKEW_MS:
                self._fail("a value was read long after it had expired", read, writer)

    def _ttl_setter(self, write: Operation | None) -> Operation | None:
        """Return the write that set the expiry of the entry which `write` left; None if it is not known."""
        while write is not None and write.keeps_ttl and write.saw:
            write = self.writer_of.get(write.saw)
        return write

    def _check_missing(self, read: Operation) -> None:
        """Check that a missing entry was deleted, or may have expired."""
        before = [one for one in self.writer_of.values() if one.end_ms < read.start_ms]
        last = self._ttl_setter(max(before, key=lambda one: one.version or 0, default=None))
        if last is None or last.kind == "delete" or read.stale:
            return
        for one in self.operations:
            if one.kind == "get" or one.outcome == NOT_DONE or one.start_ms > read.end_ms or one.client == EXPIRED:
                continue
            if one is not last and one.outcome == OK and (one.version or 0) <= (last.version or 0):
                continue
            if one.kind == "delete" or (
                one.ttl_ms and one.start_ms + one.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS <= read.end_ms
            ):
                return
        self._fail("an entry is missing that had not expired", read, last)


class _ExpiringCounterCheck(_KeyCheck):
    """A key that is incremented by one. An increment with a time to live may create it, and one without may not."""

    def run(self) -> None:
        """Each increment counts once, and the counter lives as long as the increment that created it said."""
        self._collect_writes()
        self._check_order()
        if self.resets:
            return
        expiries = [one.version or 0 for one in self.operations if one.client == EXPIRED]
        unknown = sum(one.kind == "incr" and one.outcome == UNKNOWN for one in self.operations)
        done = [self.writer_of[version] for version in sorted(self.writer_of)]
        for one, other in itertools.pairwise(done):
            step = other.result - one.result
            if step > 1 + unknown:
                self._fail("an increment counted twice", one, other)
            if step < 1 and not any((one.version or 0) < version < (other.version or 0) for version in expiries):
                self._fail("an increment did not count", one, other)
        for creator in (one for one in done if one.result == 1):
            if not creator.ttl_ms:
                self._fail("an increment created a counter that it must not create", creator)
            self._check_lifetime(creator, expiries)
        for one in self.operations:
            if one.kind == "incr" and one.outcome == OK and one.ttl_ms and not one.existed:
                self._fail("an increment did not create a missing counter", one)

    def _check_lifetime(self, creator: Operation, expiries: list[int]) -> None:
        first = creator.version or 0
        end = min((version for version in expiries if version > first), default=float("inf"))
        for one in self.operations:
            if one.outcome != OK or one.stale or one.from_watch or one.start_ms <= creator.end_ms:
                continue
            found = one.value is not None if one.kind == "get" else one.existed and one.result > 1
            if not found and one.end_ms < creator.start_ms + creator.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS:
                self._fail("a counter is missing that had not expired", one, creator)
            is_late = one.start_ms > creator.end_ms + creator.ttl_ms / MIN_CLOCK_RATE + CLOCK_SKEW_MS
            if found and is_late and (one.version or 0) < end:
                self._fail("a counter was seen long after it had expired", one, creator)
