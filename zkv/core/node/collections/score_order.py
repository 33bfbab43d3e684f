"""Search the items of a sorted set in the order of their places (`zkv.core.protocol.places`).

The stored order has a *group* of items for each score. A group has up to three *runs*: its bytes, its str and its
numbers. The order of places merges the first two runs, so it differs only within a *mixed* group, which has both.

A *bound* is a place, a place followed by a NUL, or something that lies between two groups or runs in both orders.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain
from typing import Final

from zkv.core.keys import END, NUMBER_BYTES
from zkv.core.node.collections.collection import FIRST, Collection, leading_page
from zkv.core.protocol.collections import MAX_ITEMS
from zkv.core.protocol.places import BYTES, CONTENTS_AT, NUMBER, TEXT, order_of, type_in

ORDER: Final = b"O"
"""With a place, the suffix under which an item is stored in order."""
_OTHER_TYPE: Final = {BYTES: TEXT, TEXT: BYTES}
_JUST_AFTER: Final = b"\0\0" + FIRST
"""The end of a bound that follows the place of a str or of bytes."""


def _cuts(bound: bytes) -> tuple[bytes, bytes, bytes]:
    """Return where a bound cuts each of the three runs of its group, in the stored order."""
    score = bound[:NUMBER_BYTES]
    member_type = type_in(bound)
    if member_type not in _OTHER_TYPE:
        return bound, bound, bound
    contents = bound[CONTENTS_AT:]
    is_after = contents.endswith(_JUST_AFTER)
    same = contents.removesuffix(FIRST) if is_after else contents
    if member_type == BYTES:  # the str with the same contents lies above the bound
        return bound, score + TEXT + same, score + NUMBER
    return score + BYTES + same + FIRST, bound, score + NUMBER


def _run(score: bytes, member_type: bytes) -> tuple[bytes, bytes]:
    """Return the bounds of a run in the stored order."""
    return score + member_type, score + bytes((member_type[0] + 1,))


class ScoreOrder:
    """The items of one sorted set. An interval includes `low` but not `high`."""

    def __init__(self, scores: Collection) -> None:
        self._scores = scores

    def rank(self, bound: bytes) -> int:
        """Return the number of items below a bound."""
        if not self._has_other_run(bound):
            return self._count(b"", bound)
        bytes_cut, text_cut, _ = _cuts(bound)
        return self._count(b"", bytes_cut) + self._count(bound[:NUMBER_BYTES] + TEXT, text_cut)

    def nth(self, rank: int) -> bytes:
        """Return the place that has `rank` items below it. It must exist."""
        stored = self._stored_nth(b"", rank)
        if not self._has_other_run(stored):
            return stored
        score = stored[:NUMBER_BYTES]
        start, end = _run(score, BYTES)
        length = self._count(start, end)
        bytes_below = bisect_left(range(length), rank, key=lambda index: self.rank(self._stored_nth(start, index)))
        if bytes_below < length:
            candidate = self._stored_nth(start, bytes_below)
            if self.rank(candidate) == rank:
                return candidate
        texts_below = rank - self._count(b"", score) - bytes_below
        return self._stored_nth(score + TEXT, texts_below)

    def page(self, low: bytes, high: bytes, limit: int, *, reverse: bool) -> list[bytes]:
        """Return a page of the first `limit` places of an interval, or with `reverse` of the last ones."""
        places = self._stored_page(low, high, limit, reverse)
        edges = low, high, *places[-1:]  # the page has all items of the groups between these
        mixed_scores = {edge[:NUMBER_BYTES] for edge in edges if self._has_other_run(edge)}
        if not mixed_scores and not {BYTES[0], TEXT[0]} <= {place[NUMBER_BYTES] for place in places}:
            return places
        if mixed_scores:
            places = self._page_with_mixed_edges(low, high, limit, reverse)
        return leading_page(sorted(places, key=order_of, reverse=reverse)[: min(limit, MAX_ITEMS)])

    def _page_with_mixed_edges(self, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Return places of an interval in any order, among which are those of its page."""
        low_score = low[:NUMBER_BYTES] if type_in(low) else None
        high_score = high[:NUMBER_BYTES] if type_in(high) else None
        inner_low = low if low_score is None else low_score + END
        inner = self._stored_page(inner_low, high_score or high, limit, reverse)
        last_score = inner[-1][:NUMBER_BYTES] if inner else None
        whole_groups = [place for place in inner if place[:NUMBER_BYTES] != last_score]
        cut_scores = [score for score in dict.fromkeys((low_score, high_score, last_score)) if score is not None]
        return [*whole_groups, *chain(*(self._pages_of_runs(score, low, high, limit, reverse) for score in cut_scores))]

    def _pages_of_runs(self, score: bytes, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Return the page of each run of a group within an interval."""
        places = []
        for member_type, low_cut, high_cut in zip((BYTES, TEXT, NUMBER), _cuts(low), _cuts(high), strict=True):
            start, end = _run(score, member_type)
            places += self._stored_page(max(start, low_cut), min(end, high_cut), limit, reverse)
        return places

    def _has_other_run(self, bound: bytes) -> bool:
        """Return whether a bound names a str and its group has bytes, or the reverse."""
        other_type = _OTHER_TYPE.get(type_in(bound))
        if other_type is None:
            return False
        start, end = _run(bound[:NUMBER_BYTES], other_type)
        return bool(self._scores.select(ORDER + start, ORDER + end, 1))

    # --- the stored order ---------------------------------------------------------------------------------------------

    def _count(self, low: bytes, high: bytes) -> int:
        return self._scores.count(ORDER + low, ORDER + high)

    def _stored_nth(self, low: bytes, rank: int) -> bytes:
        return self._scores.nth(ORDER + low, rank)[len(ORDER) :]

    def _stored_page(self, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        return [suffix[len(ORDER) :] for suffix in self._scores.page(ORDER + low, ORDER + high, limit, reverse=reverse)]
