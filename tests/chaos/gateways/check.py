"""Check the records of a chaos test's Redis clients, and count their calls.

- The transactions on lists, and the words of the backlogs, must be strictly serializable
  (`tests.checkers.serializability`).
- The calls on containers must have a serial order that respects real time (`datatypes.item_check`).
- The counters and logs must be linearizable (`tests.checkers.linearizability`). That checker orders operations by their
  versions, which Redis does not have. The value of a counter and the length of a log take their place, because each
  write raises them and returns the result.
- Each read of a register must return a value that can be current and has not expired (`register_check`).
- Each counter of transfers must include all transfers that were acknowledged, and none that was refused.

Only the records of one generation are in memory at a time.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.chaos import register_check
from tests.chaos.bank_check import calls_in, transaction_of
from tests.chaos.check import ClusterRecords, groups_of, read_global_records
from tests.chaos.datatypes.history import REMOVING, RecordedCall, read_calls
from tests.chaos.datatypes.item_check import check_items
from tests.chaos.datatypes.model import Undecided
from tests.chaos.gateways.caller import NO_REPLY
from tests.chaos.gateways.consumer import BACKLOG, CONTAINER_GROUP, TARGETS
from tests.chaos.gateways.teller import BRIEF, COUNTER, LOG, REGISTER_TTLS_MS, SINGLE_KINDS, TRANSFER_COUNT
from tests.chaos.teller import AUDIT, LIST, TRANSFER, Ended, Started
from tests.checkers import serializability
from tests.checkers.linearizability import CLOCK_SKEW_MS, MAX_CLOCK_RATE, History, Operation
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from tests.checkers.violations import Violation

EXPIRY_MARGIN_MS: Final = CLOCK_SKEW_MS + REGISTER_TTLS_MS[BRIEF] * (1 - 1 / MAX_CLOCK_RATE)
"""The error in an expiry that the chaos test also accepts from zkv's own clients."""
KILLED_CLIENT: Final = "killed client"
"""The error of a call whose client was killed."""
CONTAINER, BLOCKING_POP, WATCHED_POP = "container", "blocking pop", "watched pop"
"""The kinds under which calls on containers are counted. The first includes the other two."""

Calls = Sequence[tuple[Started, Ended]]


@dataclass
class TransferTally:
    """The transfers that increment one counter."""

    outcomes: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    executed: int | None = None
    """The final value of the counter, or None if it could not be read."""

    @property
    def is_wrong(self) -> bool:
        """Whether the counter contradicts the outcomes."""
        return self.executed is not None and not 0 <= self.executed - self.outcomes[OK] <= self.outcomes[UNKNOWN]


@dataclass
class GatewayResults:
    """What the check has found."""

    violations: list[Violation]
    succeeded: Counter[str] = field(default_factory=Counter)
    """The number of successful calls by kind."""
    errors: Counter[str] = field(default_factory=Counter)
    unknown: int = 0
    undecided: int = 0
    """The number of containers for which the order of the calls could not be checked to the end."""
    transfers: dict[str, TransferTally] = field(default_factory=lambda: defaultdict(TransferTally))
    """The key of a counter of transfers -> its transfers."""

    def count(self, started: Started, ended: Ended) -> None:
        """Add a call to the figures."""
        errors = _errors_of(ended)
        self.succeeded[started.kind] += ended.outcome == OK
        if ended.outcome == UNKNOWN:
            self.unknown += 1
        self.errors.update(errors)
        if started.kind == TRANSFER:
            self.transfers[_key_of(started)].outcomes[ended.outcome] += 1
            self.transfers[_key_of(started)].errors.update(errors)
        elif started.kind == TRANSFER_COUNT and ended.outcome == OK:
            self.transfers[_key_of(started)].executed = int(ended.reads[0] or 0)

    def count_on_container(self, call: RecordedCall) -> None:
        """Add a call on a container to the figures."""
        if call.outcome == UNKNOWN:
            self.unknown += 1
        self.errors.update(_errors_of(call))
        if call.outcome == OK:
            self.succeeded[CONTAINER] += 1
            self.succeeded[BLOCKING_POP] += _is_blocking(call)
            self.succeeded[WATCHED_POP] += call.is_transaction

    def figures(self) -> dict[str, Any]:
        """Return the figures for the report."""
        return {
            "transfers": self.succeeded[TRANSFER],
            "audits": self.succeeded[AUDIT],
            "list_transactions": self.succeeded[LIST],
            "single_commands": sum(self.succeeded[kind] for kind in SINGLE_KINDS),
            "container_calls": self.succeeded[CONTAINER],
            "blocking_pops": self.succeeded[BLOCKING_POP],
            "watched_pops": self.succeeded[WATCHED_POP],
            "backlog_calls": self.succeeded[BACKLOG],
            "undecided": self.undecided,
            "unknown": self.unknown,
            "errors": dict(self.errors),
            "wrong_results": len(self.violations),
        }


