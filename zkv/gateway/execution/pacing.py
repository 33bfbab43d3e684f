"""Give large commands the time that they need, without letting them hold up the other connections."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from itertools import islice
from typing import Final, TypeVar

from zkv.client.for_gateway import EXTRA_TIME
from zkv.core.limits import MIB
from zkv.gateway import limits

T = TypeVar("T")
PORTION_ITEMS: Final = 1024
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
    """Return a list of the items, and let other tasks run after each full portion has been computed."""
    collected: list[T] = []
    while True:
        portion = list(islice(items, PORTION_ITEMS))
        collected += portion
        if len(portion) < PORTION_ITEMS:
            return collected
        await asyncio.sleep(0)


def allow_extra_time(has_left: Callable[[], bool]) -> None:
    """Let the transactions of the current task take longer if they are large.

    That holds only until the client `has_left`. A client that times out connects again and repeats its command, so the
    first transaction must then not commit.
    """

    def extra_ms(work: int, size: int) -> float:
        is_usual = work <= limits.USUAL_WORK and size <= limits.USUAL_BYTES
        if is_usual or has_left():
            return 0.0
        work = max(work - limits.USUAL_WORK, 0)
        size = max(size - limits.USUAL_BYTES, 0)
        return 1000 * min(work * limits.EXTRA_WORK_S + size / MIB * limits.EXTRA_MIB_S, limits.EXTRA_S)

    EXTRA_TIME.set(extra_ms)
