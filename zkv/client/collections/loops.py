"""Iterate over the names of a hash, set or sorted set.

Invariant: a loop yields each name that stays exactly once, and ends. It yields no name that a collection object of the
same client or transaction adds after the loop has begun.

A loop reads one page at a time while the collection is unchanged, so one that ends early costs little. When a page
shows a new version, the loop reads all remaining names at once. Its client also does that before it adds to the
collection.
"""

from __future__ import annotations

import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, Final, Protocol, TypeVar

from zkv.client.collections.calls import CollectionCalls, versioned_call_plan
from zkv.client.collections.selections import Selection
from zkv.client.plans import Procedure
from zkv.client.results import StoredKey
from zkv.core.keys import NUMBER_BYTES, unpack_column
from zkv.core.protocol.collections import GROWS, VERBS

T = TypeVar("T")
_UNFINISHED: Final[set[Loop]] = set()
"""The loops of this process that have begun, and have names left to read."""


class _Collection(Protocol):
    _owner: Any
    _key: StoredKey

    def _call_of(self, verb: str, *arguments: Any) -> Sequence[Any]: ...
    def _call(self, verb: str, *arguments: Any) -> Procedure[Any]: ...


class Loop:
    """One iteration over a collection whose pages are in the order of its names.

    `arguments` follow the cursor in each call of the verb `page`.
    """

    def __init__(self, collection: _Collection, *arguments: Any) -> None:
        self.collection = collection
        self._arguments = arguments
        self._cursor = b""
        """The last item of the last page."""
        self._version: int | None = None
        """The version of the collection at the first page."""
        self._rest: list[Any] | None = None
        """The result of `_read_rest`. It may include pages that another thread or task has read meanwhile."""
        self._has_more = True

    def iterator(self) -> Iterator[Any]:
        """Return the blocking iterator."""
        return self._tracked(self._iterate())

    def async_iterator(self) -> AsyncIterator[Any]:
        """Return the asynchronous iterator."""
        return self._tracked(self._iterate_async())

    def _tracked(self, iterator: T) -> T:
        # The `finally` of an abandoned asynchronous generator runs only in a later turn of the event loop.
        self._iterator = weakref.ref(iterator, lambda _: _UNFINISHED.discard(self))
        return iterator

    def _iterate(self) -> Iterator[Any]:
        try:
            while self._has_more:
                yield from self.collection._owner._run(self._next_names())
        finally:
            self._end()

    async def _iterate_async(self) -> AsyncIterator[Any]:
        try:
            while self._has_more:
                for name in await self.collection._owner._run(self._next_names()):
                    yield name
        finally:
            self._end()

    def _end(self) -> None:
        _UNFINISHED.discard(self)
        del self._iterator  # its callback refers to this loop

    def _next_names(self) -> Procedure[list[Any]]:
        if self._rest is None:
            (items, *_, has_more), version = yield from self._read_page()
            if self._rest is None and self._version in (None, version):
                self._version = version
                self._has_more = bool(has_more)
                if has_more:
                    _UNFINISHED.add(self)
                else:
                    _UNFINISHED.discard(self)
                return self._visit(items)
        self._has_more = False
        return self._unvisited((yield from self.finish_reading()))

    def _read_page(self) -> Procedure[tuple[Any, int]]:
        """Return the next page and the collection's version. A transaction checks the version by itself."""
        collection = self.collection
        arguments = self._page_arguments()
        if isinstance(collection._owner, CollectionCalls):
            page: tuple[Any, int] = yield versioned_call_plan(collection._key, collection._call_of("page", *arguments))
            return page
        return (yield from collection._call("page", *arguments)), 0

    def finish_reading(self) -> Procedure[list[Any]]:
        """Read all remaining names, unless that has been done."""
        if self._rest is None:
            rest = yield from self._read_rest()
            if self._rest is None:  # otherwise a write may have followed the other reading
                self._rest = rest
        _UNFINISHED.discard(self)
        return self._rest

    # --- What depends on the order of the pages -----------------------------------------------------------------------

    def _page_arguments(self) -> Sequence[Any]:
        return self._cursor, *self._arguments

    def _visit(self, items: list[bytes]) -> list[Any]:
        """Advance beyond a page, and return its names."""
        if items:
            self._cursor = items[-1]
        return unpack_column(items)

    def _read_rest(self) -> Procedure[list[Any]]:
        rest = [self._cursor]
        has_more = True
        while has_more:
            items, *_, has_more = yield from self.collection._call("page", rest[-1], *self._arguments)
            rest += items
        return rest

    def _unvisited(self, rest: list[Any]) -> list[Any]:
        return unpack_column([item for item in rest if item > self._cursor])


class ScoreLoop(Loop):
    """One iteration over a sorted set, in which a change of score can move a member to any page.

    `read_all` returns all members that stay while it runs.
    """

    def __init__(self, collection: _Collection, read_all: Callable[[], Procedure[list[Any]]]) -> None:
        super().__init__(collection)
        self._read_all = read_all
        self._visited: set[Any] = set()

    def _page_arguments(self) -> Sequence[Any]:
        low = self._cursor + b"\0" if self._cursor else b""
        return Selection(low=low).arguments

    def _visit(self, items: list[bytes]) -> list[Any]:
        if items:
            self._cursor = items[-1]
        members = unpack_column([place[NUMBER_BYTES:] for place in items])
        self._visited.update(members)
        return members

    def _read_rest(self) -> Procedure[list[Any]]:
        return self._read_all()

    def _unvisited(self, rest: list[Any]) -> list[Any]:
        return [member for member in rest if member not in self._visited]


def loops_affected_by(owner: object, key: StoredKey, verb: str) -> list[Loop]:
    """Return the loops that must finish reading before `owner` makes a call on a collection."""
    if not _UNFINISHED or VERBS[verb].effect != GROWS:
        return []
    return [loop for loop in _UNFINISHED.copy() if loop.collection._owner is owner and loop.collection._key == key]


def after_reading(loops: Sequence[Loop], call: Procedure[T]) -> Procedure[T]:
    """Let loops finish reading, and then make a call."""
    for loop in loops:
        yield from loop.finish_reading()
    return (yield from call)
