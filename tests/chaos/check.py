"""Check the records of a chaos test.

The records of each group of keys become a `tests.checkers.linearizability.History`, which does most of the checking.
This module adds checks of TTLs, counts, waits and locks.

The records do not show when a primary expires or evicts an entry. The history therefore gets a delete with an unknown
outcome at the earliest time at which that could have happened. Watch events and the entries of scans and dumps count as
reads, and are also checked for completeness.
"""

from __future__ import annotations

import multiprocessing
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.chaos.recorder import EventRow, OperationRow, read_records
from tests.checkers.linearizability import (
    CLOCK_SKEW_MS,
    EVICTED,
    EXPIRED,
    MAX_CLOCK_RATE,
    NOT_DONE,
    NOT_REPORTED,
    OK,
    UNKNOWN,
    History,
    Operation,
    Scan,
    WatchEvent,
    WatchSpan,
)
from tests.checkers.scans_and_watches import check_scan, exists_throughout
from tests.checkers.violations import Violation, kind_of
from zkv.core.shardmap import shard_of

NEVER = float("inf")
OTHER = "other"
BREACHES = {
    "lost": ("lost-write", "early-expiry"),
    "stale": ("stale-read", "late-expiry"),
    "doubled": ("duplicate-write",),
}
"""Category in the report -> the kinds of violations that it counts. All other kinds count as `OTHER`."""


class ClusterRecords(NamedTuple):
    """Where the records of one cluster are, and the settings that the checks need."""

    directory: Path
    shards: int
    evicts: bool
    """Whether the cluster may evict any entry at any time."""


class WatchStretch(NamedTuple):
    """A part of a watch in which no event may be missing, with its first and last tokens for each shard."""

    name: str
    prefix: str | bytes
    begun: list[int]
    ended: list[int]


@dataclass
class GlobalRecords:
    """The records that belong to no single group of keys."""

    scans: list[dict[str, Any]] = field(default_factory=list)
    counts: list[dict[str, Any]] = field(default_factory=list)
    waits: list[dict[str, Any]] = field(default_factory=list)
    locks: list[dict[str, Any]] = field(default_factory=list)
    stretches: list[WatchStretch] = field(default_factory=list)
    unfinished: set[str] = field(default_factory=set)
    """Names of the watch stretches whose end was not recorded."""
    closing: dict[str, float] = field(default_factory=dict)
    """Group -> when the deletion of its keys started. Later operations are not recorded."""
    closed: dict[str, float] = field(default_factory=dict)
    """Group -> when all its keys had been deleted."""
    violations: list[Violation] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    """Observations for the report that are not violations."""


@dataclass
class GroupResult:
    """The result of checking a group."""

    operations: int = 0
    events: int = 0
    keys: int = 0
    late_ms: float = -NEVER
    """The longest time by which an entry was readable after it must have expired; negative if none was."""
    off_ms: float = 0.0
    """The largest error of a TTL that was read, beyond what the duration of the calls explains."""
    violations: list[Violation] = field(default_factory=list)


def read_global_records(site: ClusterRecords) -> GlobalRecords:
    """Read the records of all processes that belong to no single group."""
    notes = GlobalRecords()
    begun: dict[str, dict[str, Any]] = {}
    lists = {"scan": notes.scans, "count": notes.counts, "waited": notes.waits, "lock": notes.locks}
    for note in read_records(site.directory / "notes"):
        match note["what"]:
            case "watch":
                begun[note["stretch"]] = note
            case "watched":
                first = begun.pop(note["stretch"])
                notes.stretches.append(
                    WatchStretch(note["stretch"], first["prefix"], first["versions"], note["versions"])
                )
            case "violation":
                text = f"{note['at_ms'] / 1000:.2f} s, {note['client']}: {note['text']}"
                notes.violations.append(Violation(note["kind"], text))
            case "noted":
                notes.remarks.append(f"{note['at_ms'] / 1000:.2f} s, {note['client']}: {note['text']}")
            case "closing":
                notes.closing.setdefault(note["group"], note["at_ms"])  # a failed flush is repeated
            case "closed":
                notes.closed[note["group"]] = note["at_ms"]
            case what:
                lists[what].append(note)
    notes.unfinished = set(begun)
    notes.violations += [Violation("wrong-watch", f"the end of watch {name} was not recorded") for name in begun]
    return notes


