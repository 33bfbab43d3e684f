"""Check the calls on the containers of one generation.

`model.check_order` finds every wrong result, but cannot say what kind of fault it was. The checks here run first, and
name the items that were invented, doubled, lost or removed twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.chaos.datatypes.history import CONTAINERS, LIST, QUEUE, REMOVE, REMOVING, RecordedCall
from tests.chaos.datatypes.model import check_order
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.checkers.violations import Violation


def with_calls(problem: str, *calls: RecordedCall) -> str:
    """Return the message of a violation: the problem, and a line for each call that shows it."""
    return "\n  ".join([f"{problem}:", *map(str, dict.fromkeys(calls))])


def check_items(calls: Sequence[RecordedCall]) -> list[Violation]:
    """Return the first violation in these calls, which are sorted by their start. May raise `model.Undecided`."""
    for check in (_check_origins, _check_repetitions, _check_losses):
        for violation in check(calls):
            return [violation]
    try:
        check_order(calls)
    except Violation as violation:
        return [violation]
    return []


def _check_origins(calls: Sequence[RecordedCall]) -> Iterator[Violation]:
    adders = {added: call for call in calls for added in call.added()}
    for call in calls:
        for target, item in sorted(call.seen()) if call.outcome == OK else ():
            adder = adders.get((target, item))
            if adder is None:
                yield Violation("phantom-read", with_calls(f"{item} was never added to the {target}", call))
            elif adder.outcome == NOT_DONE:
                problem = f"{item} is in the {target}, although the call that adds it has failed"
                yield Violation("failed-write-applied", with_calls(problem, adder, call))


def _check_repetitions(calls: Sequence[RecordedCall]) -> Iterator[Violation]:
    removers: dict[tuple[str, str], RecordedCall] = {}
    for call in calls:
        if call.outcome != OK:
            continue
        for step, result in call.answered():
            if step.target != QUEUE and len(set(result)) < len(result):
                yield Violation("duplicate-write", with_calls(f"an item is in the {step.target} twice", call))
        for target, item in call.removed():
            if (target, item) in removers:
                problem = f"{item} was taken from the {target} twice"
                yield Violation("duplicate-write", with_calls(problem, removers[target, item], call))
            removers[target, item] = call


def _check_losses(calls: Sequence[RecordedCall]) -> Iterator[Violation]:
    """Check that the last listing of each container has the acknowledged items that nothing can have removed."""
    removed = {item for call in calls if call.outcome != NOT_DONE for item in call.removed()}
    unknown_pops: Counter[str] = Counter()
    for call in calls:
        step = call.steps[0]
        if call.outcome == UNKNOWN and call.results is None and step.verb in REMOVING:
            removed.update((step.target, item) for item in step.argument)
            unknown_pops[step.target] += step.verb != REMOVE
    acknowledged = [call for call in calls if call.outcome == OK]
    listings = {
        step.target: (call, result) for call in acknowledged for step, result in call.answered() if step.verb == LIST
    }
    for container in (target for target in CONTAINERS if target in listings):
        lister, listed = listings[container]
        missing = {
            item: call
            for call in acknowledged
            for target, item in call.added()
            if target == container and call.end_ms < lister.start_ms
            if item not in listed and (target, item) not in removed
        }
        if len(missing) > unknown_pops[container]:
            problem = f"the {container} has lost {', '.join(missing)}"
            yield Violation("lost-write", with_calls(problem, next(iter(missing.values())), lister))
