"""How long clients had to wait because of each kind of fault.

A fault's *outage* is the longest call for a few keys that was under way when it came, or began in the second after it.
Faults overlap, and nobody can tell for which of two a client waits. So kinds of faults are compared by those that came
*alone*: nothing was disturbed at that moment, and no other fault came within a second before or after. Clients wait
without any fault, too, where they and the nodes share a machine: so the calls are measured that began and ended in the
calm second before a fault.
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
    """Something that was done to a cluster."""

    at_ms: float
    kind: str
    was_healthy: bool = True
    """Whether nothing else was disturbed at that moment."""


def outages(faults: Sequence[Fault], slots: Mapping[int, float]) -> dict[str, dict[str, Any]]:
    """Kind of fault -> how often it came, how many outages count, and their percentiles.

    `faults`: in their order. `slots`: number of a `SLOT_MS` -> how long the longest call took that began in it.
    """
    waits: dict[str, list[float]] = defaultdict(list)
    counts: dict[str, int] = defaultdict(int)
    times_ms = [-inf, *(fault.at_ms for fault in faults), inf]
    for fault, before_ms, after_ms in zip(faults, times_ms, times_ms[2:], strict=False):
        met, calm = _around(slots, fault.at_ms)
        wait_ms = max(met, default=0.0)
        counts[fault.kind] += 1
        waits[ALL].append(wait_ms)
        if fault.was_healthy and fault.at_ms - before_ms >= AFTER_MS <= after_ms - fault.at_ms:
            waits[fault.kind].append(wait_ms)
        if fault.was_healthy and fault.at_ms - before_ms >= 2 * AFTER_MS:
            waits[BASELINE].append(max(calm, default=0.0))
    counts |= {BASELINE: len(waits[BASELINE]), ALL: len(faults)}
    return {
        kind: {"faults": count, "counted": len(waits[kind]), **_percentiles(waits[kind])}
        for kind, count in counts.items()
    }


def _around(slots: Mapping[int, float], at_ms: float) -> tuple[list[float], list[float]]:
    """How long the calls took that met a fault, and those that had ended in the second before it."""
    met: list[float] = []
    calm: list[float] = []
    for slot in range(int((at_ms - AFTER_MS) / SLOT_MS), int((at_ms + AFTER_MS) / SLOT_MS)):
        took_ms = slots.get(slot, 0.0)
        (met if (slot + 1) * SLOT_MS + took_ms > at_ms else calm).append(took_ms)
    return met, calm


def _percentiles(waits_ms: list[float]) -> dict[str, int | None]:
    ordered = sorted(waits_ms)

    def at(fraction: float) -> int | None:
        return round(ordered[min(len(ordered) - 1, int(fraction * len(ordered)))]) if ordered else None

    return {"p50_ms": at(0.5), "p95_ms": at(0.95), "max_ms": at(1.0)}
