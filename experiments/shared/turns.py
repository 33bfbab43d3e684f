"""Measure several sides in alternating turns, so that a temporary slowdown of the machine affects them equally."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from itertools import count
from typing import Final

TURN_S: Final = 0.1

Turn = Callable[[], float]
"""Makes calls for one turn, and returns the calls per second."""


def timed(call: Callable[[int], object]) -> Turn:
    """Return a turn of sequential calls, each of which receives the next number."""
    numbers = count()

    def turn() -> float:
        began_s, calls = time.perf_counter(), 0
        while (took_s := time.perf_counter() - began_s) < TURN_S:
            call(next(numbers))
            calls += 1
        return calls / took_s

    return turn


def interleave(turns: Mapping[str, Turn], rounds: int) -> dict[str, list[float]]:
    """Return the rates of each side's turns. The order rotates, and a first round for warming up is not counted."""
    rates: dict[str, list[float]] = {side: [] for side in turns}
    order = list(turns)
    for _ in range(1 + rounds):
        for side in order:
            rates[side].append(round(turns[side](), 2))
        order.append(order.pop(0))
    return {side: found[1:] for side, found in rates.items()}
