"""Keep the connections that wait for an item in the order of their arrival.

One task for each line waits on the cluster, and then wakes as many waiters as there are items. A waiter keeps its
places until it leaves, so the work for one item does not depend on the length of a line.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Final, Protocol

from zkv import AsyncClient
from zkv.errors import TimedOut, Unavailable, WrongType, ZkvError
from zkv.gateway.formats.data import Name

RETRY_S: Final = 0.05
"""The pause after the cluster has not answered."""
_AT_ONCE: Final = 64
"""The waiters that one line wakes together. Those that need a transaction then take turns."""


class Source(Protocol):
    """What the waiters of one line wait for. Equal sources share a line."""

    def __hash__(self) -> int: ...

    async def count(self, *, counts_all: bool) -> float:
        """Wait until there may be items, and return how many. Unless it `counts_all`, 1 may stand for any number."""


@dataclass(frozen=True)
class Items:
    """The `Source` of the pops from one key. As in Redis, a key of another type has no items."""

    client: AsyncClient
    kind: str
    """The method of the client that opens the collection."""
    key: Name

    async def count(self, *, counts_all: bool) -> float:
        """Do what `Source.count` describes."""
        collection = getattr(self.client, self.kind)(self.key)
        try:
            if counts_all:
                length = await collection.length()
                if length:
                    return int(length)
            await self.client.wait_any([collection])
        except WrongType:
            await self.client.wait_for_change(self.key, timeout_s=1.0)  # it may have changed since the failure
            return 0
        return 1


_LINES: Final[dict[Source, _Line]] = {}
"""A line is here only while it has waiters."""


class Waiter:
    """A command that waits for an item from one of several sources."""

    def __init__(self, sources: Iterable[Source], takes: float) -> None:
        self._sources = list(dict.fromkeys(sources))
        self.takes = takes
        """How many items a line sets aside for it. If that is infinite, it is never woken together with others."""
        self._has_joined = False
        self._renew()

    def _renew(self) -> None:
        loop = asyncio.get_running_loop()
        self.woken: asyncio.Future[ZkvError | None] = loop.create_future()
        """Done when a pop is worth trying, or with the error that has ended a line's wait."""
        self.woken_by: Source | None = None
        self.tried: asyncio.Future[None] = loop.create_future()

    def is_behind(self) -> bool:
        """Return whether others are asleep on one of its keys, so that a pop now could take their item."""
        lines = (_LINES[source] for source in self._sources if source in _LINES)
        return any(not next(reversed(line.waiters)).woken.done() for line in lines)

    def wait_in_line(self) -> None:
        """Join the lines, or after a pop that has found nothing, be ready to be woken again."""
        self.tried.set_result(None)
        self._renew()
        if not self._has_joined:
            self._has_joined = True
            for source in self._sources:
                if source not in _LINES:
                    _LINES[source] = _Line(source)
                _LINES[source].waiters[self] = None

    def leave(self) -> None:
        """Leave all lines."""
        self.tried.set_result(None)
        if not self._has_joined:
            return
        for source in self._sources:
            del _LINES[source].waiters[self]
            if not _LINES[source].waiters:
                _LINES.pop(source).task.cancel()


class _Line:
    """The waiters on one source, and the task that wakes them."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.waiters: OrderedDict[Waiter, None] = OrderedDict()
        self.task = asyncio.create_task(self._serve())

    async def _serve(self) -> None:
        while self.waiters:
            try:
                items = await self._source.count(counts_all=len(self.waiters) > 1)
            except (TimedOut, Unavailable):
                await asyncio.sleep(RETRY_S)
            except ZkvError as error:
                await self._wake(len(self.waiters), error)
            else:
                await self._wake(self._next_together(items), None)

    def _next_together(self, items: float) -> int:
        """Return how many waiters to wake: the first, and those after it for which there are enough items."""
        if not items:
            return 0
        totals = accumulate(waiter.takes for waiter in islice(self.waiters, _AT_ONCE))
        satisfied = [total for total in totals if total <= items]
        return max(1, len(satisfied))

    async def _wake(self, number: int, error: ZkvError | None) -> None:
        waiters = list(islice(self.waiters, number))
        if waiters:
            for waiter in waiters:
                if not waiter.woken.done():
                    waiter.woken_by = self._source
                    waiter.woken.set_result(error)
            await asyncio.wait([waiter.tried for waiter in waiters])
