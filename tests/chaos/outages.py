"""Measure how long each kind of fault made clients wait.

The *outage* of a fault is the duration of the longest small call that was in flight when the fault occurred, or started
in the following second. When faults overlap, a delay cannot be attributed to one of them. The figures for each kind
therefore count only isolated faults: the cluster was healthy, and no other fault occurred within a second before or
after. The cluster is healthy if no fault is in progress, all its nodes are up, and the manager reports it as healthy.

A call that fails has waited for its timeout, which says nothing about the length of the outage. Failed calls are
therefore counted, and the durations are only those of the faults during which every call succeeded. Calls with a
deliberately short timeout are left out if they fail.

Clients also wait without any fault when they share a machine with the nodes. As a baseline, the same figures are
computed for the calls that started and finished in the quiet second before a fault.

A *small call* is a call of the workers in `tests.chaos.load` on one key or a few. Scans and bulk calls are not.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final, NamedTuple

SLOT_MS: Final = 10.0
AFTER_MS: Final = 1000.0
BASELINE: Final = "no fault"
ALL: Final = "all, also together"


class Fault(NamedTuple):
    """A fault that was injected into a cluster."""

    at_ms: float
    kind: str
    was_healthy: bool = True
    """Whether the cluster was healthy at that time."""


class Calls(NamedTuple):
    """A summary of some small calls."""

    longest_ms: float = 0.0
    failed: int = 0

    def joined(self, other: Calls) -> Calls:
        """Return the summary of these calls and the `other` ones."""
        return Calls(max(self.longest_ms, other.longest_ms), self.failed + other.failed)


class Slot(NamedTuple):
    """The calls that started in one interval of `SLOT_MS`, and either all succeeded or all failed."""

    number: int
    has_failed: bool = False


def outages(faults: Sequence[Fault], slots: Mapping[Slot, Calls]) -> dict[str, dict[str, Any]]:
    """Return the figures for each kind of fault. `faults` must be in chronological order.

    `faults` says how often it occurred, `counted` how often it was isolated, and `with_failures` how many of those made
    a call fail. `failed_calls` is the number of these calls. The percentiles are those of the other isolated faults.
    """
    waits: dict[str, list[Calls]] = defaultdict(list)
    counts: dict[str, int] = defaultdict(int)
    times_ms = [-inf, *(fault.at_ms for fault in faults), inf]
    for fault, before_ms, after_ms in zip(faults, times_ms, times_ms[2:], strict=False):
        met, baseline = _around(slots, fault.at_ms)
        counts[fault.kind] += 1
        waits[ALL].append(met)
        if fault.was_healthy and fault.at_ms - before_ms >= AFTER_MS <= after_ms - fault.at_ms:
            waits[fault.kind].append(met)
        if fault.was_healthy and fault.at_ms - before_ms >= 2 * AFTER_MS:
            waits[BASELINE].append(baseline)
    counts |= {BASELINE: len(waits[BASELINE]), ALL: len(faults)}
    figures = {kind: {"faults": count, **_figures(waits[kind])} for kind, count in counts.items()}
    # The seconds around two faults may overlap, so a sum would count a call twice.
    figures[ALL]["failed_calls"] = sum(calls.failed for calls in slots.values())
    return figures


def _around(slots: Mapping[Slot, Calls], at_ms: float) -> tuple[Calls, Calls]:
    """Return the calls that a fault could affect, and those in the second before it."""
    met = baseline = Calls()
    for number in range(int((at_ms - AFTER_MS) / SLOT_MS), int((at_ms + AFTER_MS) / SLOT_MS)):
        for has_failed in (False, True):
            calls = slots.get(Slot(number, has_failed), Calls())
            if (number + 1) * SLOT_MS + calls.longest_ms > at_ms:
                met = met.joined(calls)
            else:
                baseline = baseline.joined(calls)
    return met, baseline


def _figures(waits: Sequence[Calls]) -> dict[str, int | None]:
    succeeded_ms = [calls.longest_ms for calls in waits if not calls.failed]
    return {
        "counted": len(waits),
        "with_failures": len(waits) - len(succeeded_ms),
        "failed_calls": sum(calls.failed for calls in waits),
        **_percentiles(succeeded_ms),
    }


def _percentiles(waits_ms: list[float]) -> dict[str, int | None]:
    ordered = sorted(waits_ms)

    def at(fraction: float) -> int | None:
        return round(ordered[min(len(ordered) - 1, int(fraction * len(ordered)))]) if ordered else None

    return {"p50_ms": at(0.5), "p95_ms": at(0.95), "max_ms": at(1.0)}
