"""Decide whether configurations that were measured in turn can be told apart.

Each configuration has one rate for each round. Two of them are compared round by round, with a sign test, so neither a
slow round nor a drift of the machine's speed decides the order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import combinations
from math import comb
from typing import Final

SIGNIFICANCE: Final = 0.02
"""It takes 7 wins in 7 rounds, 10 in 11, or 12 in 14. It is below 0.05 because the test is repeated each round."""


def differ(first: Sequence[float], second: Sequence[float]) -> bool:
    """Return whether one configuration was faster in more rounds than chance explains."""
    rounds = [(ours, theirs) for ours, theirs in zip(first, second, strict=True) if ours != theirs]
    wins = sum(ours > theirs for ours, theirs in rounds)
    exceptions = min(wins, len(rounds) - wins)
    outcomes = 2 * sum(comb(len(rounds), count) for count in range(exceptions + 1))
    return outcomes <= SIGNIFICANCE * (1 << len(rounds))


def undecided(rates: Mapping[int, Sequence[float]]) -> list[tuple[int, int]]:
    """Return the pairs of configurations that cannot be told apart, given the rates of each."""
    return [(low, high) for low, high in combinations(sorted(rates), 2) if not differ(rates[low], rates[high])]


def verdict(rates: Mapping[int, Sequence[float]]) -> str:
    """Return a clause that says which numbers of replicas cannot be told apart, given the rates of each."""
    pairs = undecided(rates)
    if not pairs:
        return "the order is stable"
    if len(pairs) == comb(len(rates), 2):
        return "no two numbers of replicas can be told apart"
    return ", and ".join(f"{low} and {high} replicas cannot be told apart" for low, high in pairs)
