"""The cursors of HSCAN, SSCAN and ZSCAN. Nothing is stored in the cluster for them.

A cursor is a hash of the element with which the next page begins. The client has not seen that element yet, so it is
unlikely to remove it. A gateway remembers where its recent cursors continue. For any other cursor, it searches the
collection for the element. If the element is gone, the scan starts again, which only repeats elements.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from zkv.gateway import limits
from zkv.runtime.clock import now_s

Rows = list[tuple[Any, ...]]
"""Each is a field or member, followed by its value or score if it has one. They are ordered by the first."""
PageReader = Callable[[Any], Awaitable[tuple[Rows, bool]]]
"""Returns the rows after an element, or after None the first ones, and whether more may follow."""

CURSORS: Final = range(2**52 + 1, 2**53)
"""The cursors that gateways issue, which are exact in JavaScript. With any other, a scan starts again."""
_OVERHEAD_BYTES: Final = 512
_NEARBY_PAGES: Final = 8


def digest(*parts: object) -> int:
    """Return a number from 1 to 2**52."""
    return 1 + int.from_bytes(blake2b(repr(parts).encode(), digest_size=8).digest()) % 2**52


def _cursor_of(element: Any) -> int:
    """Return the cursor of the page that begins with an element. All gateways of a cluster must compute the same."""
    return CURSORS.start + max(0, digest(element) - 2)


class Position(NamedTuple):
    """A place in a collection."""

    after: Any
    """The element before it, or None at the beginning."""
    is_found: bool = True
    """False if this is only how far the search for a cursor has come."""


class Cursors:
    """The recent cursors of one gateway. A `collection` is a number that identifies a database and a key."""

    def __init__(self) -> None:
        self._positions: OrderedDict[Hashable, tuple[Position, float]] = OrderedDict()
        """(collection, cursor) -> its position and when that expires. The cursor 0 stands for the latest one."""
        self._bytes = 0

    def issue(self, collection: int, last: Any, following: Any) -> int:
        """Return the cursor that continues between two adjacent elements."""
        for cursor in (0, _cursor_of(following)):  # 0 records the latest position in this collection
            self._remember((collection, cursor), Position(last))
        return cursor

    async def find(self, collection: int, cursor: int, read: PageReader) -> Position:
        """Return where a cursor continues. A long search is interrupted, and the next call resumes it."""
        known = self._recall((collection, cursor))
        if known is not None and known.is_found:
            return known
        until_s = now_s() + limits.CURSOR_SEARCH_S
        latest = self._recall((collection, 0))
        if known is None and latest is not None:  # a pool of connections may let several gateways take turns
            for _ in range(_NEARBY_PAGES):
                latest = await _search_page(read, latest.after, cursor)
                if latest is None:
                    break
                if latest.is_found:
                    return latest
        position = known or Position(None, is_found=False)
        while True:
            # If the element is gone, the scan starts again from the beginning.
            position = await _search_page(read, position.after, cursor) or Position(None)
            if position.is_found or now_s() > until_s:
                break
        if position.after is None:
            self._forget((collection, cursor))
        else:
            self._remember((collection, cursor), position)
        return position

    def _recall(self, name: Hashable) -> Position | None:
        position, until_s = self._positions.get(name, (None, 0.0))
        return position if now_s() < until_s else None

    def _remember(self, name: Hashable, position: Position) -> None:
        self._forget(name)
        self._positions[name] = position, now_s() + limits.CURSOR_S
        self._bytes += _size_of(position)
        while self._bytes > limits.CURSORS_BYTES:
            self._forget(next(iter(self._positions)))

    def _forget(self, name: Hashable) -> None:
        known = self._positions.pop(name, None)
        if known is not None:
            position, _ = known
            self._bytes -= _size_of(position)


def _size_of(position: Position) -> int:
    if isinstance(position.after, str | bytes):
        return _OVERHEAD_BYTES + len(position.after)
    return _OVERHEAD_BYTES


async def _search_page(read: PageReader, after: Any, cursor: int) -> Position | None:
    """Return the position of a cursor in one page. If it is not there, return the page's end, or None at the last."""
    rows, has_more = await read(after)
    for element, *_ in rows:
        if _cursor_of(element) == cursor:
            return Position(after)
        after = element
    return Position(after, is_found=False) if has_more else None
