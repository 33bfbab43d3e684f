"""Checks the records of a campaign. Those of each group of keys become a `zkv.linearizability.History`, which has most of
the checks. Times to live, counts, waits and locks are checked here.

The records do not show when a primary expires or evicts an entry. So the history has a delete with an unknown outcome
for each, at the earliest time at which it may have happened. What watches reported, and what scans and dumps returned,
counts as reads; and it is checked that they left nothing out.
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

from zkv.bench.chaos.recorder import EventRow, Row, read_records
from zkv.core.shardmap import shard_of
from zkv.linearizability import (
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
    Violation,
    WatchEvent,
    WatchSpan,
)

NEVER = float("inf")
OTHER = "other"
BREACHES = {
    "lost": (
        "was not seen again",
        "was written last",
        "another write lies between",
        "and something was there",
        "did not count",
        "is not counted",
        "words are missing",
        "missing that had not expired",
    ),
    "stale": ("went back in time", "long after it had expired"),
    "doubled": ("under two versions", "counted twice", "appended twice"),
}
"""What happened to an acknowledged write, or what a read showed -> words of the violations that say so."""


class ClusterRecords(NamedTuple):
    """The records of one cluster."""

    directory: Path
    shards: int
    evicts: bool
    """Whether any entry may be evicted at any time."""


class WatchStretch(NamedTuple):
    """A part of a watch in which nothing may be missing."""

    name: str
    prefix: str | bytes
    begun: list[int]
    ended: list[int]


@dataclass
class GlobalRecords:
    """Records that belong to no single group."""

    scans: list[dict[str, Any]] = field(default_factory=list)
    counts: list[dict[str, Any]] = field(default_factory=list)
    waits: list[dict[str, Any]] = field(default_factory=list)
    locks: list[dict[str, Any]] = field(default_factory=list)
    stretches: list[WatchStretch] = field(default_factory=list)
    unfinished: set[str] = field(default_factory=set)
    """Names of stretches whose end is not known."""
    closing: dict[str, float] = field(default_factory=dict)
    """Group -> when the deletion of its keys began. Operations after that are not recorded."""
    closed: dict[str, float] = field(default_factory=dict)
    """Group -> when all its keys were deleted."""
    violations: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


@dataclass
class GroupResult:
    """The result of checking a group."""

    operations: int = 0
    events: int = 0
    keys: int = 0
    late_ms: float = -NEVER
    """The longest time for which an entry could still be read after it must have expired; negative if none could."""
    off_ms: float = 0.0
    """The largest error of a time to live that was read, beyond what the duration of the calls explains."""
    violations: list[str] = field(default_factory=list)


def read_global_records(site: ClusterRecords) -> GlobalRecords:
    """The notes of all processes."""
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
                notes.violations.append(f"{note['at_ms'] / 1000:.2f} s, {note['client']}: {note['text']}")
            case "noted":
                notes.remarks.append(f"{note['at_ms'] / 1000:.2f} s, {note['client']}: {note['text']}")
            case "closing":
                notes.closing.setdefault(note["group"], note["at_ms"])  # a failed flush is repeated
            case "closed":
                notes.closed[note["group"]] = note["at_ms"]
            case what:
                lists[what].append(note)
    notes.unfinished = set(begun)
    notes.violations += [f"the watch {name} has no end" for name in begun]
    return notes


def breach_of(violation: str) -> str:
    """Which of `BREACHES` a violation is, or `OTHER`."""
    return next((name for name, words in BREACHES.items() if any(word in violation for word in words)), OTHER)


def groups_of(site: ClusterRecords) -> list[str]:
    """The names of all groups of keys."""
    return sorted(path.name for path in site.directory.glob("*") if path.name != "notes")


def check(site: ClusterRecords, show: Callable[[int, int], object]) -> tuple[list[GroupResult], GlobalRecords]:
    """Check all groups of a cluster, in two processes, and its locks."""
    notes = read_global_records(site)
    notes.violations += check_locks(notes.locks)
    groups, found = groups_of(site), list[GroupResult]()
    with multiprocessing.get_context("spawn").Pool(2, _init_worker, (site,)) as pool:
        for one in pool.imap_unordered(_check_one, groups):
            found.append(one)
            show(len(found), len(groups))
    return found, notes


_site: ClusterRecords
_notes: GlobalRecords


def _init_worker(site: ClusterRecords) -> None:
    global _site, _notes
    os.setpgrp()  # Ctrl-C reaches only the parent
    _site, _notes = site, read_global_records(site)


def _check_one(group: str) -> GroupResult:
    return GroupChecker(group, _site, _notes).check()


class GroupChecker:
    """The history of the keys of one kind and generation."""

    def __init__(self, name: str, site: ClusterRecords, notes: GlobalRecords) -> None:
        self.name = name
        self.site = site
        self.notes = notes
        self.found = GroupResult()
        self.until_ms = notes.closing.get(name, NEVER)
        self.rows: dict[str, list[Row]] = defaultdict(list)
        self.events: dict[str, list[EventRow]] = defaultdict(list)
        """Stretch -> its events."""
        self.writers: dict[tuple[str, int], Row] = {}
        """(key, version) -> the write."""
        for record in read_records(site.directory / name):
            if len(record) == len(EventRow._fields):
                event = EventRow(*record)
                self.events[event.stretch].append(event)
            else:
                row = Row(*record)
                if row.start_ms > self.until_ms or (row.kind == "get" and (row.end_ms or 0) > self.until_ms):
                    continue
                self.rows[row.key].append(row)
                if row.kind != "get" and row.outcome == OK and row.existed:
                    self.writers[row.key, row.version or 0] = row
        self.history = History()

    def check(self) -> GroupResult:
        """Run all checks. The result describes each violation."""
        self.found.keys = len(self.rows)
        for key, rows in self.rows.items():
            self.found.operations += len(rows)
            self.history.operations[key] = self._operations(rows)
        self._add_events()
        for key in self.history.operations:
            self.history.operations[key].sort(key=lambda one: one.start_ms)
        self._add_scans()
        # Each key is checked alone, so that one violation does not hide another.
        for key, operations in self.history.operations.items():
            single = History()
            single.operations[key] = operations
            self._run_check(single.check)
        whole = History(self.history.operations, self.history.scans)
        for scan in whole.scans:
            self._run_check(partial(whole._check_scan, scan))
        self._run_check(lambda: self.history.check_watches(lambda key: shard_of(key, self.site.shards)))
        self._check_times()
        self._check_counts()
        self._check_waits()
        return self.found

    def _run_check(self, checked: Callable[[], None]) -> None:
        try:
            checked()
        except (Violation, AssertionError) as violation:
            self.found.violations.append(str(violation))

    # --- the history -----------------------------------------------------------------------------------------------

    def _operations(self, rows: list[Row]) -> list[Operation]:
        operations = []
        for row in rows:
            value, outcome = row.value, row.outcome
            if row.there and outcome == OK:
                # The read shows only a version. If the put of this version is known, so is the value; if not, the read
                # proves nothing.
                writer = self.writers.get((row.key, row.version or 0))
                value, outcome = (writer.value, OK) if writer is not None and writer.kind == "put" else (None, UNKNOWN)
            end_ms = NEVER if row.end_ms is None else row.end_ms
            operation = Operation(row.client, row.kind, row.key, row.start_ms, value, end_ms, outcome, row.version)
            operation.existed, operation.stale = row.existed, row.stale
            operation.saw = row.saw[0] if row.saw else NOT_REPORTED
            operation.result, operation.ttl_ms = row.result, row.ttl_ms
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
                one = watched[shard_of(event.key, shards)]
                one.events.append(WatchEvent(event.version, event.kind, event.key, event.value))
                read = Operation(
                    event.stretch, "get", event.key, event.end_ms, event.value, event.end_ms, OK, event.version
                )
                read.from_watch = True
                self.history.operations[event.key].append(read)
                if event.version > one.last_token or (event.kind == 0) == (event.value is None):
                    self.found.violations.append(f"an event beyond its token, or without its value: {event}")
            self.history.watches += watched.values()
        self.found.violations += [
            f"events of {name}, which does not watch {self.name}" for name in self.events.keys() - self.notes.unfinished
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

    # --- times, counts and waits -----------------------------------------------------------------------------------

    def _check_times(self) -> None:
        """Check how exactly entries expire, and the times to live that were read, where the write is known."""
        for key, rows in self.rows.items():
            for row in rows:
                if row.kind != "get" or row.outcome != OK or row.stale or row.version is None or row.end_ms is None:
                    continue
                writer = self.writers.get((key, row.version))
                if writer is None or writer.end_ms is None:
                    continue
                earliest_ms, latest_ms = writer.start_ms + writer.ttl_ms, writer.end_ms + writer.ttl_ms
                if row.left_ms is not None and row.left_ms < 0 and writer.ttl_ms and writer.kind != "incr":
                    self.found.violations.append(f"{key} is said to stay for ever, after {writer}: {row}")
                elif row.left_ms is not None and row.left_ms >= 0:
                    if not writer.ttl_ms:
                        self.found.violations.append(f"{key} is said to expire, after {writer}: {row}")
                    off_ms = max(
                        earliest_ms - row.end_ms - row.left_ms - 1, row.left_ms - (latest_ms - row.start_ms) - 1
                    )
                    self.found.off_ms = max(self.found.off_ms, off_ms)
                if writer.ttl_ms and (row.value is not None or row.there):
                    self.found.late_ms = max(self.found.late_ms, row.start_ms - latest_ms)
        if max(self.found.late_ms, self.found.off_ms) > CLOCK_SKEW_MS:
            self.found.violations.append(
                f"{self.name}: an entry was read {self.found.late_ms:.0f} ms after its time, or its time to live was "
                f"{self.found.off_ms:.0f} ms off"
            )

    def _check_counts(self) -> None:
        """Check that each count includes all keys that certainly existed throughout it, and no more than may have
        existed."""
        for note in self.notes.counts:
            if not _covers(note["prefix"], self.name) or note["end_ms"] >= self.until_ms:
                continue
            scan = Scan(note["start_ms"], [], note["end_ms"])
            lived = sum(
                self.history._exists_throughout(operations, scan)
                for key, operations in self.history.operations.items()
                if not key.startswith("ttl")
            )
            may_live = sum(
                any(one.kind not in ("get", "delete") and one.start_ms <= scan.end_ms for one in operations)
                for operations in self.history.operations.values()
            )
            if not lived <= note["count"] <= may_live:
                self.found.violations.append(f"a count of {lived} to {may_live} keys of {self.name} found {note}")

    def _check_waits(self) -> None:
        """Check that no wait for keys ended before somebody may have put each of them."""
        for note in self.notes.waits:
            for key in note["keys"]:
                if key in self.rows and not any(
                    row.kind not in ("get", "delete") and row.start_ms <= note["end_ms"] and row.outcome != NOT_DONE
                    for row in self.rows[key]
                ):
                    self.found.violations.append(f"a wait for {key} ended before anybody put it: {note}")


def _covers(prefix: str | bytes | None, group: str) -> bool:
    """Whether a scan or watch with this prefix covers a group. None stands for everything, "" for all str keys."""
    if prefix is None:
        return True
    if group.startswith("raw"):
        return isinstance(prefix, bytes) and f"{group}-".encode().startswith(prefix)
    return isinstance(prefix, str) and f"{group}-".startswith(prefix)


def check_locks(notes: Iterable[dict[str, Any]]) -> list[str]:
    """Check that tokens grow from holder to holder, and that no two clients believed to hold a lock at the same
    time."""
    wrong = []
    by_name: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for note in notes:
        by_name[note["name"]].append(note)
    for holders in by_name.values():
        holders.sort(key=lambda note: note["token"])
        for one, other in pairwise(holders):
            if one["token"] == other["token"] or other["got_ms"] < one["asked_ms"]:
                wrong.append(f"tokens of a lock do not grow: {one}, {other}")
            if other["got_ms"] < one["held_ms"]:
                wrong.append(f"two hold a lock: {one}, {other}")
    return wrong


def totals(found: Iterable[GroupResult]) -> dict[str, Any]:
    """The figures of all groups together."""
    found = list(found)
    sums: Counter[str] = Counter()
    for one in found:
        sums.update(operations=one.operations, events=one.events, keys=one.keys)
    return {
        **sums,
        "groups": len(found),
        "latest_read_after_expiry_ms": round(max((one.late_ms for one in found), default=-NEVER), 1),
        "ttl_off_ms": round(max((one.off_ms for one in found), default=0.0), 1),
    }
