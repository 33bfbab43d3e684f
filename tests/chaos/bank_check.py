"""Check the records of a chaos test's tellers with `tests.checkers.serializability`, and count their transactions.

Only the records of one generation are in memory at a time.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from tests.chaos.check import ClusterRecords, groups_of, read_global_records
from tests.chaos.crews.member import TIMER_EXPIRED
from tests.chaos.recorder import read_records
from tests.chaos.teller import AUDIT, LIST, PLAIN, TRANSFER, Ended, Started
from tests.checkers import serializability
from tests.checkers.serializability import OK, UNKNOWN, Append, Read, Transaction
from tests.checkers.violations import Violation

BANK_BREACHES: Final = {
    "wrong_totals": ("wrong-total",),
    "cycles": ("dependency-cycle", "incompatible-order", "partial-transaction"),
    "locks_left": ("leftover-lock",),
}
"""Category in the report of the bank -> the kinds of violations that it counts."""


def check_bank(site: ClusterRecords, show: Callable[[int, int], object]) -> tuple[dict[str, Any], list[Violation]]:
    """Return the figures of the transactions and their violations. `show(done, total)` reports progress."""
    violations = read_global_records(site).violations
    committed: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    conflicts = unknown = interrupted = 0
    groups = groups_of(site)
    for done, group in enumerate(groups, 1):
        history = []
        for started, ended in calls_in(site.directory / group):
            if started.plan:
                history.append(transaction_of(started, ended))
            if started.kind != PLAIN:
                committed[started.kind] += ended.outcome == OK
                conflicts += max(0, ended.runs - 1)
                if ended.outcome == UNKNOWN:
                    unknown += 1
                if ended.end_ms == math.inf:
                    interrupted += 1
                errors.update([ended.error] if ended.error else [])
        try:
            serializability.check(history)
        except Violation as violation:
            violations.append(violation)
        show(done, len(groups))
    figures = {
        "transactions": committed.total(),
        "transfers": committed[TRANSFER],
        "audits": committed[AUDIT],
        "list_transactions": committed[LIST],
        "conflicts": conflicts,
        "unknown": unknown,
        "interrupted": interrupted,
        "timer_exceptions": errors.pop(TIMER_EXPIRED, 0),
        "errors": dict(errors),
    }
    return figures, violations


def calls_in(directory: Path) -> Iterator[tuple[Started, Ended]]:
    """Yield the calls of a generation. One whose teller was killed has an unknown outcome and never ends."""
    in_flight: dict[str, Started] = {}
    for record in read_records(directory):
        if len(record) == len(Started._fields):
            started = Started(*record)
            in_flight[started.client] = started
        else:
            ended = Ended(*record)
            yield in_flight.pop(ended.client), ended
    for started in in_flight.values():
        yield started, Ended(started.client, math.inf, UNKNOWN, 0, "", ())


def transaction_of(started: Started, ended: Ended) -> Transaction:
    """Return a call on lists in the form that the checker takes."""
    steps: list[Append | Read] = []
    for place, (key, word) in enumerate(started.plan):
        if ended.reads:
            steps.append(Read(key, ended.reads[place].split()))
        if word is not None:
            steps.append(Append(key, word))
    return Transaction(started.client, started.start_ms, ended.end_ms, ended.outcome, steps)
