"""Compute throughput and latency from two cumulative reports of a node (see `measurements.latency_stats`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from zkv.core.node.measurements.latency_stats import BOUNDS_MS, histogram


class Rate(NamedTuple):
    """The throughput and latencies of one kind of operation, or of several combined."""

    per_s: float
    requests: Sequence[float]
    """Latency histogram: the count of each bucket, followed by the total time in milliseconds."""

    def percentile_ms(self, fraction: float) -> float | None:
        """Return the latency at `fraction`, interpolated linearly within its bucket, or None without requests."""
        left = fraction * sum(self.requests[:-1])
        for low, high, count in zip((0, *BOUNDS_MS), (*BOUNDS_MS, BOUNDS_MS[-1]), self.requests, strict=False):
            if 0 < left <= count:
                return round(low + (high - low) * left / count, 3)
            left -= count
        return None


def rates_between(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Rate]:
    """Return the rate of each kind of operation that occurred between two reports."""
    rates = {}
    seconds = max(1.0, after["clock_ms"] - before["clock_ms"]) / 1000
    for op in after["operations"] | after["requests"]:
        count = after["operations"].get(op, 0) - before["operations"].get(op, 0)
        old, new = (report["requests"].get(op) or histogram() for report in (before, after))
        if count > 0 or new[-1] > old[-1]:
            rates[op] = Rate(count / seconds, [now - then for then, now in zip(old, new, strict=True)])
    return rates


def combine_rates(rates: Iterable[Rate]) -> Rate:
    """Return the sum of several rates."""
    per_s, requests = zip(Rate(0.0, histogram()), *rates, strict=True)
    return Rate(sum(per_s), [sum(counts) for counts in zip(*requests, strict=True)])
