"""Choose the replica for a read, and decide when to hedge the read.

A read that any replica may serve goes to the one with the lowest (operations in flight + 1) x smoothed latency. This is
the replica ranking of C3 (Suresh et al., NSDI 2015) without its cubic term, using Finagle's peak EWMA. Slow or small
nodes therefore get fewer reads. A node that got none would never be seen to recover, so it gets one read after
`PROBE_EVERY` reads have gone elsewhere.

A hedged read (Dean & Barroso, "The Tail at Scale", CACM 2013) is also sent to a second replica once it has waited much
longer than usual, and the first reply wins. At most `HEDGE_SHARE` of all reads are hedged, so that a uniformly slow
cluster does not get more work.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Final

from zkv.core.client.links import Link

PROBE_EVERY: Final = 200
HEDGE_SHARE: Final = 0.05
HEDGE_FACTOR: Final = 3.0
"""A read is hedged after this multiple of the median latency."""
HEDGE_MIN_MS: Final = 0.5
HEDGE_BURST: Final = 20.0
"""Capacity of the token bucket for hedges."""
MEDIAN_STEP: Final = 0.05
"""Fraction by which each sample raises or lowers the estimate of the median latency."""
UNKNOWN_MS: Final = 0.0
"""Latency assumed for a node that has served no read yet, so that it is chosen first."""


class ReplicaSelector:
    """Chooses replicas and keeps the hedging budget of one client."""

    def __init__(self, rng: random.Random, *, sticky: int | None) -> None:
        self.rng = rng
        self.sticky = sticky
        """If set, a number that makes this client prefer the same replica of a shard for as long as it responds."""
        self.median_ms: float | None = None
        """Running estimate of the median read latency, by stochastic approximation (Robbins & Monro, 1951)."""
        self._hedge_tokens = 1.0
        self._scores: dict[int, float] = {}
        self._loads: dict[int, int] = {}

    def reset_loads(self) -> None:
        """Forget the loads and scores that were cached in the previous step."""
        self._scores.clear()
        self._loads.clear()

    def choose(self, shard: int, replicas: Sequence[int], links: Mapping[int, Link]) -> int:
        """Return the replica to read from. `replicas` lists those that are up, primary first, and is not empty."""
        responsive = [boot for boot in replicas if boot not in links or links[boot].pinged_ms is None]
        usable = responsive or replicas
        if len(usable) == 1:
            return usable[0]
        if self.sticky is not None:
            return usable[(self.sticky + shard) % len(usable)]
        best = usable[0]
        best_score = float("inf")
        for boot in self.rng.sample(usable, len(usable)):  # in random order, to break ties
            score = self._scores.get(boot)
            if score is None:
                score = self._score(boot, links)
            if score < best_score:
                best = boot
                best_score = score
        self._loads[best] += 1
        del self._scores[best]  # its load has changed
        for boot in usable:
            link = links.get(boot)
            if boot != best and link is not None:
                link.passed_over += 1
        return best

    def _score(self, boot: int, links: Mapping[int, Link]) -> float:
        """Return the expected wait at a node. Lower is better."""
        link = links.get(boot)
        if boot not in self._loads:
            self._loads[boot] = link.load() if link is not None else 0
        load = self._loads[boot]
        latency_ms = UNKNOWN_MS if link is None or link.latency_ms is None else link.latency_ms
        if link is not None and link.passed_over >= PROBE_EVERY:  # try it again, in case it has recovered
            link.passed_over = 0
            latency_ms = UNKNOWN_MS
        # A node of unknown latency gets a score near zero that still grows with its load.
        score = (load + 1) * latency_ms if latency_ms else load / 1000
        self._scores[boot] = score
        return score

    # --- hedging ---------------------------------------------------------------------------------------------------

    def earn_hedges(self, operations: int) -> None:
        """Add to the hedging budget for reads that were sent for the first time."""
        self._hedge_tokens = min(HEDGE_BURST, self._hedge_tokens + HEDGE_SHARE * operations)

    def record_latency(self, latency_ms: float) -> None:
        """Update the median with the latency of a read."""
        if self.median_ms is None:
            self.median_ms = latency_ms
        elif latency_ms > self.median_ms:
            self.median_ms *= 1 + MEDIAN_STEP
        else:
            self.median_ms *= 1 - MEDIAN_STEP

    @property
    def hedge_delay_ms(self) -> float:
        """How long a read waits before it is hedged."""
        return float("inf") if self.median_ms is None else max(HEDGE_MIN_MS, HEDGE_FACTOR * self.median_ms)

    def take_hedges(self, operations: int) -> bool:
        """Return whether the budget allows hedging this many operations, and charge it if so."""
        if self._hedge_tokens < operations:
            return False
        self._hedge_tokens -= operations
        return True
