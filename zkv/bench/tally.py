"""The results of a load: latencies and errors by kind of operation. The tallies of several clients can be added."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from zkv.bench.histogram import Histogram, merged
from zkv.errors import ZkvError

GET: Final = "get"
PUT: Final = "put"
KINDS: Final = (GET, PUT)


def _histograms() -> dict[str, Histogram]:
    return {kind: Histogram() for kind in KINDS}


def _counters() -> dict[str, Counter[str]]:
    return {kind: Counter() for kind in KINDS}


@dataclass
class Tally:
    """The results of one or more clients."""

    latencies: dict[str, Histogram] = field(default_factory=_histograms)
    """Kind -> latencies of the operations that succeeded, in nanoseconds."""
    errors: dict[str, Counter[str]] = field(default_factory=_counters)
    """Kind -> name of an error -> number of operations that failed with it."""
    missed: int = 0
    """Number of gets that found no entry."""
    skipped: int = 0
    """Number of overdue operations of an open loop that were dropped at the end."""
    began_ns: int = 0
    ended_ns: int = 0
    """When the load was scheduled to start and when its last call returned, on the monotonic clock."""

    def succeeded(self, kind: str, took_ns: int, operations: int = 1) -> None:
        """Count operations that took `took_ns` each."""
        if operations:
            self.latencies[kind].record(took_ns, operations)

    def failed(self, kind: str, error: ZkvError, operations: int = 1) -> None:
        """Count operations that failed."""
        doubt = ", outcome unknown" if error.outcome_unknown and kind == PUT else ""
        self.errors[kind][type(error).__name__ + doubt] += operations

    def took(self, kind: str, results: list[Any], took_ns: int) -> None:
        """Count the results of a call with several operations. The results may include errors."""
        failed = 0
        if any(issubclass(result_type, ZkvError) for result_type in set(map(type, results))):
            for result in results:
                if isinstance(result, ZkvError):
                    self.failed(kind, result)
                    failed += 1
        if kind == GET:
            self.missed += results.count(None)
        self.succeeded(kind, took_ns, len(results) - failed)

    @property
    def operations(self) -> int:
        """The number of operations that succeeded."""
        return sum(histogram.count for histogram in self.latencies.values())

    @property
    def failures(self) -> int:
        """The number of operations that failed."""
        return sum(errors.total() for errors in self.errors.values())

    @property
    def seconds(self) -> float:
        """The duration of the load."""
        return (self.ended_ns - self.began_ns) / 1e9

    def add(self, other: Tally) -> None:
        """Add the tally of another client that ran at the same time."""
        for kind in KINDS:
            self.latencies[kind].merge(other.latencies[kind])
            self.errors[kind].update(other.errors[kind])
        self.missed += other.missed
        self.skipped += other.skipped
        self.began_ns = min(self.began_ns, other.began_ns) if self.began_ns else other.began_ns
        self.ended_ns = max(self.ended_ns, other.ended_ns)

    def figures(self) -> dict[str, Any]:
        """Return the results as a dict for JSON."""
        seconds = self.seconds
        kinds: dict[str, Any] = {}
        for kind, latencies in (*self.latencies.items(), ("all", merged(self.latencies.values()))):
            errors = sum(self.errors.values(), Counter()) if kind == "all" else self.errors[kind]
            if latencies.count or errors:
                per_s = round(latencies.count / seconds, 1) if seconds else 0.0
                kinds[kind] = {
                    **latencies.figures(),
                    "ops_per_s": per_s,
                    "errors": dict(errors),
                    "curve_ms": latencies.curve_ms(),
                }
        return {"seconds": round(seconds, 3), "kinds": kinds, "missed": self.missed, "skipped": self.skipped}


def table_of(kinds: Mapping[str, Mapping[str, Any]]) -> str:
    """Format the "kinds" of `Tally.figures` as a table, with one line per kind and right-aligned numbers."""
    head = ("", "operations", "ops/s", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms", "errors")
    rows: list[tuple[str, ...]] = [head]
    for kind, summary in kinds.items():
        times = (summary[name] for name in ("p50_ms", "p90_ms", "p99_ms", "p99_9_ms", "max_ms"))
        rows.append(
            (
                kind,
                f"{summary['count']:,}",
                f"{summary['ops_per_s']:,.0f}",
                *("-" if ms is None else f"{ms:.3f}" for ms in times),
                f"{sum(summary['errors'].values()):,}",
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join((name.ljust(widths[0]), *map(str.rjust, cells, widths[1:]))) for name, *cells in rows)
