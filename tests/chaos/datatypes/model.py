"""Search for a serial order of the calls on containers that explains all their results and respects real time.

The search goes through the history in the order of time, and keeps every *configuration* that is still possible: the
contents of the containers, and which of the calls in flight have taken effect. When a call is acknowledged, only the
configurations in which it can have taken effect remain. This is Lowe's just-in-time linearization (2017), with
transactions as the operations. A call with an unknown outcome stays in flight to the end, and need never take effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from tests.chaos.datatypes import history
from tests.chaos.datatypes.history import (
    CONTAINERS,
    DEQUE,
    QUEUE,
    RECEIPTS,
    SORTED_SET,
    PlannedStep,
    RecordedCall,
    score_of,
)
from tests.checkers.serializability import OK, UNKNOWN
from tests.checkers.violations import Violation

MAX_CONFIGURATIONS: Final = 50_000
MAX_SHOWN: Final = 6
"""How many possible states, and how many other calls, a violation shows."""

Items = tuple[str, ...]
Contents = tuple[Items, ...]
"""The items of each of `CONTAINERS`, in their order."""
Configuration = tuple[Contents, frozenset[RecordedCall]]


class Undecided(Exception):
    """The history has too many possible orders to try them all."""


def check_order(calls: Sequence[RecordedCall]) -> None:
    """Raise `Violation` unless the calls, sorted by their start, are strictly serializable. May raise `Undecided`."""
    relevant = _relevant(calls)
    events = [(call.start_ms, False, call) for call in relevant]
    events += [(call.end_ms, True, call) for call in relevant if call.outcome == OK]
    in_flight: list[RecordedCall] = []
    configurations: set[Configuration] = {(((),) * len(CONTAINERS), frozenset())}
    for _, is_end, call in sorted(events, key=lambda event: event[:2]):
        if not is_end:
            in_flight.append(call)
        elif remaining := _after_acknowledgement(call, configurations, in_flight):
            configurations = remaining
            in_flight.remove(call)
        else:
            raise _violation(call, configurations, relevant)


def _relevant(calls: Sequence[RecordedCall]) -> list[RecordedCall]:
    """Return the calls on containers that can have had an effect on a result.

    A call with an unknown outcome is left out if it removes nothing and no other call has seen its items. If it has
    taken effect, then only pops with an unknown result have met these items, and they need not take effect either.
    """
    seen = {item for call in calls for item in call.seen()}

    def may_matter(call: RecordedCall) -> bool:
        if call.results is None and call.steps[0].verb in history.REMOVING:
            return True
        return not seen.isdisjoint(call.added()) or not set(call.removed()).issubset(call.added())

    on_containers = [call for call in calls if any(step.target != QUEUE for step in call.steps)]
    return [call for call in on_containers if call.outcome == OK or (call.outcome == UNKNOWN and may_matter(call))]


def _after_acknowledgement(
    acknowledged: RecordedCall, configurations: set[Configuration], in_flight: Sequence[RecordedCall]
) -> set[Configuration]:
    """Return the configurations in which a call has taken effect, after any of the others that are in flight."""
    found: set[Configuration] = set()
    visited = set(configurations)
    unexplored = list(configurations)
    while unexplored:
        contents, done = unexplored.pop()
        if acknowledged in done:
            found.add((contents, done - {acknowledged}))
            continue
        for call in _without_repetitions(call for call in in_flight if call not in done):
            after = _apply(call, contents)
            if after is None or (after == contents and call.outcome != OK):
                continue
            configuration = (after, done | {call})
            if configuration not in visited:
                visited.add(configuration)
                unexplored.append(configuration)
        if len(visited) > MAX_CONFIGURATIONS:
            raise Undecided
    return found


def _without_repetitions(calls: Iterable[RecordedCall]) -> Iterable[RecordedCall]:
    """Yield the calls, but only the first of equal steps with unknown results, because they are interchangeable."""
    steps: list[Sequence[PlannedStep]] = []
    for call in calls:
        if call.results is None:
            if call.steps in steps:
                continue
            steps.append(call.steps)
        yield call


def _apply(call: RecordedCall, contents: Contents) -> Contents | None:
    """Return the contents after a call, or None if it would have had other results than it had."""
    changed = list(contents)
    for place, step in enumerate(call.steps):
        if step.target != QUEUE:
            index = CONTAINERS.index(step.target)
            changed[index], result = _apply_step(step, changed[index])
            if call.results is not None and tuple(call.results[place]) != result:
                return None
    return tuple(changed)


def _apply_step(step: PlannedStep, items: Items) -> tuple[Items, tuple[Any, ...]]:
    """Return the items of a container after a step, and the step's result."""
    match step.verb:
        case history.ADD:
            return _ordered(step.target, (*items, *step.argument)), ()
        case history.ADD_FIRST:
            return _ordered(step.target, (*step.argument, *items)), ()
        case history.LIST:
            return items, items
        case history.FIRST:
            return items, items[:1]
        case history.LAST:
            return items, items[-1:]
        case history.LENGTH:
            return items, (len(items),)
        case history.TAKE_FIRST:
            return items[1:], items[:1]
        case history.TAKE_LAST:
            return items[:-1], items[-1:]
        case history.TAKE_ALL:
            return (), items
        case history.REMOVE:
            removed = tuple(item for item in items if item in step.argument)
            return tuple(item for item in items if item not in removed), removed
    raise AssertionError(f"unknown verb in {step}")


def _ordered(target: str, items: Items) -> Items:
    if target in (DEQUE, RECEIPTS):
        return items
    return tuple(sorted(items, key=lambda item: (score_of(item) if target == SORTED_SET else 0, item)))


def _violation(call: RecordedCall, configurations: set[Configuration], calls: Sequence[RecordedCall]) -> Violation:
    targets = {step.target for step in call.steps}
    states = {
        str({target: list(items) for target, items in zip(CONTAINERS, contents, strict=True) if target in targets})
        for contents, _ in configurations
    }
    recent = [
        other
        for other in calls
        if other is not call and other.start_ms <= call.end_ms and any(step.target in targets for step in other.steps)
    ]
    lines = [
        "no serial order explains the results of a call on ranges or collections:",
        str(call),
        *(f"possible contents: {state}" for state in sorted(states)[:MAX_SHOWN]),
        *(f"earlier or concurrent: {other}" for other in recent[-MAX_SHOWN:]),
    ]
    return Violation("dependency-cycle", "\n  ".join(lines))
