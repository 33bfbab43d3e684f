"""A chaos test worker that runs transactions: transfers between accounts, audits of their total, and list appends.

A *teller* may be killed at any moment, so it records the start of each transaction before it sends anything. A list is
a str of words, which lets plain appends and reads take part as transactions of one step. A transaction uses the lists
of only one generation, so the history of each generation can be checked by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from zkv.bench.chaos.load import SHORT_TIMEOUTS_S, RateLimiter
from zkv.bench.chaos.processes import TIMEOUT_S, Job, Worker
from zkv.client import Client
from zkv.client.plans import FetchMap
from zkv.errors import ZkvError
from zkv.serializability import NOT_DONE, OK, UNKNOWN

ACCOUNTS: Final = tuple(f"account-{number}" for number in range(24))
OPENING_BALANCE: Final = 100
TOTAL: Final = OPENING_BALANCE * len(ACCOUNTS)
LISTS: Final = 8
"""The number of lists in a generation."""
READ_GENERATIONS: Final = 4
"""The lists of this many generations are read, so that each is still checked after the last append to it."""
LIST_TTL_S: Final = 300.0
"""Lists expire long after their last read, which keeps the cluster small in a long test."""
TRANSFER, AUDIT, LIST, PLAIN = "transfer", "audit", "list", "plain"
"""The kinds of calls. `PLAIN` is an operation on a list outside a transaction."""

Plan = Sequence[tuple[str, str | None]]
"""The steps of a list transaction: a key, and the word to append to it or None to only read it."""


class Started(NamedTuple):
    """The record of the start of a call."""

    client: str
    kind: str
    start_ms: float
    plan: Plan


class Ended(NamedTuple):
    """The record of the end of the call that its client started last."""

    client: str
    end_ms: float
    outcome: str
    runs: int
    """How often the transaction's function was run."""
    error: str
    reads: Sequence[str]
    """What each step of the plan read before it appended. Empty if the call failed or read nothing."""


class InsufficientFunds(Exception):
    """A transfer was refused by its own function."""


@dataclass(frozen=True, kw_only=True)
class TellerJob(Job):
    """The parameters of a teller."""

    commits: Connection | None = None
    """The teller answers a message on this pipe when it is next about to commit."""


def describe_wrong_balances(balances: Sequence[Any]) -> str:
    """Describe why the balances of all accounts cannot be a state of the bank, or return ""."""
    if all(type(balance) is int and balance >= 0 for balance in balances) and sum(balances) == TOTAL:
        return ""
    return f"the balances must not be negative and must add up to {TOTAL}, but they are {list(balances)}"


