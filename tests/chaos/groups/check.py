"""Check that exactly one transaction has committed for each entry of a stream and each group (SAFETY 61).

The values of the entries are consecutive numbers from 0. Each transaction that completes an entry also writes a
*receipt*, a key that no other transaction writes. The receipts that exist at the end therefore show which transactions
have committed, even if their workers were killed before they learned the outcome.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple

from tests.checkers.serializability import NOT_DONE, OK
from tests.checkers.violations import Violation


class Receipt(NamedTuple):
    """Identifies one entry in one transaction."""

    group: str
    number: int
    """The value of the entry."""
    attempt: str
    """The name of the transaction, which is unique in the whole test."""


def check_receipts(
    groups: Sequence[str], entries: int, receipts: Collection[Receipt], outcomes: Mapping[Receipt, str]
) -> Iterator[Violation]:
    """Yield the violations. `outcomes` has what the workers were told, and lacks the last calls of killed ones."""
    commits: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
    for group, number, attempt in sorted(receipts):
        commits[group, number].append(attempt)
    for group, number in product(groups, range(entries)):
        attempts = commits.pop((group, number), [])
        if not attempts:
            yield Violation("lost-write", f"no transaction of the group {group} has committed for entry {number}")
        elif len(attempts) > 1:
            yield Violation("duplicate-write", f"the group {group} has committed {attempts} for entry {number}")
    for group, number in commits:
        yield Violation("phantom-read", f"the group {group} has handled entry {number}, which was not added")
    for receipt, outcome in outcomes.items():
        if outcome == OK and receipt not in receipts:
            yield Violation("lost-write", f"a successful transaction has left no receipt: {receipt}")
        elif outcome == NOT_DONE and receipt in receipts:
            yield Violation("failed-write-applied", f"a transaction that was not done has left its receipt: {receipt}")
