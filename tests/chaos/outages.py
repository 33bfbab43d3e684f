"""Measure how long each kind of fault made clients wait.

The *outage* of a fault is the duration of the longest small call that was in flight when the fault occurred, or started
in the following second. When faults overlap, a delay cannot be attributed to one of them. The figures for each kind
therefore count only isolated faults: the cluster was healthy, and no other fault occurred within a second before or
after.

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
    """Whether no other fault was in progress at that time."""


def outages(faults: Sequence[Fault], slots: Mapping[int, float]) -> dict[str, dict[str, Any]]:
    """Return, for each kind of fault, how often it occurred, how many outages were counted, and their percentiles.

    `faults` must be in chronological order. `slots` maps the number of each interval of `SLOT_MS` to the duration of
    the longest call that started in it.
    """
    waits: dict[str, list[float]] = defaultdict(list)
    counts: dict[str, int] = defaultdict(int)
    times_ms = [-inf, *(fault.at_ms for fault in faults), inf]
    for fault, before_ms, after_ms in zip(faults, times_ms, times_ms[2:], strict=False):
        met, baseline = _around(slots, fault.at_ms)
        wait_ms = max(met, default=0.0)
        counts[fault.kind] += 1
        waits[ALL].append(wait_ms)
        if fault.was_healthy and fault.at_ms - before_ms >= AFTER_MS <= after_ms - fault.at_ms:
            waits[fault.kind].append(wait_ms)
        if fault.was_healthy and fault.at_ms - before_ms >= 2 * AFTER_MS:
            waits[BASELINE].append(max(baseline, default=0.0))
    counts |= {BASELINE: len(waits[BASELINE]), ALL: len(faults)}
    return {
        kind: {"faults": count, "counted": len(waits[kind]), **_percentiles(waits[kind])}
        for kind, count in counts.items()
    }


def _around(slots: Mapping[int, float], at_ms: float) -> tuple[list[float], list[float]]:
    """Return the durations of the calls that a fault could affect, and of those in the second before it."""
    met: list[float] = []
    baseline: list[float] = []
    for slot in range(int((at_ms - AFTER_MS) / SLOT_MS), int((at_ms + AFTER_MS) / SLOT_MS)):
        took_ms = slots.get(slot, 0.0)
        (met if (slot + 1) * SLOT_MS + took_ms > at_ms else baseline).append(took_ms)
    return met, baseline


def _percentiles(waits_ms: list[float]) -> dict[str, int | None]:
    ordered = sorted(waits_ms)

    def at(fraction: float) -> int | None:
        return round(ordered[min(len(ordered) - 1, int(fraction * len(ordered)))]) if ordered else None

    return {"p50_ms": at(0.5), "p95_ms": at(0.95), "max_ms": at(1.0)}
