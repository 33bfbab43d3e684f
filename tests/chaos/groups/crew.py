"""Run the workers of the consumer groups, kill and pause their processes, and check the state that they leave."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace
from typing import Any, Final

from tests.chaos.check import ClusterRecords, read_global_records
from tests.chaos.crews.crew import Crew
from tests.chaos.crews.member import MemberJob
from tests.chaos.groups.check import Receipt, check_receipts
from tests.chaos.groups.worker import (
    ADDED_KEY,
    ADDS,
    ATTEMPTS,
    GROUPS,
    STREAM,
    WORKERS,
    Attempt,
    GroupJob,
    GroupWorker,
    add_entries,
    group_of,
    read_receipts,
)
from tests.chaos.processes import TIMEOUT_S, WorkerPool
from tests.chaos.recorder import read_records
from tests.checkers.serializability import OK, UNKNOWN
from tests.checkers.violations import Violation
from zkv.client import Client
from zkv.core.protocol.collections import STATES
from zkv.errors import LockLost, ZkvError

DRAIN_S: Final = 60.0
"""Time limit for a group's next entry, while the entries that the workers have left are being completed."""
DRAINED_AT_ONCE: Final = 10
INTERVALS_S: Final = (3.0, 6.0, 12.0)
"""Longer than for other crews, because a worker that stops in a commit blocks the stream until the nodes abort it."""


class GroupCrew(Crew):
    """The crew of the groups' workers. Call `check_final_state` when it has been closed, and then `figures`."""

    name = "groups"
    member_type = GroupWorker
    job: GroupJob

    def __init__(self, pool: WorkerPool, job: MemberJob, *, entries: int, batch: int = 3, processes: int = 1) -> None:
        """Share the workers among `processes`. The producer adds `job.per_s` entries per second, up to `entries`."""
        super().__init__(pool, GroupJob(**vars(job), entries=entries, batch=batch))
        self.size = processes
        self.intervals_s = INTERVALS_S
        self._first_workers: dict[str, int] = {}
        """Name of a process -> the lowest number of its workers."""
        self._added = 0
        self._receipts: set[Receipt] = set()
        self._violations: list[Violation] = []

    def open(self) -> None:
        """Create the groups, add the first entries, and start the workers."""
        with Client(self.job.manager, timeout_s=5 * TIMEOUT_S) as kv:
            kv.stream(STREAM).keep_unhandled()
            for name in GROUPS:
                group_of(kv, name)
            kv.transact(add_entries, WORKERS, self.job.entries)
        super().open()

    def job_of(self, name: str) -> GroupJob:
        """Give a new process the workers of the one that it replaces."""
        running = {self._first_workers[other] for other in self.members if other != name}
        first = self._first_workers[name] = min(set(range(self.size)) - running)
        return replace(self.job, name=name, workers=range(first, WORKERS, self.size))

    def is_finished(self, kv: Client) -> bool:
        """Return whether all entries have been added and handled."""
        return kv.get(ADDED_KEY) == self.job.entries and not any(map(_has_entries, kv.stream(STREAM).groups().values()))

    def check_final_state(self) -> list[Violation]:
        """Complete the entries that the workers have left, and check the receipts against the records."""
        auditor = GroupWorker(replace(self.job, name="auditor"))
        violations = self._violations
        violations += read_global_records(ClusterRecords(self.job.directory, 0, evicts=False)).violations
        try:
            with Client(self.job.manager, timeout_s=5 * TIMEOUT_S) as kv:
                for name in GROUPS:
                    violations += _drain(auditor, kv, name)
                self._added = kv.get(ADDED_KEY, 0)
                self._receipts = read_receipts(kv)
        except ZkvError as error:
            violations.append(Violation("unavailable", f"the groups are unavailable after the faults: {error!r}"))
            return violations
        totals = list(read_records(self.job.directory / ADDS))
        if max(totals, default=0) > self._added:
            violations.append(Violation("lost-write", f"{max(totals)} entries were added, but {self._added} remain"))
        outcomes = {Receipt(*row): attempt.outcome for attempt in self._attempts() for row in attempt.receipts}
        violations += check_receipts(GROUPS, self._added, self._receipts, outcomes)
        return violations

    def figures(self) -> dict[str, Any]:
        """Return the results as a dict for JSON."""
        attempts = self._attempts()
        errors = Counter(attempt.error for attempt in attempts)
        return {
            "groups": len(GROUPS),
            "workers": WORKERS,
            "entries": self._added,
            "batch": self.job.batch,
            "receipts": len(self._receipts),
            "commits": len({receipt.attempt for receipt in self._receipts}),
            "refused": errors[LockLost.__name__],
            "unknown": sum(attempt.outcome == UNKNOWN for attempt in attempts),
            "longest_ms": round(max((attempt.took_ms for attempt in attempts), default=0)),
            "clients_killed": self.counts["killed"],
            "clients_paused": self.counts["paused"],
            "wrong_results": len(self._violations),
        }

    def _attempts(self) -> list[Attempt]:
        return list(map(Attempt._make, read_records(self.job.directory / ATTEMPTS)))


def _has_entries(counts: dict[str, int]) -> bool:
    return any(counts[state] for state in STATES)


def _drain(auditor: GroupWorker, kv: Client, name: str) -> list[Violation]:
    """Complete all entries of a group. The claims of the last workers must expire first."""
    group = group_of(kv, name)
    deadline_s = time.monotonic() + DRAIN_S
    while _has_entries(counts := group.counts()):
        if time.monotonic() > deadline_s:
            text = f"the group {name} has completed nothing for {DRAIN_S:g} s: {counts}"
            return [Violation("no-convergence", text)]
        jobs = group.take_many(DRAINED_AT_ONCE, timeout_s=0)
        if not jobs:
            time.sleep(0.1)
        elif auditor.complete(kv, name, jobs) == OK:
            deadline_s = time.monotonic() + DRAIN_S
    trimmed = counts["trimmed"]
    if trimmed:
        return [Violation("lost-write", f"{trimmed} entries were trimmed before the group {name} had handled them")]
    return []
