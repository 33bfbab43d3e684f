"""Read and write a whole stream in stored form, for the tools that copy collections (SAFETY 54).

The items of a copy are (packed id, value) pairs and `Bounds`. The first item is always a `Bounds`, so even an empty
stream has one. A further one says that the entries up to its `trimmed` were removed while the original was being read.
A copy therefore never has a gap that its followers would not be told of.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, NamedTuple, Self

from zkv.core.protocol import wire
from zkv.core.protocol.collections import BRIEF_ITEMS
from zkv.core.protocol.streams import MAX_ID, STREAM_ID_BYTES, ZERO_ID, StreamPage
from zkv.errors import WrongType

Item = tuple[Any, ...]


class Bounds(NamedTuple):
    """What a copy keeps of a `StreamState`. `last` may be lower than the id of an entry, which then counts instead."""

    last: bytes = ZERO_ID
    trimmed: bytes = ZERO_ID
    is_exact: bool = True
    max_age_ms: int = 0

    def item(self) -> Item:
        """Return the bounds as an item, whose name and value are empty."""
        return b"", b"", *self

    @classmethod
    def of(cls, item: Item) -> Self | None:
        """Return the bounds that an item holds, or None if it is an entry."""
        return None if item[0] else cls(*item[2:])


def id_beside(packed: bytes, distance: int) -> bytes:
    """Return the id at a distance from another, or else the lowest or highest id."""
    return min(max(int.from_bytes(packed) + distance, 0), int.from_bytes(MAX_ID)).to_bytes(STREAM_ID_BYTES)


def stream_pages(call: Callable[..., Any], on_overwrite: Callable[[], object]) -> Iterator[list[Item]]:
    """Yield the items of a stream in pages, without the entries that are added meanwhile. `call` executes a verb."""
    page = first = StreamPage(*call("stream.read", ZERO_ID, None, BRIEF_ITEMS, False))
    bounds = Bounds(first.last, first.trimmed, first.is_exact, first.max_age_ms)
    yield [bounds.item(), *zip(page.ids, page.values, strict=True)]
    end = None if first.last == MAX_ID else id_beside(first.last, 1)
    while page.has_more:
        after = page.ids[-1]
        try:
            page = StreamPage(*call("stream.read", after, end, BRIEF_ITEMS, False))
        except WrongType:
            on_overwrite()
            page = page._replace(origin=ZERO_ID)
        if page.origin != first.origin:  # the stream has been deleted
            yield [bounds._replace(trimmed=first.last, is_exact=True).item()]
            return
        gap = [bounds._replace(trimmed=page.trimmed, is_exact=True).item()] if page.trimmed > after else []
        yield [*gap, *zip(page.ids, page.values, strict=True)]


def writing_calls(
    items: Iterable[Item], in_parts: Callable[[Iterable[Item]], Iterable[list[Item]]]
) -> Iterator[tuple[bytes, int]]:
    """Yield the calls that create a stream, each with its number of items. A call that fails returns None or False.

    The trimmed position is written before the entries, so that a follower that starts meanwhile is told of a gap. The
    maximum age is written last, so that the unfinished stream does not expire.
    """
    bounds, newest, length = Bounds(), ZERO_ID, 0
    for is_entry, run in groupby(items, lambda item: bool(item[0])):
        if is_entry:
            for part in in_parts(run):
                newest, length = part[-1][0], length + len(part)
                yield wire.pack(("stream.add", part, None, 0)), len(part)
            continue
        for given in filter(None, map(Bounds.of, run)):
            last, trimmed = max(given.last, bounds.last), max(given.trimmed, bounds.trimmed)
            bounds = Bounds(last, trimmed, given.is_exact, given.max_age_ms or bounds.max_age_ms)
        for _ in range(0, length, BRIEF_ITEMS):
            yield wire.pack(("stream.trim", None, id_beside(bounds.trimmed, 1))), BRIEF_ITEMS
        newest, length = max(newest, bounds.trimmed), length * (newest > bounds.trimmed)
        yield wire.pack(("stream.restore", *bounds._replace(last=newest, max_age_ms=0))), 1
    if bounds.last > newest or bounds.max_age_ms:
        yield wire.pack(("stream.restore", *bounds._replace(last=max(newest, bounds.last)))), 1
