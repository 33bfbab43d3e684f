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
it was never read, it counts as a write with an unknown outcome.
"""

from __future__ import annotations

from typing import Any

from zkv.checkers.observations import MANAGER, NOT_DONE, NOT_REPORTED, OK, UNKNOWN, Operation
from zkv.checkers.violations import Violation

CONTEXT_BEFORE = 12
CONTEXT_AFTER = 6
"""How many operations on the key are printed before and after those that violate a rule."""


class KeyCheck:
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

    def _infer_versions(self) -> None:
        """Give each put that was acknowledged without a version that of a read of its value."""
        done = [operation for operation in self.operations if operation.outcome == OK]
        for put in (operation for operation in done if operation.kind == "put" and operation.version is None):
            put.version = next((read.version for read in done if read.kind == "get" and read.value == put.value), None)
            if put.version is None:
                put.outcome, put.end_ms = UNKNOWN, float("inf")

    def _collect_writes(self) -> None:
        self._confirm_early_acks()
        self._infer_versions()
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
