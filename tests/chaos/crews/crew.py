"""Run several clients of a chaos test, and kill and pause them.

A signal is sent a few milliseconds after a member has announced a commit, so that it usually arrives between two steps
of the commit protocol.
"""

from __future__ import annotations

import multiprocessing
import random
import signal
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import ClassVar, Final

from tests.chaos.crews.member import MemberJob
from tests.chaos.nemesis import PAUSES_S
from tests.chaos.processes import Worker, WorkerPool
from tests.checkers.violations import Violation

MEMBERS: Final = 3
INTERVALS_S: Final = (1.0, 2.0, 4.0)
ANNOUNCEMENT_S: Final = 0.3
"""How long a signal is held back for a member that does not commit."""
COMMIT_S: Final = 0.004
"""The longest delay between an announced commit and the signal."""


class Crew:
    """Runs its members in `pool`. Call `open`, then `step` frequently, and then `close`."""

    name: ClassVar[str]
    member_type: ClassVar[type[Worker]]

    def __init__(self, pool: WorkerPool, job: MemberJob) -> None:
        """`job` has the parameters of each member, and the prefix of their names."""
        self.pool = pool
        self.job = job
        self.size = MEMBERS
        self.intervals_s: Sequence[float] = INTERVALS_S
        """The possible times between two faults."""
        self.rng = random.Random(f"{job.seed} {self.name}")
        self.counts: Counter[str] = Counter()
        """The number of members that were "started", "killed" and "paused"."""
        self.log: list[tuple[float, str]] = []
        """(time in seconds of the monotonic clock, description) of each fault."""
        self._commits: dict[str, Connection] = {}
        """Name of a member -> our end of its `MemberJob.commits`."""
        self._resume_s: dict[str, float] = {}
        """Name of a paused member -> when to resume it."""
        self._next_s = 0.0

    @property
    def members(self) -> list[str]:
        """The names of the members that have been started and not killed."""
        return list(self._commits)

    def job_of(self, name: str) -> MemberJob:
        """Return the parameters of a new member."""
        return replace(self.job, name=name)

    def open(self) -> None:
        """Start the members."""
        for _ in range(self.size):
            self._start_member()

    def step(self) -> None:
        """Resume the members whose pause is over, and pause or replace one if that is due."""
        self.resume_members(time.monotonic())
        if time.monotonic() < self._next_s:
            return
        running = self._running()
        if not running:
            return
        victim = self.rng.choice(running)
        # On a busy machine, members would otherwise be killed faster than their replacements can start.
        if self.rng.random() < 0.5 and all(map(self.pool.is_ready, self._commits)):
            self._kill(victim)
            self._start_member()
        else:
            self._await_commit(victim)
            self.pool.send_signal(victim, signal.SIGSTOP)
            self._record_fault("paused", victim)
            self._resume_s[victim] = time.monotonic() + self.rng.choice(PAUSES_S)
        self._next_s = time.monotonic() + self.rng.choice(self.intervals_s)

    def end_faults(self) -> None:
        """Let the members work undisturbed until `close`."""
        self.resume_members()

    def resume_members(self, now_s: float = float("inf")) -> None:
        """Resume the paused members that are due at `now_s`, by default all."""
        for name in [name for name, due_s in self._resume_s.items() if due_s <= now_s]:
            self.pool.send_signal(name, signal.SIGCONT)
            del self._resume_s[name]

    def close(self) -> list[Violation]:
        """Stop the members, and return their crashes.

        The last member is killed when no other is left, so that only the nodes can finish its transaction.
        """
        self.resume_members()
        last = self._running()[:1]
        reports = self.pool.stop([name for name in self._commits if name not in last])
        for name in last:
            self._kill(name)
        reports += self.pool.stop([name for name in last if name in self._commits])  # it failed before the kill
        while self._commits:
            self._commits.popitem()[1].close()
        return [
            Violation("crash", f"worker {report.name} failed: {report.failure}") for report in reports if report.failure
        ]

    def _start_member(self) -> None:
        self.counts["started"] += 1
        name = f"{self.job.name}-{self.counts['started']}"
        self._commits[name], theirs = multiprocessing.Pipe()
        with theirs:
            self.pool.start(self.member_type, replace(self.job_of(name), commits=theirs))

    def _running(self) -> list[str]:
        """Return the members that work. One that has failed is left alone, so that its report is not lost."""
        idle = {*self._resume_s, *self.pool.exited()}
        return [name for name in self._commits if name not in idle and self.pool.is_ready(name)]

    def _await_commit(self, name: str) -> None:
        end = self._commits[name]
        request = time.monotonic()
        try:
            end.send(request)
            while end.poll(ANNOUNCEMENT_S) and end.recv() != request:
                pass  # the answer to an earlier request
        except (OSError, EOFError):
            return  # the member has just failed
        time.sleep(self.rng.uniform(0, COMMIT_S))

    def _kill(self, name: str) -> None:
        self._await_commit(name)
        if name not in self.pool.exited():
            self.pool.kill(name)
            self._commits.pop(name).close()
            self._record_fault("killed", name)

    def _record_fault(self, what: str, name: str) -> None:
        self.counts[what] += 1
        self.log.append((time.monotonic(), f"{self.name}: {what} {name}"))
