"""Keep the connections that wait for an item in the order of their arrival.

One task for each key waits on the cluster, and then wakes as many waiters as there are items. A waiter keeps its places
until it leaves, so the work for one item does not depend on the length of a line.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from zkv import AsyncClient
from zkv.errors import TimedOut, Unavailable, WrongType, ZkvError
from zkv.gateway.data import Name

RETRY_S: Final = 0.05
"""The pause after the cluster has not answered."""
_AT_ONCE: Final = 64
"""The waiters that one line wakes together. Those that need a transaction then take turns."""
_Place = tuple[AsyncClient, str, Name]
"""The client, its method that opens the collection, and the key."""
_LINES: Final[dict[_Place, _Line]] = {}
"""A line is here only while it has waiters."""


class Waiter:
    """A command that waits for an item in one of several collections of one kind."""

    def __init__(self, client: AsyncClient, kind: str, keys: Sequence[Name], *, takes_several: bool) -> None:
        self._places = [(client, kind, key) for key in keys]
        self.takes_several = takes_several
        self._has_joined = False
        self._renew()

    def _renew(self) -> None:
        loop = asyncio.get_running_loop()
        self.woken: asyncio.Future[ZkvError | None] = loop.create_future()
        """Done when a pop is worth trying, or with the error that has ended a line's wait."""
        self.tried: asyncio.Future[None] = loop.create_future()

    def is_behind(self) -> bool:
        """Return whether others are asleep on one of its keys, so that a pop now could take their item."""
        lines = (_LINES[place] for place in self._places if place in _LINES)
        return any(not next(reversed(line.waiters)).woken.done() for line in lines)

    def wait_in_line(self) -> None:
        """Join the lines, or after a pop that has found nothing, be ready to be woken again."""
        self.tried.set_result(None)
        self._renew()
        if not self._has_joined:
            self._has_joined = True
            for place in self._places:
                if place not in _LINES:
                    _LINES[place] = _Line(*place)
                _LINES[place].waiters[self] = None

    def leave(self) -> None:
        """Leave all lines."""
        self.tried.set_result(None)
        for place in self._places if self._has_joined else ():
            del _LINES[place].waiters[self]
            if not _LINES[place].waiters:
                _LINES.pop(place).task.cancel()


class _Line:
    """The waiters on one key, and the task that wakes them."""

    def __init__(self, client: AsyncClient, kind: str, key: Name) -> None:
        self._client, self._collection = client, getattr(client, kind)(key)
        self.waiters: OrderedDict[Waiter, None] = OrderedDict()
        self.task = asyncio.create_task(self._serve())

    async def _serve(self) -> None:
        while self.waiters:
            try:
                number = await _count_items(self._client, self._collection, len(self.waiters) > 1)
            except (TimedOut, Unavailable):
                await asyncio.sleep(RETRY_S)
            except ZkvError as error:
                await self._wake(len(self.waiters), error)
            else:
                await self._wake(self._next_together(min(number, _AT_ONCE)), None)

    def _next_together(self, most: int) -> int:
        """Return how many waiters to wake. One that takes several items pops alone, or later ones would overtake it."""
        first = enumerate(islice(self.waiters, most))
        return next((max(at, 1) for at, waiter in first if waiter.takes_several), most)

    async def _wake(self, number: int, error: ZkvError | None) -> None:
        if waiters := list(islice(self.waiters, number)):
            for waiter in waiters:
                if not waiter.woken.done():
                    waiter.woken.set_result(error)
            await asyncio.wait([waiter.tried for waiter in waiters])


async def _count_items(client: AsyncClient, collection: Any, counts_all: bool) -> int:
    """Wait until a collection may have items, and return for how many waiters. As in Redis, another type has none."""
    try:
        if counts_all and (length := await collection.length()):
            return int(length)
        await client.wait_any([collection])
    except WrongType:
        await client.wait_for_change(collection.name, timeout_s=1.0)  # it may have changed since the failure
        return 0
    return 1
