"""Decide whether configurations that were measured in turn can be told apart.

Each configuration has one duration for each slice of the work. Two of them are compared slice by slice, so neither a
slow slice nor a drift of the machine's speed decides the order.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import comb
from typing import Final

SIGNIFICANCE: Final = 0.02
"""It takes 7 wins in 7 slices, 34 in 50, or 63 in 100."""
PARTS: Final = 5


def wins(first_s: Sequence[float], second_s: Sequence[float]) -> int:
    """Return the number of slices in which the first configuration was faster."""
    return sum(ours < theirs for ours, theirs in zip(first_s, second_s, strict=True))


def differ(first_s: Sequence[float], second_s: Sequence[float]) -> bool:
    """Return whether one configuration was faster in more slices than chance explains, by a sign test."""
    won, lost = wins(first_s, second_s), wins(second_s, first_s)
    outcomes = 2 * sum(comb(won + lost, count) for count in range(min(won, lost) + 1))
    return outcomes / (1 << (won + lost)) <= SIGNIFICANCE


def speedups(first_s: Sequence[float], second_s: Sequence[float]) -> list[float]:
    """Return the first configuration's rate divided by the second's, in up to `PARTS` consecutive parts."""
    bounds = sorted({len(first_s) * part // PARTS for part in range(PARTS + 1)})
    return [sum(second_s[start:end]) / sum(first_s[start:end]) for start, end in pairwise(bounds)]