def breach_of(violation: Violation) -> str:
    """Return the category of `BREACHES` under which a violation is reported, or `OTHER`."""
    return next((name for name, kinds in BREACHES.items() if violation.kind in kinds), OTHER)


def groups_of(site: ClusterRecords) -> list[str]:
    """Return the names of all groups of keys."""
    return sorted(path.name for path in site.directory.glob("*") if path.name != "notes")


def check(site: ClusterRecords, show: Callable[[int, int], object]) -> tuple[list[GroupResult], GlobalRecords]:
    """Check the locks and all groups of a cluster, using two processes. `show(done, total)` reports progress."""
    notes = read_global_records(site)
    notes.violations += check_locks(notes.locks)
    groups = groups_of(site)
    found = list[GroupResult]()
    with multiprocessing.get_context("spawn").Pool(2, _init_worker, (site,)) as pool:
        for result in pool.imap_unordered(_check_group, groups):
            found.append(result)
            show(len(found), len(groups))
    return found, notes


_site: ClusterRecords
_notes: GlobalRecords


def _init_worker(site: ClusterRecords) -> None:
    global _site, _notes
    os.setpgrp()  # only the parent receives Ctrl-C
    _site = site
    _notes = read_global_records(site)


def _check_group(group: str) -> GroupResult:
    return GroupChecker(group, _site, _notes).check()


