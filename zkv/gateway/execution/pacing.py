"""Give large commands the time that they need, without letting them hold up the other connections."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from math import inf
from typing import Final, TypeVar

from zkv.client.internal.transactions import EXTRA_TIME
from zkv.core.limits import MIB
from zkv.gateway import limits
from zkv.runtime.clock import now_s

T = TypeVar("T")
PORTION_ITEMS: Final = 1024
FIRST_HEAVY_CALLS: Final = 16
_FASTEST_GROWTH: Final = 8
FULL_COLLECTION_AFTER: Final = 200
"""The collections of the middle generation between two full ones. That is about 1.5 million new objects."""


def tune_garbage_collector() -> None:
    """Make full collections rare in this process.

    A large transaction has a million objects. By default, CPython traverses all of them whenever they have grown by a
    quarter, which takes more than a third of the transaction's time, and stops all connections each time.
    """
    gc.freeze()
    gc.set_threshold(*gc.get_threshold()[:2], FULL_COLLECTION_AFTER)


async def in_portions(items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield slices of `items`, and let other tasks run between them."""
    for start in range(0, len(items), PORTION_ITEMS):
        if start:
            await asyncio.sleep(0)
        yield items[start : start + PORTION_ITEMS]


async def collect(items: Iterator[T]) -> list[T]:
    """Return a list of the items, and let other tasks run after each full portion or turn of computing them."""
    collected: list[T] = []
    turn_ends_s = now_s() + limits.TURN_S
    for item in items:
        collected.append(item)
        if len(collected) % PORTION_ITEMS == 0 or now_s() > turn_ends_s:
            await asyncio.sleep(0)
            turn_ends_s = now_s() + limits.TURN_S
    return collected


class HeavyCalls:
    """How many calls that may go through a whole collection one run of a pipeline has.

    A node executes a run without a break, and the cost of such a call is not known beforehand. A pipeline therefore
    begins with a short run, and the later ones are sized to take a turn, or two round trips if that is longer.
    """

    def __init__(self) -> None:
        self.most = FIRST_HEAVY_CALLS
        self._shortest_s = inf

    def note_run(self, calls: int, taken_s: float) -> None:
        """Size the next run, after one with so many heavy calls."""
        if calls < self.most:  # other commands have ended the run, and may have taken its time
            return
        self._shortest_s = min(self._shortest_s, taken_s)
        wanted_s = max(limits.TURN_S, 2 * self._shortest_s)
        growth = wanted_s / max(taken_s, wanted_s / _FASTEST_GROWTH)
        self.most = max(int(calls * growth), FIRST_HEAVY_CALLS)

    def reset(self) -> None:
        """Note that the pipeline has ended. The next one may use larger collections."""
        self.most = FIRST_HEAVY_CALLS
        self._shortest_s = inf


def allow_extra_time(is_unwanted: Callable[[], bool]) -> None:
    """Let the transactions of the current task take longer if they are large.

    That holds only until a transaction `is_unwanted`. A client that times out repeats its command, so the first
    transaction must then not commit.
    """

    def extra_ms(work: int, size: int) -> float:
        is_usual = work <= limits.USUAL_WORK and size <= limits.USUAL_BYTES
        if is_usual or is_unwanted():
            return 0.0
        work = max(work - limits.USUAL_WORK, 0)
        size = max(size - limits.USUAL_BYTES, 0)
        return 1000 * min(work * limits.EXTRA_WORK_S + size / MIB * limits.EXTRA_MIB_S, limits.EXTRA_S)

    EXTRA_TIME.set(extra_ms)
