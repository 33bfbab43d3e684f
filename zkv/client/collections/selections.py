"""Select items of a sorted set by rank, by score or by member."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from zkv.client.collections.elements import checked_count, checked_index, checked_number, packed_element
from zkv.client.plans import Procedure
from zkv.core.keys import END, NUMBER_BYTES, Element, pack_element


class Selection(NamedTuple):
    """A slice of the items from `low` up to but excluding `high`. The bounds are places, or packed members."""

    low: bytes = b""
    high: bytes = END
    start: int | None = None
    stop: int | None = None
    reverse: bool = False
    is_by_member: bool = False

    @property
    def arguments(self) -> tuple[bytes, bytes, int | None, int | None, bool]:
        """The selection as the verbs take it."""
        return self[:5]

    @property
    def is_repeatable(self) -> bool:
        """Whether exactly the other items stay selected after a page of them has been removed."""
        return (self.start or 0) >= 0 and (self.stop is None or self.stop < 0)

    def sliced(self, offset: int, limit: int | None, reverse: bool) -> Selection:
        """Return the selection of up to `limit` items after the first `offset`. Raises UsageError."""
        start = checked_count(offset, "offset")
        stop = None if limit is None else min(start + checked_count(limit, "limit"), 2**62)
        return self._replace(start=start, stop=stop, reverse=bool(reverse))

    def after(self, place: bytes, remaining: int) -> Selection:
        """Return the selection of the `remaining` items that follow `place`.

        By member, an open slice stays open. It then has every member that stays, however many others are added.
        """
        last = place[NUMBER_BYTES:] if self.is_by_member else place
        if self.reverse:
            low = self.low
            high = last
        else:
            low = last + b"\0"
            high = self.high
        stop = None if self.is_by_member and self.stop is None else remaining
        return self._replace(low=low, high=high, start=0, stop=stop)

    def read(self, call: Callable[..., Procedure[Any]]) -> Procedure[list[bytes]]:
        """Return the places of the selected items. `call` takes a verb and its arguments, and reads one page."""
        verb = "members" if self.is_by_member else "page"
        places, remaining = yield from call(verb, *self.arguments)
        found: list[bytes] = places
        rest = self
        while remaining:
            rest = rest.after(found[-1], remaining)
            places, remaining = yield from call(verb, *rest.arguments)
            found += places
        return found


def by_rank(start: int | None, stop: int | None, reverse: bool) -> Selection:
    """Select a slice of all items. Raises UsageError."""
    return Selection(start=checked_index(start, "start"), stop=checked_index(stop, "stop"), reverse=bool(reverse))


def by_score(low: float | None, high: float | None, exclude_low: bool, exclude_high: bool) -> Selection:
    """Select the items between two scores. Raises UsageError."""
    first, last = (
        None if score is None else pack_element(checked_number(score, name, finite=False))
        for name, score in (("low", low), ("high", high))
    )
    return _between(first, last, exclude_low, exclude_high)


def by_member(low: Element | None, high: Element | None, exclude_low: bool, exclude_high: bool) -> Selection:
    """Select the items between two members. Raises UsageError."""
    first, last = (None if member is None else packed_element(member, "member") for member in (low, high))
    return _between(first, last, exclude_low, exclude_high)._replace(is_by_member=True)


def _between(low: bytes | None, high: bytes | None, exclude_low: bool, exclude_high: bool) -> Selection:
    """Select between two packed elements. With `END` appended, each lies above all that begins with it."""
    if low is None:
        low = b""
    elif exclude_low:
        low += END
    if high is None:
        high = END
    elif not exclude_high:
        high += END
    return Selection(low, high)
