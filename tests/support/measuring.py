"""Measurement helpers: open-loop calls, latency percentiles, CPU time and resident memory."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

TICKS_PER_S: Final = 100
"""Unit of the CPU times in /proc/PID/stat."""


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return a percentile of sorted figures; `fraction` 0.99 gives the p99."""
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))] if ordered else float("nan")


def paced(call: Callable[[], Any], per_s: float, seconds: float) -> list[float]:
    """Make calls at a steady rate. Return their latencies in milliseconds, measured from when each call was due.

    A slow call therefore also counts against the calls that it delays, as it would for a user.
    """
    clock, took_ms = time.perf_counter, []
    began_s = clock()
    for number in range(round(per_s * seconds)):
        due_s = began_s + number / per_s
        if (left_s := due_s - clock()) > 0:
            time.sleep(left_s)
        call()
        took_ms.append(1000 * (clock() - due_s))
    return took_ms


def summary(took_ms: Sequence[float]) -> dict[str, float]:
    """Return the median, p99 and maximum of latencies."""
    ordered = sorted(took_ms)
    figures = {
        "p50_ms": percentile(ordered, 0.5),
        "p99_ms": percentile(ordered, 0.99),
        "longest_ms": ordered[-1] if ordered else float("nan"),
    }
    return {name: round(figure, 3) for name, figure in figures.items()}


def median_of(rows: Sequence[dict[str, float]], name: str) -> float:
    """Return the median of one figure over runs."""
    return round(statistics.median(row[name] for row in rows), 3)


def cpu_s(pids: Iterable[int]) -> float:
    """Return the total CPU time that the processes have used, in seconds."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / TICKS_PER_S


def rss_bytes(pid: int, *, peak: bool = False) -> int:
    """Return the resident memory of a process, or with `peak` the most that it has had."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:" if peak else "VmRSS:"))
