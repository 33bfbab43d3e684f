"""Check that the operations on one key are linearizable.

The versions of a key order its writes totally, so the check is a single pass in real-time order instead of a search. A
history passes if these conditions hold for each key:

1. Each value was written under only one version (a retry took effect once), and each version wrote one value.
2. No read returns a write that was reported as not done.
3. No operation returns a version older than one that was returned or acknowledged before the operation began, and an
   acknowledged write is newer than all of those. Stale reads are exempt.
4. If a write reports what it replaced, no other write lies between the two.

The values of a run are unique, so a read identifies its write. A read of a missing key may return version 0 (the key
was never written, or its tombstone was dropped). It then counts as a read of the oldest delete that it could have seen.

A write that was acknowledged early (SAFETY 27) may be lost. If a client reads it, it was not lost, and it counts as
acknowledged from the time of the early acknowledgement.

A put of an atomic batch can be acknowledged without its version. It then takes the version under which it was read. If
it was never read, it lies just after the newest version that was known when it began, so that no operation that begins
after its acknowledgement may observe that version again.

A delete with an unknown outcome explains one disappearance of the key. An expiry or an eviction whose version is known
explains only the disappearance of older versions.
"""

from __future__ import annotations

from bisect import bisect_left
from fractions import Fraction
from typing import Any

from tests.checkers.observations import (
    EVICTED,
    EXPIRED,
    MANAGER,
    NOT_DONE,
    NOT_REPORTED,
    OK,
    UNKNOWN,
    Operation,
    Position,
)
from tests.checkers.violations import Violation

CONTEXT_BEFORE = 12
CONTEXT_AFTER = 6
"""How many operations on the key are printed before and after those that violate a rule."""
JUST_AFTER = Fraction(1, 2)


