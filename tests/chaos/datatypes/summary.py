"""Check the records of a chaos test's clerks, and count what was checked for each data type."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.chaos.check import ClusterRecords, groups_of, read_global_records
from tests.chaos.crews.member import TIMER_EXPIRED
from tests.chaos.datatypes.history import (
    DEQUE,
    FIRST,
    LAST,
    LIST,
    RECEIPTS,
    TAKE,
    TAKE_ALL,
    TAKE_FIRST,
    TAKE_LAST,
    TYPES,
    read_calls,
)
from tests.chaos.datatypes.item_check import check_items
from tests.chaos.datatypes.job_check import JobChecker
from tests.chaos.datatypes.model import Undecided
from tests.checkers.serializability import OK, UNKNOWN
from tests.checkers.violations import Violation

_FINDING = (LIST, FIRST, LAST, TAKE_FIRST, TAKE_LAST, TAKE_ALL, TAKE)
"""The verbs whose result is empty only if there is nothing to find."""


def check_warehouse(site: ClusterRecords, show: Callable[[int, int], object]) -> tuple[dict[str, Any], list[Violation]]:
    """Return the figures of the warehouse and its violations. `show(done, total)` reports progress."""
    types = {name: {"alone": 0, "in_transactions": 0, "empty": 0} for name in TYPES}
    errors: Counter[str] = Counter()
    transactions = unknown = undecided = 0
    item_violations = []
    jobs = JobChecker()
    groups = groups_of(site)
    for done, group in enumerate(groups, 1):
        calls = read_calls(site.directory / group)
        try:
            item_violations += check_items(calls)
        except Undecided:
            undecided += 1
        jobs.add(calls)
        for call in calls:
            if call.is_transaction and call.outcome == OK:
                transactions += 1
            if call.outcome == UNKNOWN:
                unknown += 1
            errors.update([call.error] if call.error else [])
            for step, result in call.answered() if call.outcome == OK else ():
                counts = types[DEQUE if step.target == RECEIPTS else step.target]
                counts["in_transactions" if call.is_transaction else "alone"] += 1
                counts["empty"] += step.verb in _FINDING and not result
        show(done, len(groups))
    job_violations = jobs.check()
    figures = {
        "transactions": transactions,
        "types": types,
        "jobs": jobs.figures(),
        "item_violations": len(item_violations),
        "job_violations": len(job_violations),
        "undecided": undecided,
        "unknown": unknown,
        "timer_exceptions": errors.pop(TIMER_EXPIRED, 0),
        "errors": dict(errors),
    }
    return figures, [*read_global_records(site).violations, *item_violations, *job_violations]
