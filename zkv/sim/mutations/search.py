"""The hunt: measures after how many random seeds, run with the same options, each planted bug is caught.

This shows what the simulator finds at all, and how soon. A bug that a few hundred seeds do not catch is never met (then
faults have to aim better), or met and not noticed (then a check is missing).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple


class SearchResult(NamedTuple):
    """The result for one planted bug."""

    plant: str
    seeds: int
    """How many seeds were run, with the one that caught it."""
    seed: int | None
    """The seed that caught it; None: none did."""
    processor_s: float
    """Processor time of all seeds."""
    what: str
    """The first line of the failure."""


def search_mutations(
    mutations: Sequence[str], first_seed: int, seeds: int, run: Callable[[int, str], Any]
) -> Iterator[SearchResult]:
    """Run each plant with up to `seeds` seeds, until it is caught. `run(seed, plant)` returns an outcome."""
    for mutation in mutations:
        began_s = time.process_time()
        caught, what, tried = None, "", 0
        for seed in range(first_seed, first_seed + seeds):
            tried += 1
            failure = run(seed, mutation).failure
            if failure is not None:
                caught, what = seed, failure.splitlines()[0]
                break
        yield SearchResult(mutation, tried, caught, round(time.process_time() - began_s, 1), what)


def covering_seeds(met: Mapping[int, Collection[str]], kinds: Collection[str], most: int) -> list[int]:
    """At most `most` seeds that together meet as many of `kinds` as possible. `met`: seed -> kinds that it meets."""
    chosen: list[int] = []
    missing = set(kinds)
    while len(chosen) < most:
        left = [seed for seed in met if seed not in chosen]
        if not left:
            break
        best = max(left, key=lambda seed: (len(missing.intersection(met[seed])), -seed))
        missing.difference_update(met[best])
        chosen.append(best)
    return sorted(chosen)


__all__ = ["SearchResult", "covering_seeds", "search_mutations"]