class GroupChecker:
    """Checks the history of one group: the keys of one kind and one generation."""

    def __init__(self, name: str, site: ClusterRecords, notes: GlobalRecords) -> None:
        self.name = name
        self.site = site
        self.notes = notes
        self.found = GroupResult()
        self.until_ms = notes.closing.get(name, NEVER)
        self.rows: dict[str, list[OperationRow]] = defaultdict(list)
        self.events: dict[str, list[EventRow]] = defaultdict(list)
        """Name of a watch stretch -> its events."""
        self.writers: dict[tuple[str, int], OperationRow] = {}
        """(key, version) -> the write."""
        for record in read_records(site.directory / name):
            if len(record) == len(EventRow._fields):
                event = EventRow(*record)
                self.events[event.stretch].append(event)
            else:
                row = OperationRow(*record)
                if row.start_ms > self.until_ms or (row.kind == "get" and (row.end_ms or 0) > self.until_ms):
                    continue
                self.rows[row.key].append(row)
                if row.kind != "get" and row.outcome == OK and row.existed:
                    self.writers[row.key, row.version or 0] = row
        self.history = History()

    def check(self) -> GroupResult:
        """Run all checks, and return the result with any violations."""
        self.found.keys = len(self.rows)
        for key, rows in self.rows.items():
            self.found.operations += len(rows)
            self.history.operations[key] = self._operations(rows)
        self._add_events()
        for key in self.history.operations:
            self.history.operations[key].sort(key=lambda operation: operation.start_ms)
        self._add_scans()
        # Check each key separately, so that one violation does not hide another.
        for key, operations in self.history.operations.items():
            single = History()
            single.operations[key] = operations
            self._run_check(single.check)
        for scan in self.history.scans:
            self._run_check(partial(check_scan, scan, self.history.operations))
        self._run_check(lambda: self.history.check_watches(lambda key: shard_of(key, self.site.shards)))
        self._check_times()
        self._check_counts()
        self._check_waits()
        return self.found

    def _run_check(self, checked: Callable[[], None]) -> None:
        try:
            checked()
        except AssertionError as error:
            self._report(kind_of(error), str(error))

    def _report(self, kind: str, message: str) -> None:
        self.found.violations.append(Violation(kind, message))

    # --- Building the history -----------------------------------------------------------------------------------------

    def _operations(self, rows: list[OperationRow]) -> list[Operation]:
        operations = []
        for row in rows:
            value = row.value
            outcome = row.outcome
            if row.there and outcome == OK:
                # The read returned only a version. If the put of that version is known, so is the value. Otherwise the
                # read proves nothing.
                writer = self.writers.get((row.key, row.version or 0))
                value, outcome = (writer.value, OK) if writer is not None and writer.kind == "put" else (None, UNKNOWN)
            end_ms = NEVER if row.end_ms is None else row.end_ms
            operation = Operation(row.client, row.kind, row.key, row.start_ms, value, end_ms, outcome, row.version)
            operation.existed = row.existed
            operation.stale = row.stale
            operation.saw = row.saw[0] if row.saw else NOT_REPORTED
            operation.result = row.result
            operation.ttl_ms = row.ttl_ms
            operations.append(operation)
            if row.ttl_ms and outcome != NOT_DONE and row.existed:
                may_expire_ms = row.start_ms + row.ttl_ms / MAX_CLOCK_RATE - CLOCK_SKEW_MS
                operations.append(Operation(EXPIRED, "delete", row.key, max(row.start_ms, may_expire_ms)))
        written = [row.start_ms for row in rows if row.kind != "get"]
        if self.site.evicts and written:
            operations.append(Operation(EVICTED, "delete", rows[0].key, min(written)))
        return operations

    def _add_events(self) -> None:
        shards = self.site.shards
        for stretch in self.notes.stretches:
            if not _covers(stretch.prefix, self.name):
                continue
            watched = {shard: WatchSpan(shard, stretch.begun[shard], stretch.ended[shard]) for shard in range(shards)}
            for event in self.events.pop(stretch.name, ()):
                if event.end_ms > self.until_ms:
                    continue
                self.found.events += 1
                shard_watch = watched[shard_of(event.key, shards)]
                shard_watch.events.append(WatchEvent(event.version, event.kind, event.key, event.value))
                read = Operation(
                    event.stretch, "get", event.key, event.end_ms, event.value, event.end_ms, OK, event.version
                )
                read.from_watch = True
                self.history.operations[event.key].append(read)
                if event.version > shard_watch.last_token or (event.kind == 0) == (event.value is None):
                    self._report(
                        "wrong-watch",
                        f"a watch event is newer than its token or has the wrong kind for its value: {event}",
                    )
            self.history.watches += watched.values()
        self.found.violations += [
            Violation("wrong-watch", f"{name} delivered events of {self.name}, which it does not watch")
            for name in self.events.keys() - self.notes.unfinished
        ]

    def _add_scans(self) -> None:
        begun_ms = min((row.start_ms for rows in self.rows.values() for row in rows), default=NEVER)
        closed_ms = self.notes.closed.get(self.name, NEVER)
        for scan in self.notes.scans:
            if not _covers(scan["prefix"], self.name) or scan["end_ms"] >= self.until_ms:
                continue
            seen = [key for key in scan["seen"] if key.startswith(f"{self.name}-")]
            if seen or begun_ms <= scan["start_ms"] < closed_ms:
                self.history.scans.append(Scan(scan["start_ms"], seen, scan["end_ms"]))

    # --- TTLs, counts and waits ---------------------------------------------------------------------------------------

    def _check_times(self) -> None:
        """Check the precision of expiries and of the TTLs that were read, for reads whose write is known."""
        for key, rows in self.rows.items():
            for row in rows:
                if row.kind != "get" or row.outcome != OK or row.stale:
                    continue
                if row.version is None or row.end_ms is None:
                    continue
                writer = self.writers.get((key, row.version))
                if writer is None or writer.end_ms is None:
                    continue
                earliest_ms = writer.start_ms + writer.ttl_ms
                latest_ms = writer.end_ms + writer.ttl_ms
                must_expire = writer.ttl_ms and writer.kind != "incr"
                if row.left_ms is not None and row.left_ms < 0 and must_expire:
                    self._report(
                        "wrong-ttl", f"{key} has no expiry although it was written with a TTL by {writer}: {row}"
                    )
                elif row.left_ms is not None and row.left_ms >= 0:
                    if not writer.ttl_ms:
                        self._report(
                            "wrong-ttl", f"{key} has an expiry although it was written without a TTL by {writer}: {row}"
                        )
                    off_ms = max(
                        earliest_ms - row.end_ms - row.left_ms - 1, row.left_ms - (latest_ms - row.start_ms) - 1
                    )
                    self.found.off_ms = max(self.found.off_ms, off_ms)
                if writer.ttl_ms and (row.value is not None or row.there):
                    self.found.late_ms = max(self.found.late_ms, row.start_ms - latest_ms)
        if max(self.found.late_ms, self.found.off_ms) > CLOCK_SKEW_MS:
            self._report(
                "wrong-ttl",
                f"{self.name}: an entry was read {self.found.late_ms:.0f} ms after its expiry, "
                f"or its TTL was off by {self.found.off_ms:.0f} ms",
            )

    def _check_counts(self) -> None:
        """Check that each count lies between the number of keys that certainly existed and the number that may have."""
        for note in self.notes.counts:
            if not _covers(note["prefix"], self.name) or note["end_ms"] >= self.until_ms:
                continue
            scan = Scan(note["start_ms"], [], note["end_ms"])
            lived = sum(
                exists_throughout(operations, scan)
                for key, operations in self.history.operations.items()
                if not key.startswith("ttl")
            )
            may_live = sum(
                any(
                    operation.kind not in ("get", "delete") and operation.start_ms <= scan.end_ms
                    for operation in operations
                )
                for operations in self.history.operations.values()
            )
            if not lived <= note["count"] <= may_live:
                self._report("wrong-scan", f"a count of {self.name} should be between {lived} and {may_live}: {note}")

    def _check_waits(self) -> None:
        """Check that no wait returned before each of its keys could have been written."""
        for note in self.notes.waits:
            for key in note["keys"]:
                if key in self.rows and not any(
                    row.kind not in ("get", "delete") and row.start_ms <= note["end_ms"] and row.outcome != NOT_DONE
                    for row in self.rows[key]
                ):
                    self._report("phantom-read", f"a wait for {key} returned before the key was written: {note}")


