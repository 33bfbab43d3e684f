"""Check a burst of calls that each draw a *ticket*, which is the next value of a shared counter.

A call that is a transaction also writes a *receipt*, a key of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.checkers.violations import Violation


class Draw(NamedTuple):
    """One call."""

    kind: str
    receipt: str | None
    """The key that it writes together with the counter, if any."""
    start_ms: float
    end_ms: float
    outcome: str
    ticket: int = 0
    """What it has returned, if it succeeded."""


def check_burst(draws: Sequence[Draw], total: int, receipts: Collection[str]) -> Iterator[Violation]:
    """Yield the violations. The `total` and the existing `receipts` were read at one moment, after the calls."""
    for draw in draws:
        if draw.outcome == OK and draw.receipt is not None and draw.receipt not in receipts:
            yield Violation("lost-write", f"the receipt of a successful call is missing: {draw}")
        if draw.outcome == NOT_DONE and draw.receipt in receipts:
            yield Violation("failed-write-applied", f"a call that was not done has left its receipt: {draw}")

    least = len(receipts) + sum(draw.receipt is None and draw.outcome == OK for draw in draws)
    most = least + sum(draw.receipt is None and draw.outcome == UNKNOWN for draw in draws)
    if not least <= total <= most:
        kind = "lost-write" if total < least else "duplicate-write"
        yield Violation(kind, f"the counter is {total}, but between {least} and {most} calls have taken effect")

    successes = sorted((draw for draw in draws if draw.outcome == OK), key=lambda draw: draw.ticket)
    for first, second in pairwise(successes):
        if first.ticket == second.ticket:
            yield Violation("lost-write", f"two calls got the same ticket: {first}, {second}")
    started_ms = 0.0
    """The latest start of the calls with lower tickets."""
    for draw in successes:
        if not 1 <= draw.ticket <= total:
            yield Violation("wrong-result", f"a ticket is not between 1 and the total of {total}: {draw}")
        if draw.end_ms < started_ms:
            yield Violation("stale-read", f"a call that started later than this one ended got a lower ticket: {draw}")
        started_ms = max(started_ms, draw.start_ms)