class Teller(Worker):
    """A blocking client that runs one transaction at a time."""

    job: TellerJob
    _runs = 0

    def run(self) -> None:
        """Work until `stopped` is set."""
        pace = RateLimiter(self.job.per_s)
        calls = (self.transfer, self.audit, self._change_lists, self._use_plain_operation, self._read_recent_lists)
        while not self.stopped.is_set():
            with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
                if not self._reaches_own_cluster(kv):
                    self.stopped.wait(0.5)
                    continue
                while not self.stopped.wait(pace.delay_s()):
                    self.rng.choices(calls, weights=(8, 2, 7, 2, 1))[0](kv)

    def _reaches_own_cluster(self, kv: Client) -> bool:
        """Connect, and return False if that fails or the manager has the state of another cluster at the moment."""
        try:
            return bool(kv._run(FetchMap(TIMEOUT_S)).cluster == self.job.cluster)
        except ZkvError as error:
            self.record_error("connect", error)
            return False

    def transfer(self, kv: Client) -> None:
        """Move a random amount from one account to one or two others."""
        source, *targets = self.rng.sample(ACCOUNTS, self.rng.choice((2, 2, 3)))
        amount, increments = self.rng.randint(1, OPENING_BALANCE // 4), self.rng.random() < 0.5

        def move(tx: Any) -> None:
            balance = tx.get(source, 0) - amount * len(targets)
            for target in targets:
                if increments:
                    tx.incr(target, amount)
                else:
                    tx.put(target, tx.get(target, 0) + amount)
            if balance < 0:
                raise InsufficientFunds  # only now, so that there are writes to discard
            tx.put(source, balance)

        self._record(TRANSFER, lambda: self._transact(kv, move))

    def audit(self, kv: Client) -> bool:
        """Read all accounts in one transaction and check their total. Return whether they could be read."""

        def read() -> None:
            if self.rng.random() < 0.5:
                balances = kv.mget(ACCOUNTS, atomic=True)
            else:
                balances = kv.transact(self._counted(lambda tx: tx.mget(ACCOUNTS)))
            if wrong := describe_wrong_balances(balances):
                self.recorder.violation("wrong-total", f"in an audit, {wrong}")

        return self._record(AUDIT, read)

    def read_lists(self, kv: Client, generation: int) -> bool:
        """Read all lists of a generation in one transaction. Return whether they could be read."""
        keys = _lists_of(generation)

        def read() -> list[str]:
            return [words or "" for words in kv.transact(self._counted(lambda tx: tx.mget(keys)))]

        return self._record(LIST, read, [(key, None) for key in keys], generation)

    def _read_recent_lists(self, kv: Client) -> None:
        self.read_lists(kv, max(0, self.generation() - self.rng.randrange(READ_GENERATIONS)))

    def _change_lists(self, kv: Client) -> None:
        generation = self.generation()
        keys = self.rng.choices(_lists_of(generation), k=self.rng.randint(1, 4))
        plan = [(key, self.new_value_name() if self.rng.random() < 0.5 else None) for key in keys]

        def change(tx: Any) -> list[str]:
            reads = []
            for key, word in plan:
                reads.append(tx.get(key, ""))
                if word is not None:
                    tx.put(key, f"{reads[-1]} {word}", ttl_s=LIST_TTL_S)
            return reads

        self._record(LIST, lambda: self._transact(kv, change), plan, generation)

    def _use_plain_operation(self, kv: Client) -> None:
        generation = self.generation()
        key, word = self.rng.choice(_lists_of(generation)), self.new_value_name()

        def append() -> None:
            kv.append(key, f" {word}")

        if self.rng.random() < 0.3:
            self._record(PLAIN, append, [(key, word)], generation)
        else:
            read = self.rng.choice((None, "any"))
            self._record(PLAIN, lambda: [kv.get(key, "", read=read)], [(key, None)], generation)

    def _transact(self, kv: Client, function: Callable[[Any], Any]) -> Any:
        timeout_s = self.rng.choice(SHORT_TIMEOUTS_S) if self.rng.random() < 0.1 else TIMEOUT_S
        return kv.transact(self._counted(function), timeout_s=timeout_s)

    def _counted(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap the function of a transaction, to count its runs and to announce the commit that follows."""

        def run(tx: Any) -> Any:
            self._runs += 1
            result = function(tx)
            if (commits := self.job.commits) is not None and commits.poll():
                commits.send(commits.recv())
            return result

        return run

    def _record(self, kind: str, call: Callable[[], Any], plan: Plan = (), generation: int | None = None) -> bool:
        """Make a call that returns the reads of `plan` or None, and record it. Return whether it succeeded."""
        group = f"transactions-{self.generation() if generation is None else generation:04d}"
        self.recorder.write_now(group, Started(self.job.name, kind, self.recorder.now_ms(), plan))
        self._runs, outcome, failure, reads = 0, OK, "", None
        try:
            reads = call()
        except InsufficientFunds:
            outcome = NOT_DONE
        except ZkvError as error:
            self.record_error(kind, error)
            outcome, failure = UNKNOWN if error.outcome_unknown else NOT_DONE, type(error).__name__
        end_ms = self.recorder.now_ms()
        self.recorder.write_now(group, Ended(self.job.name, end_ms, outcome, self._runs, failure, reads or ()))
        return outcome == OK


def _lists_of(generation: int) -> list[str]:
    return [f"list-{generation:04d}-{number}" for number in range(LISTS)]
