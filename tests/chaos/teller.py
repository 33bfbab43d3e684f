"""A chaos test worker that runs transactions: transfers between accounts, audits of their total, and list appends.

A *teller* may be killed at any moment, so it records the start of each transaction before it sends anything. A list is
a str of words, which lets plain appends and reads take part as transactions of one step. A transaction uses the lists
of only one generation, so the history of each generation can be checked by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from tests.chaos.crews.member import CrewMember, Declined
from tests.checkers.serializability import OK
from zkv.client import Client
from zkv.client.results import ReadMode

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


def describe_wrong_balances(balances: Sequence[Any]) -> str:
    """Describe why the balances of all accounts cannot be a state of the bank, or return ""."""
    if all(type(balance) is int and balance >= 0 for balance in balances) and sum(balances) == TOTAL:
        return ""
    return f"the balances must not be negative and must add up to {TOTAL}, but they are {list(balances)}"


class Teller(CrewMember):
    """A client of the bank."""

    def make_call(self, kv: Client) -> None:
        """Make a random call."""
        calls = (self.transfer, self.audit, self._change_lists, self._use_plain_operation, self._read_recent_lists)
        self.rng.choices(calls, weights=(8, 2, 7, 2, 1))[0](kv)

    def transfer(self, kv: Client) -> None:
        """Move a random amount from one account to one or two others."""
        source, *targets = self.rng.sample(ACCOUNTS, self.rng.choice((2, 2, 3)))
        amount = self.rng.randint(1, OPENING_BALANCE // 4)
        increments = self.rng.random() < 0.5

        def move(tx: Any) -> None:
            balance = tx.get(source, 0) - amount * len(targets)
            for target in targets:
                if increments:
                    tx.incr(target, amount)
                else:
                    tx.put(target, tx.get(target, 0) + amount)
            if balance < 0:
                raise Declined  # only now, so that there are writes to discard
            tx.put(source, balance)

        self._record(TRANSFER, lambda: self.transact(kv, move))

    def audit(self, kv: Client) -> bool:
        """Read all accounts in one transaction and check their total. Return whether they could be read."""

        def read() -> None:
            if self.rng.random() < 0.5:
                balances = kv.mget(ACCOUNTS, atomic=True)
            else:
                balances = self.transact(kv, lambda tx: tx.mget(ACCOUNTS), may_hurry=False)
            wrong = describe_wrong_balances(balances)
            if wrong:
                self.recorder.violation("wrong-total", f"in an audit, {wrong}")

        return self._record(AUDIT, read)

    def read_lists(self, kv: Client, generation: int) -> bool:
        """Read all lists of a generation in one transaction. Return whether they could be read."""
        keys = lists_of(generation)

        def read() -> list[str]:
            return [words or "" for words in self.transact(kv, lambda tx: tx.mget(keys), may_hurry=False)]

        return self._record(LIST, read, [(key, None) for key in keys], generation)

    def _read_recent_lists(self, kv: Client) -> None:
        self.read_lists(kv, max(0, self.generation() - self.rng.randrange(READ_GENERATIONS)))

    def _change_lists(self, kv: Client) -> None:
        generation = self.generation()
        keys = self.rng.choices(lists_of(generation), k=self.rng.randint(1, 4))
        plan = [(key, self.new_value_name() if self.rng.random() < 0.5 else None) for key in keys]

        def change(tx: Any) -> list[str]:
            reads = []
            for key, word in plan:
                reads.append(tx.get(key, ""))
                if word is not None:
                    tx.put(key, f"{reads[-1]} {word}", ttl_s=LIST_TTL_S)
            return reads

        self._record(LIST, lambda: self.transact(kv, change), plan, generation)

    def _use_plain_operation(self, kv: Client) -> None:
        generation = self.generation()
        key = self.rng.choice(lists_of(generation))
        word = self.new_value_name()

        def append() -> None:
            kv.append(key, f" {word}")

        if self.rng.random() < 0.3:
            self._record(PLAIN, append, [(key, word)], generation)
        else:
            read: ReadMode | None = self.rng.choice((None, "any"))
            self._record(PLAIN, lambda: [kv.get(key, "", read=read)], [(key, None)], generation)

    def _record(self, kind: str, call: Callable[[], Any], plan: Plan = (), generation: int | None = None) -> bool:
        """Make a call that returns the reads of `plan` or None, and record it. Return whether it succeeded."""
        group = f"transactions-{self.generation() if generation is None else generation:04d}"
        self.recorder.write_now(group, Started(self.job.name, kind, self.recorder.now_ms(), plan))
        outcome, failure, reads = self.outcome_of(kind, call)
        end_ms = self.recorder.now_ms()
        self.recorder.write_now(group, Ended(self.job.name, end_ms, outcome, self.runs, failure, reads or ()))
        return outcome == OK


def lists_of(generation: int) -> list[str]:
    """Return the keys of the lists of a generation."""
    return [f"list-{generation:04d}-{number}" for number in range(LISTS)]
