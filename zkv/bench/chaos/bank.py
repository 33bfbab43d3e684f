"""The bank of a chaos test: open its accounts, kill and pause its tellers, and check the state that they leave.

A signal is sent a few milliseconds after a teller has announced a commit, so that it usually arrives between two steps
of the commit protocol.
"""

from __future__ import annotations

import multiprocessing
import random
import signal
import time
from collections import Counter
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Final

from zkv.bench.chaos.nemesis import PAUSES_S
from zkv.bench.chaos.processes import TIMEOUT_S, WorkerPool
from zkv.bench.chaos.teller import ACCOUNTS, OPENING_BALANCE, READ_GENERATIONS, Teller, TellerJob
from zkv.client import Client
from zkv.errors import ZkvError
from zkv.runtime.client.admin_link import AdminLink
from zkv.violations import Violation

TELLERS: Final = 3
INTERVALS_S: Final = (1.0, 2.0, 3.0)
ANNOUNCEMENT_S: Final = 0.3
"""How long a signal is held back for a teller that does not commit."""
COMMIT_S: Final = 0.004
"""The longest delay between an announced commit and the signal."""
CLEANUP_S: Final = 20.0
"""Time limit for the nodes of a healthy cluster to finish the transactions that tellers have left."""


class Bank:
    """Runs tellers in `pool`. Call `open`, then `step` frequently, then `close`, and last `check_final_state`."""

    def __init__(self, pool: WorkerPool, job: TellerJob) -> None:
        """`job` has the parameters of each teller, and the prefix of their names."""
        self.pool = pool
        self.job = job
        self.rng = random.Random(f"{job.seed} bank")
        self.counts: Counter[str] = Counter()
        """The number of tellers that were "started", "killed" and "paused"."""
        self.log: list[tuple[float, str]] = []
        """(time in seconds of the monotonic clock, description) of each fault."""
        self._commits: dict[str, Connection] = {}
        """Name of a teller -> our end of its `TellerJob.commits`."""
        self._resume_s: dict[str, float] = {}
        """Name of a paused teller -> when to resume it."""
        self._next_s = 0.0

    def open(self) -> None:
        """Create the accounts and start the tellers."""
        with Client(self.job.manager, timeout_s=5 * TIMEOUT_S) as kv:
            kv.mput(dict.fromkeys(ACCOUNTS, OPENING_BALANCE), atomic=True)
        for _ in range(TELLERS):
            self._start_teller()

    def step(self) -> None:
        """Resume the tellers whose pause is over, and pause or replace one if that is due."""
        self.resume_tellers(time.monotonic())
        if time.monotonic() >= self._next_s and (running := self._running()):
            victim = self.rng.choice(running)
            if self.rng.random() < 0.5:
                self._kill(victim)
                self._start_teller()
            else:
                self._await_commit(victim)
                self.pool.send_signal(victim, signal.SIGSTOP)
                self._record_fault("paused", victim)
                self._resume_s[victim] = time.monotonic() + self.rng.choice(PAUSES_S)
            self._next_s = time.monotonic() + self.rng.choice(INTERVALS_S)

    def resume_tellers(self, now_s: float = float("inf")) -> None:
        """Resume the paused tellers that are due at `now_s`, by default all."""
        for name in [name for name, due_s in self._resume_s.items() if due_s <= now_s]:
            self.pool.send_signal(name, signal.SIGCONT)
            del self._resume_s[name]

    def close(self) -> list[Violation]:
        """Stop the tellers, and return their crashes.

        The last teller is killed when no other is left, so that only the nodes can finish its transaction.
        """
        self.resume_tellers()
        last = self._running()[:1]
        reports = self.pool.stop([name for name in self._commits if name not in last])
        for name in last:
            self._kill(name)
        reports += self.pool.stop([name for name in last if name in self._commits])  # it failed before the kill
        for end in self._commits.values():
            end.close()
        return [Violation("crash", f"worker {one.name} failed: {one.failure}") for one in reports if one.failure]

    def check_final_state(self) -> list[Violation]:
        """Check that no transaction stays open, that each account can be written, and that the total is right.

        The final reads are recorded like those of a teller, and so is a wrong total.
        """
        auditor = Teller(replace(self.job, name="auditor"))
        newest = auditor.generation()
        try:
            violations = self._await_cleanup()
            with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
                violations += _write_each_account(kv)
                generations = range(max(0, newest - READ_GENERATIONS + 1), newest + 1)
                if not (auditor.audit(kv) and all(auditor.read_lists(kv, one) for one in generations)):
                    errors = ", ".join(auditor.report.errors)
                    violations.append(Violation("unavailable", f"a transaction failed after the faults: {errors}"))
        except ZkvError as error:
            return [Violation("unavailable", f"the bank is unavailable after the faults: {error!r}")]
        return violations

    def _await_cleanup(self) -> list[Violation]:
        deadline_s = time.monotonic() + CLEANUP_S
        with AdminLink(self.job.manager, timeout_s=TIMEOUT_S) as link:
            while True:
                status = link.status()
                reports = link.timings(status)
                still_open = {
                    node["name"]: reports.get(node["boot"], {}).get("open_transactions")
                    for node in status["nodes"]
                    if node["state"] == "up"
                }
                if set(still_open.values()) == {0}:
                    return []
                if time.monotonic() > deadline_s:
                    text = f"open transactions by node, {CLEANUP_S:g} s after the last client (None if not reported)"
                    return [Violation("leftover-lock", f"{text}: {still_open}")]
                time.sleep(0.2)

    def _start_teller(self) -> None:
        self.counts["started"] += 1
        name = f"{self.job.name}-{self.counts['started']}"
        self._commits[name], theirs = multiprocessing.Pipe()
        with theirs:
            self.pool.start(Teller, replace(self.job, name=name, commits=theirs))

    def _running(self) -> list[str]:
        """Return the tellers that work. One that has failed is left alone, so that its report is not lost."""
        idle = {*self._resume_s, *self.pool.exited()}
        return [name for name in self._commits if name not in idle and self.pool.is_ready(name)]

    def _await_commit(self, name: str) -> None:
        end, request = self._commits[name], time.monotonic()
        try:
            end.send(request)
            while end.poll(ANNOUNCEMENT_S) and end.recv() != request:
                pass  # the answer to an earlier request
        except (OSError, EOFError):
            return  # the teller has just failed
        time.sleep(self.rng.uniform(0, COMMIT_S))

    def _kill(self, name: str) -> None:
        self._await_commit(name)
        if name not in self.pool.exited():
            self.pool.kill(name)
            self._commits.pop(name).close()
            self._record_fault("killed", name)

    def _record_fault(self, what: str, name: str) -> None:
        self.counts[what] += 1
        self.log.append((time.monotonic(), f"bank: {what} {name}"))


def _write_each_account(kv: Client) -> list[Violation]:
    """Write each account without changing its balance, and return a violation for each write that fails."""
    pipeline = kv.pipeline(return_exceptions=True)
    for account in ACCOUNTS:
        pipeline.incr(account, 0)
    return [
        Violation("leftover-lock", f"{account} cannot be written after the faults: {result!r}")
        for account, result in zip(ACCOUNTS, pipeline.execute(), strict=True)
        if isinstance(result, ZkvError)
    ]