def check_gateways(site: ClusterRecords, show: Callable[[int, int], object]) -> GatewayResults:
    """Check all records. `show(done, total)` reports progress."""
    results = GatewayResults(read_global_records(site).violations)
    groups = groups_of(site)
    for done, group in enumerate(groups, 1):
        check = _check_containers if group.startswith(CONTAINER_GROUP) else _check_keys
        for violation in check(site.directory / group, results):
            results.violations.append(Violation(violation.kind, f"through the gateways: {violation}"))
        show(done, len(groups))
    results.violations += _wrong_counters(results.transfers)
    return results


def _check_containers(directory: Path, results: GatewayResults) -> Iterator[Violation]:
    calls = read_calls(directory)
    for call in calls:
        results.count_on_container(call)
    for target in TARGETS:
        try:
            yield from _check_container([call for call in calls if call.steps[0].target == target])
        except Undecided:
            results.undecided += 1


def _check_container(calls: Sequence[RecordedCall]) -> list[Violation]:
    """Return the first violation in the calls on one container. May raise `Undecided`.

    If the client of a blocking pop has gone, the gateway puts the item back, and other calls miss it until then. The
    model has no such step, so a wrong order counts only if it begins before that pop. Losing or doubling an item always
    counts.
    """
    violations = check_items(calls)
    abandoned = [call for call in calls if _is_blocking(call) and (call.end_ms == math.inf or call.error == NO_REPLY)]
    if not abandoned or [violation.kind for violation in violations] != ["dependency-cycle"]:
        return violations
    until_ms = abandoned[0].start_ms
    earlier = [
        replace(call, outcome=UNKNOWN) if call.outcome == OK and call.end_ms >= until_ms else call
        for call in calls
        if call.start_ms < until_ms
    ]
    violations = check_items(earlier)
    if violations:
        return violations
    raise Undecided


def _is_blocking(call: RecordedCall) -> bool:
    return call.steps[0].verb in REMOVING and bool(call.steps[0].argument)


def _check_keys(directory: Path, results: GatewayResults) -> Iterator[Violation]:
    by_kind: dict[str, list[tuple[Started, Ended]]] = defaultdict(list)
    for started, ended in sorted(calls_in(directory), key=lambda call: call[0].start_ms):
        results.count(started, ended)
        by_kind[started.kind].append((started, ended))
    for kind, check in _CHECKS.items():
        try:
            check(by_kind[kind])
        except Violation as violation:
            yield violation


def _check_lists(calls: Calls) -> None:
    serializability.check(transaction_of(*call) for call in calls)


def _check_counter_or_log(calls: Calls) -> None:
    history = History()
    for started, ended in calls:
        history.operations[_key_of(started)].append(_operation_of(started, ended))
    history.check()


def _operation_of(started: Started, ended: Ended) -> Operation:
    ((key, word),) = started.plan
    if word is None:
        kind = "get"
    else:
        kind = "incr" if started.kind == COUNTER else "append"
    operation = Operation(started.client, kind, key, started.start_ms, word, ended.end_ms, ended.outcome)
    if ended.outcome == OK:
        (reply,) = ended.reads
        if word is not None:
            operation.result = operation.version = int(reply)
        elif started.kind == COUNTER:
            operation.value = int(reply) if reply else reply
            operation.version = int(reply or 0)
        else:
            operation.value = reply
            operation.version = len(reply or "")
    return operation


def _check_register(calls: Calls) -> None:
    puts = []
    gets = []
    for started, ended in calls:
        ((key, word),) = started.plan
        if word is None and ended.outcome == OK:
            gets.append(register_check.Get(key, ended.reads[0], started.start_ms, ended.end_ms))
        elif word is not None and ended.outcome != NOT_DONE:
            done_ms = ended.end_ms if ended.outcome == OK else register_check.NEVER
            puts.append(register_check.Put(key, word, started.start_ms, done_ms, REGISTER_TTLS_MS[started.kind]))
    stories = register_check.judge(puts, gets, margin_ms=EXPIRY_MARGIN_MS).stories
    if stories:
        raise Violation("wrong-result", "\n  ".join(stories))


_CHECKS: Final[dict[str, Callable[[Calls], None]]] = {
    LIST: _check_lists,
    BACKLOG: _check_lists,
    COUNTER: _check_counter_or_log,
    LOG: _check_counter_or_log,
    **dict.fromkeys(REGISTER_TTLS_MS, _check_register),
}
"""The kind of a call -> the function that checks the calls of that kind in one generation."""


def _wrong_counters(transfers: dict[str, TransferTally]) -> Iterator[Violation]:
    for key, tally in transfers.items():
        if tally.is_wrong:
            kind = "lost-write" if (tally.executed or 0) < tally.outcomes[OK] else "duplicate-write"
            yield Violation(kind, f"{key} is {tally.executed}, but its transfers ended so: {dict(tally.outcomes)}")


def _errors_of(call: Ended | RecordedCall) -> list[str]:
    """Return a list of the error with which a call ended, or an empty one."""
    if call.end_ms == math.inf:
        return [KILLED_CLIENT]
    return [call.error] if call.error else []


def _key_of(started: Started) -> str:
    return started.plan[0][0]
