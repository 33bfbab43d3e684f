"""Spread work that grows with the size of a shard over many steps: copying a table, and freeing memory.

A *chore* is a generator that does one portion of such work at a time, and yields the cost of that portion. Each tick
advances the chores by `STEP_COST`, and the node ticks in every step until none is left.

Chores run one after another, in the order in which they were added. A table is therefore freed only after the copies of
it have been made, and new copies cannot be made faster than the old ones are freed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import islice
from typing import Final, TypeVar

STEP_COST: Final = 8192
"""The cost after which a step begins no further portion. Copying one entry costs 1. This is a few milliseconds."""
CHANGE_COST: Final = 2
"""The cost of removing an item from a container, or of writing one."""
PORTION_ITEMS: Final = 512

Chore = Iterator[int]
T = TypeVar("T")


class Chores:
    """The unfinished chores of one node."""

    __slots__ = ("_finished", "_queue")

    def __init__(self) -> None:
        self._queue: deque[Chore] = deque()
        self._finished = 0

    def __bool__(self) -> bool:
        return bool(self._queue)

    def add(self, chore: Chore) -> None:
        """Queue a chore."""
        self._queue.append(chore)

    def advance(self) -> None:
        """Do as much work as one step may."""
        cost = 0
        while self._queue and cost < STEP_COST:
            portion = next(self._queue[0], None)
            if portion is None:  # the chore has finished
                self._queue.popleft()
                self._finished += 1
            cost += portion or 1

    def catch_up(self) -> Iterator[None]:
        """Finish the chores that are queued now, yielding after each `advance`. This is for callers between steps."""
        last = self._finished + len(self._queue)
        while self._finished < last:
            self.advance()
            yield

    def finish(self) -> None:
        """Do all chores at once. This is for a node that does not serve yet."""
        while self._queue:
            self.advance()

    def free(self, container: Sized, pop: Callable[[], object]) -> None:
        """Take over a container that nothing else uses, and empty it with `pop`. A small one is simply dropped."""
        if len(container) > PORTION_ITEMS:
            self.add(_empty(container, pop))

    def free_all(self, containers: Iterable[Sized]) -> None:
        """Take over many containers, each of which is small enough to be freed in one step."""
        remaining = list(containers)
        if sum(map(len, remaining)) > PORTION_ITEMS:
            self.add(_drop_each(remaining))


def fits_into_step(entries: int) -> bool:
    """Return whether so many entries may be copied at once."""
    return entries <= STEP_COST


def portions(items: Iterable[T]) -> Iterator[tuple[T, ...]]:
    """Yield the items in portions."""
    remaining = iter(items)
    while portion := tuple(islice(remaining, PORTION_ITEMS)):
        yield portion


def pop_portion(container: Sized, pop: Callable[[], T]) -> list[T]:
    """Remove one portion from a container with `pop`, and return it."""
    return [pop() for _ in range(min(len(container), PORTION_ITEMS))]


def _empty(container: Sized, pop: Callable[[], object]) -> Chore:
    while len(container):
        yield CHANGE_COST * len(pop_portion(container, pop))


def _drop_each(containers: list[Sized]) -> Chore:
    while containers:
        yield len(containers.pop())