def _covers(prefix: str | bytes | None, group: str) -> bool:
    """Return whether a scan or watch with this prefix covers a group. None matches all keys, and "" all str keys."""
    if prefix is None:
        return True
    if group.startswith("raw"):
        return isinstance(prefix, bytes) and f"{group}-".encode().startswith(prefix)
    return isinstance(prefix, str) and f"{group}-".startswith(prefix)


def check_locks(notes: Iterable[dict[str, Any]]) -> list[Violation]:
    """Return the violations of locks: fencing tokens must increase, and no two clients may hold a lock at once."""
    wrong = []
    by_name: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for note in notes:
        by_name[note["name"]].append(note)
    for holders in by_name.values():
        holders.sort(key=lambda note: note["token"])
        for earlier, other in pairwise(holders):
            if earlier["token"] == other["token"] or other["got_ms"] < earlier["asked_ms"]:
                wrong.append(
                    Violation("wrong-lock", f"the fencing tokens of a lock do not increase: {earlier}, {other}")
                )
            if other["got_ms"] < earlier["held_ms"]:
                wrong.append(Violation("wrong-lock", f"two clients held a lock at the same time: {earlier}, {other}"))
    return wrong


def totals(found: Iterable[GroupResult]) -> dict[str, Any]:
    """Return the combined figures of all groups."""
    found = list(found)
    sums: Counter[str] = Counter()
    for result in found:
        sums.update(operations=result.operations, events=result.events, keys=result.keys)
    return {
        **sums,
        "groups": len(found),
        "latest_read_after_expiry_ms": round(max((result.late_ms for result in found), default=-NEVER), 1),
        "ttl_off_ms": round(max((result.off_ms for result in found), default=0.0), 1),
    }
