"""Keep the percentiles of short runs out of the pages and figures.

In a run of a second or two, a single pause of the machine decides the tail of the latencies.
"""

from __future__ import annotations

from typing import Final, TypeVar

MIN_RUN_S: Final = 10.0

T = TypeVar("T")


class RunTooShort(Exception):
    """A percentile cannot be published, because its run was too short."""


def publishable(percentile: T, run_s: float, name: str) -> T:
    """Return a percentile or a curve of them, which was measured for `run_s` seconds. Raises RunTooShort."""
    if run_s < MIN_RUN_S:
        raise RunTooShort(f"{name} was measured for {run_s:g} s: a percentile needs a run of at least {MIN_RUN_S:g} s")
    return percentile