class KeyCheck:
    """Checks the operations on one ordinary key."""

    def __init__(self, operations: list[Operation]) -> None:
        self.operations = operations
        self.resets = [operation.version for operation in operations if operation.client == MANAGER]
        self.version_of: dict[Any, int] = {}
        self.writer_of: dict[int, Operation] = {}
        self._deletes = [operation for operation in operations if operation.kind == "delete"]
        self._unread: list[tuple[Operation, Position]] = []
        """The acknowledged puts whose versions are unknown, each with its lowest possible position."""
        self._vanished: list[Operation] = []
        """Operations that found the key missing, and of which each needs another delete with an unknown outcome."""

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
                (operation.end_ms, operation.version) = operation.early_ack
                operation.outcome = OK

    def _infer_versions(self) -> None:
        """Give each put that was acknowledged without a version that of a read of its value."""
        done = [operation for operation in self.operations if operation.outcome == OK]
        for put in (operation for operation in done if operation.kind == "put" and operation.version is None):
            put.version = next((read.version for read in done if read.kind == "get" and read.value == put.value), None)

    def _collect_writes(self) -> None:
        self._confirm_early_acks()
        self._infer_versions()
        for operation in self.operations:
            if operation.kind != "get" and operation.outcome == OK and operation.existed:
                if operation.version is None:
                    assert operation.kind == "put"
                    continue
                other = self.writer_of.get(operation.version)
                if other is not None:
                    self._fail("version-conflict", "two writes have the same version", operation, other)
                self.writer_of[operation.version] = operation
                if operation.kind == "put":
                    self.version_of[operation.value] = operation.version

    def _check_reads(self) -> None:
        by_value = {operation.value: operation for operation in self.operations if operation.kind == "put"}
        for read in self.operations:
            if read.kind != "get" or read.outcome != OK:
                continue
            assert read.version is not None
            if read.value is None:
                self._check_tombstone(read, read.version)
                continue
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

    def _check_tombstone(self, read: Operation, version: int) -> None:
        """Check that a delete may have written the version at which a read found the key missing."""
        writer = self.writer_of.get(version)
        if version and (writer.kind != "delete" if writer else not self._deletes_since(version, read)):
            self._fail("lost-write", "the key is missing at a version that no delete has written", read)

    def _incarnation(self, version: Position) -> int:
        """Return how many resets precede a version. A reset discards sessions, so a retry may be applied again."""
        return sum(reset is not None and reset <= version for reset in self.resets)

    def _check_order(self) -> None:
        """Check condition 3, visiting the operations in the order in which they started.

        `shown` is the newest version of all operations that had finished by then.
        """
        done = [operation for operation in self.operations if operation.outcome == OK and not operation.stale]
        events = [operation for operation in done if operation.from_watch]
        ends = sorted(done, key=lambda operation: operation.end_ms)
        shown: Position = 0
        last = None
        position = 0
        effective: dict[int, Position] = {id(event): event.version or 0 for event in events}
        for operation in sorted(done, key=lambda operation: operation.start_ms):
            if operation.from_watch:
                continue  # a watch event raises `shown`, but may itself be older
            while position < len(ends) and ends[position].end_ms < operation.start_ms:
                version = effective[id(ends[position])]
                if version > shown:
                    shown = version
                    last = ends[position]
                position += 1
            version = self._effective_version(operation, shown)
            effective[id(operation)] = version
            writes = operation.kind != "get" and operation.existed and operation.version is not None
            if version < shown or (writes and version == shown):
                later = (other for other in done if other.start_ms > operation.start_ms and not other.from_watch)
                concerned = operation, *([last] if last else [])
                if any(other.version == shown for other in later):
                    self._fail("stale-read", "an operation went back to an older version", *concerned)
                self._fail("lost-write", "the version decreased, and the newer one was never seen again", *concerned)

    def _effective_version(self, operation: Operation, shown: Position) -> Position:
        """Return the version that an operation observed, or for a missing key that of a possible delete.

        Return -1, which fails the check, if the key is missing although no delete can explain it.
        """
        if operation.version is None:
            self._unread.append((operation, shown // 1 + JUST_AFTER))
            return self._unread[-1][1]
        missing = operation.value is None if operation.kind == "get" else not operation.existed
        if not missing or operation.version:
            return operation.version
        if not shown:
            return 0
        deletes = self._deletes_since(shown, operation)
        if deletes and all(delete.outcome == UNKNOWN for delete in deletes):
            self._use_unknown_delete(operation, deletes)
        return min(((delete.version or 0) if delete.outcome == OK else shown for delete in deletes), default=-1)

    def _deletes_since(self, version: Position, observer: Operation) -> list[Operation]:
        """Return the deletes that may have had this version or a later one before `observer` ended."""
        return [delete for delete in self._deletes if delete.start_ms <= observer.end_ms and delete.may_reach(version)]

    def _use_unknown_delete(self, observer: Operation, deletes: list[Operation]) -> None:
        """Check that a key has not vanished more often than clients have sent deletes with unknown outcomes."""
        if self.resets or any(delete.client in (EXPIRED, EVICTED) for delete in deletes):
            return  # these can take effect several times
        if not self._vanished or any(
            put.kind == "put" and put.is_acknowledged_write and put.is_between(self._vanished[-1], observer)
            for put in self.operations
        ):
            self._vanished.append(observer)
            if len(self._vanished) > len(deletes):
                self._fail("lost-write", "the key has vanished more often than it may have been deleted", observer)

    def _check_replaced(self) -> None:
        """Check condition 4: no other write lies between a write and the version that it replaced."""
        versions = sorted(self.writer_of)
        for write in self.operations:
            if write.outcome != OK or not write.existed:
                continue
            if write.saw is NOT_REPORTED or write.version is None:
                continue
            before: list[tuple[Operation, Position]] = [
                entry for entry in self._unread if entry[0].end_ms < write.start_ms
            ]
            place = bisect_left(versions, write.version)
            if place:
                before.append((self.writer_of[versions[place - 1]], versions[place - 1]))
            if not before:
                continue
            last, version = max(before, key=lambda entry: entry[1])
            if self._incarnation(version) != self._incarnation(write.version):
                continue
            if write.saw is None or write.saw == 0:
                deletes = self._deletes_since(version, write)
                if last.kind == "put" and not any(delete.outcome == UNKNOWN for delete in deletes):
                    self._fail("lost-write", "a write found no entry although the key existed", write, last)
                continue
            seen = write.saw if isinstance(write.saw, int) else self.version_of.get(write.saw)
            if seen is not None and seen < version:
                self._fail(
                    "lost-write", "another write lies between a write and the version that it replaced", write, last
                )
