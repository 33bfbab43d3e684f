"""A sorted set: distinct members under one key, ordered by their scores and then by themselves."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterator
from typing import Any, NamedTuple

from zkv.client.collections.base import (
    CollectionOperations,
    Page,
    bind,
    checked_index,
    checked_number,
    packed_element,
    pairs_of,
)
from zkv.client.plans import Awaiting, Blocking, Plan, Step, operation
from zkv.core.keys import END, Element, pack_elements, unpack_elements
from zkv.errors import UsageError, ZkvError
from zkv.values.codes import short

Scored = tuple[Any, Any]
"""(member, score)"""


class _Selection(NamedTuple):
    """A slice of the items between two places, as the verbs `page` and `remove_page` take it."""

    low: bytes = b""
    high: bytes = END
    start: int | None = None
    stop: int | None = None
    reverse: bool = False

    def after(self, place: bytes, remaining: int) -> _Selection:
        """Return the selection of the `remaining` items that follow `place`."""
        bounds = (self.low, place) if self.reverse else (place + b"\0", self.high)
        return _Selection(*bounds, 0, remaining, self.reverse)


def _by_rank(start: int | None, stop: int | None, reverse: bool) -> _Selection:
    return _Selection(start=checked_index(start, "start"), stop=checked_index(stop, "stop"), reverse=bool(reverse))


def _by_score(low: float | None, high: float | None) -> _Selection:
    return _Selection(
        b"" if low is None else pack_elements([checked_number(low, "low", finite=False)]),
        END if high is None else pack_elements([checked_number(high, "high", finite=False)]) + END,
    )


def _member(member: Element) -> bytes:
    return packed_element(member, "member")


def _count(number: Any, name: str) -> int:
    if (count := checked_index(number, name)) is None or count < 0:
        raise UsageError(f"{name} must be an integer of at least 0, not {short(number)}")
    return count


class SortedSetOperations(CollectionOperations):
    """The operations that `SortedSet` and `AsyncSortedSet` share."""

    _PREFIX = "sorted"

    @operation
    def add(self, member: Element, score: float = 0) -> Generator[Step, Any, None]:
        """Add `member` with `score`, or change its score.

        >>> kv.sorted_set("scores").add("ada", 30)
        """
        return self._update([(member, score)])

    @operation
    def update(self, scores: Any) -> Generator[Step, Any, None]:
        """Add the members of a mapping from members to scores, or of an iterable of such pairs.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20})
        """
        return self._update(pairs_of(scores))

    @operation
    def incr(self, member: Element, by: float = 1) -> Plan[Any]:
        """Add `by` to the score of `member` and return the sum. A missing member is added with the score `by`.

        >>> kv.sorted_set("scores").incr("ada", 5)
        5
        """
        return self._plan("incr", _member(member), checked_number(by, "by", finite=True))

    @operation
    def remove(self, *members: Element) -> Generator[Step, Any, int]:
        """Remove the given members, and return how many existed.

        >>> kv.sorted_set("scores").remove("ada", "bob")
        0
        """
        return sum((yield from self._call_in_parts("remove", list(map(_member, members)))))

    @operation
    def score(self, member: Element) -> Plan[Any]:
        """Return the score of `member`, or None if it is not in the set.

        >>> kv.sorted_set("scores").score("nobody")
        """
        return self._plan("score", _member(member))

    @operation
    def contains(self, member: Element) -> Generator[Step, Any, bool]:
        """Return True if `member` is in the set, as `member in scores` does.

        >>> kv.sorted_set("scores").contains("nobody")
        False
        """
        return (yield from self._call("score", _member(member))) is not None

    @operation
    def top(self, n: int) -> Generator[Step, Any, list[Scored]]:
        """Return (member, score) for the `n` members with the highest scores, highest first.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20, "eve": 25})
        >>> kv.sorted_set("scores").top(2)
        [('ada', 30), ('eve', 25)]
        """
        return self._read(_by_rank(0, _count(n, "n"), True))

    @operation
    def rank(self, member: Element, *, reverse: bool = False) -> Plan[int | None]:
        """Return how many members come before `member`, or None if it is not in the set.

        The lowest score has rank 0, as in Redis. With `reverse`, the highest has, which is the index in `top`.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20, "eve": 25})
        >>> kv.sorted_set("scores").rank("ada"), kv.sorted_set("scores").rank("ada", reverse=True)
        (2, 0)
        """
        return self._plan("rank", _member(member), bool(reverse))

    @operation
    def range_by_rank(
        self, start: int | None = None, stop: int | None = None, *, reverse: bool = False
    ) -> Generator[Step, Any, list[Scored]]:
        """Return (member, score) for the ranks of the slice `start:stop`. `reverse` is as for `rank`.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20, "eve": 25})
        >>> kv.sorted_set("scores").range_by_rank(1, 3, reverse=True)
        [('eve', 25), ('bob', 20)]
        """
        return self._read(_by_rank(start, stop, reverse))

    @operation
    def range_by_score(
        self, low: float | None = None, high: float | None = None, *, reverse: bool = False, limit: int | None = None
    ) -> Generator[Step, Any, list[Scored]]:
        """Return (member, score) for up to `limit` members with `low <= score <= high`, lowest first unless `reverse`.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20, "eve": 25})
        >>> kv.sorted_set("scores").range_by_score(20, 25)
        [('bob', 20), ('eve', 25)]
        """
        stop = None if limit is None else _count(limit, "limit")
        return self._read(_by_score(low, high)._replace(stop=stop, reverse=bool(reverse)))

    @operation
    def count(self, low: float | None = None, high: float | None = None) -> Plan[int]:
        """Return the number of members with `low <= score <= high`.

        >>> kv.sorted_set("scores").count(high=0)
        0
        """
        return self._plan("count", *_by_score(low, high)[:2])

    @operation
    def remove_by_rank(
        self, start: int | None = None, stop: int | None = None, *, reverse: bool = False
    ) -> Generator[Step, Any, int]:
        """Remove what `range_by_rank` returns, and return the number of members removed.

        >>> kv.sorted_set("scores").update({"ada": 30, "bob": 20, "eve": 25})
        >>> kv.sorted_set("scores").remove_by_rank(2, reverse=True)  # keep the top two
        1
        """
        return self._remove(_by_rank(start, stop, reverse))

    @operation
    def remove_by_score(self, low: float | None = None, high: float | None = None) -> Generator[Step, Any, int]:
        """Remove the members with `low <= score <= high`, and return their number.

        >>> kv.sorted_set("scores").remove_by_score(high=0)
        0
        """
        return self._remove(_by_score(low, high))

    def _update(self, pairs: Any) -> Generator[Step, Any, None]:
        rows = [(_member(member), checked_number(score, "a score", finite=False)) for member, score in pairs]
        yield from self._call_in_parts("update", rows, is_blind=True)

    def _read_page(self, selection: _Selection) -> Generator[Step, Any, Page]:
        places, remaining = yield from self._call("page", *selection)
        items = [unpack_elements(place)[::-1] for place in places]
        return items, selection.after(places[-1], remaining) if remaining else None

    def _read(self, selection: _Selection | None) -> Generator[Step, Any, list[Scored]]:
        found: list[Scored] = []
        while selection is not None:
            items, selection = yield from self._read_page(selection)
            found += items
        return found

    def _remove(self, selection: _Selection) -> Generator[Step, Any, int]:
        total: int = 0
        while True:
            try:
                removed, place, remaining = yield from self._call("remove_page", *selection)
            except ZkvError as error:
                if total:
                    self._owner._on_partial_failure(error)
                raise
            total += int(removed)
            if not remaining:
                return total
            selection = selection.after(place, remaining)

    def _next_page(self, cursor: _Selection | None) -> Generator[Step, Any, Page]:
        items, cursor = yield from self._read_page(cursor or _Selection())
        return [member for member, _ in items], cursor and cursor._replace(stop=None)


class SortedSet(SortedSetOperations, Blocking):
    """A set with a score for each member, stored under one key. Members are str, bytes or numbers.

    It supports `len()`, `in`, and iteration over the members from the lowest score on.

    >>> scores = kv.sorted_set("scores")
    >>> scores.update({"ada": 30, "bob": 20})
    >>> "ada" in scores, len(scores), list(scores)
    (True, 2, ['bob', 'ada'])
    """

    def __contains__(self, member: Element) -> bool:
        return self.contains(member)

    def __len__(self) -> int:
        return self.length()

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()


class AsyncSortedSet(SortedSetOperations, Awaiting):
    """A `SortedSet` whose methods are coroutines. `async for` iterates over its members."""

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._iterate_async()


bind(SortedSet, AsyncSortedSet)
