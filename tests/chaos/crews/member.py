"""The base class of the chaos test's workers that run transactions."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from tests.chaos.crews.timer import InterruptTimer, TimerExpired
from tests.chaos.load import SHORT_TIMEOUTS_S, RateLimiter
from tests.chaos.processes import TIMEOUT_S, Worker, WorkerJob
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from zkv.client import Client
from zkv.client.plans import FetchMap
from zkv.errors import ZkvError

TIMER_SHARE: Final = 0.2
"""The fraction of transactions in which the timer is started. Some of them end before it expires."""
MAX_COMMIT_S: Final = 0.05
"""A commit that took longer has waited for a fault, and says nothing about the next one."""
TIMER_EXPIRED: Final = TimerExpired.__name__


@dataclass(frozen=True, kw_only=True)
class MemberJob(WorkerJob):
    """The parameters of a member of a crew."""

    commits: Connection | None = None
    """The member answers a message on this pipe when it is next about to commit."""

    def announce_commit(self) -> None:
        """Tell the crew that the member is about to commit, if the crew is waiting for that."""
        if self.commits is not None and self.commits.poll():
            self.commits.send(self.commits.recv())


class Declined(Exception):
    """The function of a transaction has decided not to commit."""


class CallOutcome(NamedTuple):
    """How a call has ended."""

    outcome: str
    error: str = ""
    """The name of the exception's type, or "" after a success or `Declined`."""
    result: Any = None


class CrewMember(Worker):
    """A blocking client that makes one call at a time. A timer signal interrupts some of its transactions."""

    job: MemberJob

    def __init__(self, job: MemberJob) -> None:
        super().__init__(job)
        self.timer = InterruptTimer()
        self.runs = 0
        """How often the function of the last call's transaction was run."""
        self._commit_s = MAX_COMMIT_S / 10
        """The duration of a recent commit."""

    def make_call(self, kv: Client) -> None:
        """Choose a call, make it and record it. Nothing may follow a transaction within the same call of this."""
        raise NotImplementedError

    def run(self) -> None:
        """Work until `stopped` is set."""
        self.timer.install()
        pace = RateLimiter(self.job.per_s)
        while not self.stopped.is_set():
            with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
                is_usable = self._reaches_own_cluster(kv)
                while is_usable and not self.stopped.wait(pace.delay_s()):
                    self.make_call(kv)
                    # An interrupted client may have to connect again.
                    is_usable = not self.timer.has_fired or self._reaches_own_cluster(kv)
            self.stopped.wait(0.5)

    def _reaches_own_cluster(self, kv: Client) -> bool:
        """Connect, and return False if that fails or the manager has the state of another cluster at the moment."""
        try:
            return bool(kv._run(FetchMap(TIMEOUT_S)).cluster == self.job.cluster)
        except ZkvError as error:
            self.record_error("connect", error)
            return False

    def announce_commit(self) -> None:
        """Tell the crew that a transaction is about to commit, if the crew is waiting for that."""
        self.job.announce_commit()

    def outcome_of(self, what: str, call: Callable[[], Any]) -> CallOutcome:
        """Make a call, and return how it has ended. A call that the timer has made fail has an unknown outcome."""
        self.runs = 0
        self.timer.has_fired = False
        try:
            return CallOutcome(OK, result=call())
        except Declined:
            return CallOutcome(NOT_DONE)
        except TimerExpired:
            return CallOutcome(UNKNOWN, TIMER_EXPIRED)
        except ZkvError as error:
            self.record_error(what, error)
            is_unknown = error.outcome_unknown or self.timer.has_fired
            return CallOutcome(UNKNOWN if is_unknown else NOT_DONE, type(error).__name__)

    def transact(self, kv: Client, function: Callable[[Any], Any], *, may_hurry: bool = True) -> Any:
        """Run a transaction, count its runs, and announce its commit. If it `may_hurry`, its timeout may be short."""
        timeout_s = self.rng.choice(SHORT_TIMEOUTS_S) if may_hurry and self.rng.random() < 0.1 else TIMEOUT_S
        is_timed = self.rng.random() < TIMER_SHARE
        is_early = self.rng.random() < 0.25
        delay_s = self.rng.uniform(0, self._commit_s)
        returned_s = 0.0

        def run(tx: Any) -> Any:
            nonlocal returned_s
            if self.timer.has_fired:
                raise TimerExpired  # the client may have connected again, and its cluster has not been checked
            self.runs += 1
            if is_timed and is_early:
                self.timer.start(delay_s)
            result = function(tx)
            self.timer.postponed(self.announce_commit)
            if is_timed and not is_early:
                self.timer.start(delay_s)
            returned_s = time.monotonic()
            return result

        result = self.timer.run(lambda: kv.transact(run, timeout_s=timeout_s))
        self._commit_s += (min(time.monotonic() - returned_s, MAX_COMMIT_S) - self._commit_s) / 4
        return result
