"""The steps that clerks execute, their records, and the history of calls that these records make up.

A clerk may be killed at any moment. It therefore records its steps before it sends anything, and the results of each
run of a transaction before the commit. Only the last run that was recorded can have committed.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.chaos.recorder import read_records
from tests.checkers.serializability import NOT_DONE, UNKNOWN

HASH = "hash"
DEQUE = "deque"
SORTED_SET = "sorted_set"
RANGE = "range"
QUEUE = "queue"
TYPES: Final = (RANGE, HASH, DEQUE, SORTED_SET, QUEUE)
RECEIPTS: Final = "receipts"
"""A deque to which each transaction that uses the queue adds an item, which shows whether it has committed.

Only other transactions remove these items, so none disappears without a record of its name.
"""
CONTAINERS: Final = (RANGE, HASH, DEQUE, SORTED_SET, RECEIPTS)

# The verbs of containers. The argument and the result of each are lists of items, which are empty if not mentioned.
ADD, ADD_FIRST = "add", "add first"
"""Add the argument. `ADD_FIRST` adds one item at the left end of a deque."""
LIST, FIRST, LAST = "list", "first", "last"
"""Return all items in their order, or the item at one end."""
LENGTH: Final = "length"
"""Return a list of the number of items. A `LIST` in the same transaction must follow, which names them."""
TAKE_FIRST, TAKE_LAST, TAKE_ALL, REMOVE = "take first", "take last", "take all", "remove"
"""Remove and return the item at one end, all items, or the argument if it is present."""
ADDING: Final = (ADD, ADD_FIRST)
REMOVING: Final = (TAKE_FIRST, TAKE_LAST, TAKE_ALL, REMOVE)

# The verbs of the queue. A job is known by its value, which is a unique name.
PUT: Final = "put"
"""Add a job for each name in the argument."""
TAKE, DEAD = "take", "dead"
"""Return [name, id, tries] for some ready jobs or dead letters. The argument is a list of their maximum number."""
DONE, RELEASE = "done", "release"
"""Complete or release the job [name, tries], and return a list of whether it was still held."""
HIDE_S: Final = 2.0
TRIES: Final = 3


class PlannedStep(NamedTuple):
    """An operation on a container or the queue."""

    target: str
    verb: str
    argument: Sequence[Any] = ()


Results = Sequence[Sequence[Any]]
"""The result of each step of a call."""


class StartRecord(NamedTuple):
    """The record of the start of a call."""

    client: str
    start_ms: float
    is_transaction: bool
    steps: Sequence[PlannedStep]


class ResultRecord(NamedTuple):
    """The record of the results of the call that its client started last, or of a run of its transaction."""

    client: str
    results: Results


class EndRecord(NamedTuple):
    """The record of the end of the call that its client started last."""

    client: str
    end_ms: float
    outcome: str
    runs: int
    error: str


@dataclass(eq=False, slots=True)
class RecordedCall:
    """A transaction, or a single step outside a transaction."""

    client: str
    start_ms: float
    is_transaction: bool
    steps: Sequence[PlannedStep]
    results: Results | None = None
    """What the steps returned if the call took effect, or None if that is not known."""
    end_ms: float = math.inf
    outcome: str = UNKNOWN
    error: str = ""

    def __str__(self) -> str:
        results = ["?"] * len(self.steps) if self.results is None else self.results
        steps = "; ".join(
            f"{step.target} {step.verb} {list(step.argument)} -> {result}"
            for step, result in zip(self.steps, results, strict=True)
        )
        kind = "transaction" if self.is_transaction else "call"
        return f"{self.start_ms:.1f}–{self.end_ms:.1f} {self.client} {kind} {self.outcome}: {steps}"

    def answered(self) -> Iterator[tuple[PlannedStep, Sequence[Any]]]:
        """Yield each step with its result, or nothing if the results are not known."""
        if self.results is not None:
            yield from zip(self.steps, self.results, strict=True)

    def added(self) -> list[tuple[str, str]]:
        """Return (container, item) for each item that the call adds."""
        return [(step.target, item) for step in self.steps if step.verb in ADDING for item in step.argument]

    def removed(self) -> list[tuple[str, str]]:
        """Return (container, item) for each item that the call is known to remove if it takes effect."""
        return [(step.target, item) for step, result in self.answered() if step.verb in REMOVING for item in result]

    def seen(self) -> set[tuple[str, str]]:
        """Return (container, item) for each item of another call that this one has read or removed."""
        named = ((step, result) for step, result in self.answered() if step.target != QUEUE and step.verb != LENGTH)
        return {(step.target, item) for step, result in named for item in result}.difference(self.added())


def score_of(item: str) -> int:
    """Return the score of an item in the sorted set. Many items have the same score."""
    return zlib.crc32(item.encode()) % 4


def read_calls(directory: Path) -> list[RecordedCall]:
    """Return the calls of a generation. One whose clerk was killed has an unknown outcome and never ends."""
    calls = []
    latest: dict[str, RecordedCall] = {}
    for record in read_records(directory):
        if len(record) == len(StartRecord._fields):
            client, start_ms, is_transaction, steps = record
            latest[client] = RecordedCall(client, start_ms, is_transaction, [PlannedStep(*step) for step in steps])
            calls.append(latest[client])
        elif len(record) == len(ResultRecord._fields):
            run = ResultRecord(*record)
            latest[run.client].results = run.results
        else:
            end = EndRecord(*record)
            call = latest[end.client]
            call.end_ms = end.end_ms
            call.outcome = end.outcome
            call.error = end.error
    for call in calls:
        if call.is_transaction and call.results is None:
            call.outcome = NOT_DONE  # its function has never returned
    return sorted(calls, key=lambda call: call.start_ms)
