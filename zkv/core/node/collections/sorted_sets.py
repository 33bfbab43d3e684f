"""The verbs of a sorted set. Each item is two members: M + member -> score, and O + score + member, for the order.

The bounds of an interval are compared with places (`zkv.core.protocol.places`), and the interval includes `low` but not
`high`. Ranks count from the lowest place, or with `reverse` from the highest. The verbs that end in `members` compare
and order by the packed member alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core.keys import END, NUMBER_BYTES, pack_number
from zkv.core.node.collections.collection import FIRST, Collection
from zkv.core.node.collections.hashes import mget, sum_of
from zkv.core.node.collections.score_order import ORDER, ScoreOrder
from zkv.core.protocol.collections import IF_ABSENT, IF_GREATER, IF_LESS, IF_PRESENT, SCORE, SCORED_ITEMS

Page = tuple[list[bytes], int]
Removal = tuple[int, bytes | None, int]
"""(number of items removed, the last place, number of items that remain to be removed)"""


def _order_suffix(member: bytes, number: float) -> bytes:
    return ORDER + pack_number(number) + member


def score(scores: Collection, member: bytes) -> Any:
    """Return the score of a member, or None."""
    return scores.get(SCORE + member)


def mscore(scores: Collection, names: Sequence[bytes]) -> list[Any]:
    """Return the scores of the first members that fit into a page, with None for each missing one."""
    return mget(scores, [SCORE + member for member in names])


def rank(scores: Collection, member: bytes, reverse: bool) -> int | None:
    """Return the rank of a member, or None."""
    number = score(scores, member)
    if number is None:
        return None
    below = ScoreOrder(scores).rank(pack_number(number) + member)
    return scores.length - 1 - below if reverse else below


def count(scores: Collection, low: bytes, high: bytes) -> int:
    """Return the number of items in an interval."""
    order = ScoreOrder(scores)
    return max(0, order.rank(high) - order.rank(low))


def count_members(scores: Collection, low: bytes, high: bytes) -> int:
    """Return the number of members in an interval."""
    return scores.count(SCORE + low, SCORE + high)


def page(scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool) -> Page:
    """Return the first places of a slice of an interval, and the number of the slice's remaining items."""
    order = ScoreOrder(scores)
    below = order.rank(low) if low else 0
    end = scores.length if high == END else order.rank(high)
    ranks = range(end - below)[start:stop]
    if ranks and ranks.start:
        if reverse:
            high = order.nth(end - ranks.start)
        else:
            low = order.nth(below + ranks.start)
    places = order.page(low, high, len(ranks), reverse=reverse)
    scores.is_partial = len(places) < len(ranks)
    return places, len(ranks) - len(places)


def members(scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool) -> Page:
    """Do what `page` does in the order of the members."""
    total = scores.length if (low, high) == (b"", END) else count_members(scores, low, high)
    low = SCORE + low
    high = SCORE + high
    ranks = range(total)[start:stop]
    if ranks and ranks.start:
        if reverse:
            high = scores.nth(low, total - 1 - ranks.start) + FIRST
        else:
            low = scores.nth(low, ranks.start)
    found = scores.page(low, high, len(ranks), reverse=reverse)
    scores.is_partial = len(found) < len(ranks)
    return [pack_number(scores.get(suffix)) + suffix[len(SCORE) :] for suffix in found], len(ranks) - len(found)


def update(scores: Collection, items: Sequence[tuple[bytes, float]]) -> int:
    """Add members or change their scores, and return how many were new."""
    new, _, _ = add(scores, items, 0)
    return new


def add(scores: Collection, items: Sequence[tuple[bytes, float]], conditions: int) -> tuple[int, int, int]:
    """Do what `update` does for the items that meet the conditions.

    Return how many members were new, how many others have changed their score, and how many items were skipped.
    """
    new = moved = skipped = 0
    for member, number in items:
        before = score(scores, member)
        if conditions and not _allows(conditions, before, number):
            skipped += 1
        elif before != number:
            _move(scores, member, before, number)
            if before is None:
                new += 1
            else:
                moved += 1
    scores.is_unmet = skipped > 0
    return new, moved, skipped


def _allows(conditions: int, before: float | None, number: float) -> bool:
    if before is None:
        return not conditions & IF_PRESENT
    if conditions & IF_ABSENT:
        return False
    if conditions & IF_GREATER and not number > before:
        return False
    if conditions & IF_LESS:
        return number < before
    return True


def _move(scores: Collection, member: bytes, before: float | None, number: float) -> None:
    """Give a member the score `number`. `before` is its present score, or None if it is new."""
    scores.check_size(member, None)
    if before is None:
        scores.length += 1
    elif before == number:
        return
    else:
        scores.delete(_order_suffix(member, before))
    scores.put(SCORE + member, number)
    scores.put(_order_suffix(member, number), True)


def incr(scores: Collection, member: bytes, by: float) -> float:
    """Add to the score of a member, and return the sum."""
    before = score(scores, member)
    total = sum_of(before, by)
    _move(scores, member, before, total)
    return total


def remove(scores: Collection, names: Sequence[bytes]) -> int:
    """Remove members, and return how many existed."""
    before = scores.length
    for member in names:
        number = score(scores, member)
        if number is not None:
            _remove_places(scores, [pack_number(number) + member])
    return before - scores.length


def _remove_places(scores: Collection, places: Sequence[bytes], remaining: int = 0) -> Removal:
    for place in places:
        scores.delete(SCORE + place[NUMBER_BYTES:])
        scores.delete(ORDER + place)
    scores.length -= len(places)
    last = places[-1] if places else None
    return len(places), last, remaining


def remove_page(
    scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool
) -> Removal:
    """Remove what `page` returns."""
    return _remove_places(scores, *page(scores, low, high, start, stop, reverse))


def remove_members(
    scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool
) -> Removal:
    """Remove the first items of what `members` returns."""
    ranks = range(count_members(scores, low, high))[start:stop]
    page_stop = min(ranks.stop, ranks.start + SCORED_ITEMS)
    places, _ = members(scores, low, high, ranks.start, page_stop, reverse)
    scores.is_partial = len(places) < len(ranks)
    return _remove_places(scores, places, len(ranks) - len(places))


def pop(scores: Collection, most: int, reverse: bool) -> list[bytes]:
    """Remove and return a page of up to `most` of the lowest places, or with `reverse` of the highest."""
    places = ScoreOrder(scores).page(b"", END, min(most, SCORED_ITEMS), reverse=reverse)
    _remove_places(scores, places)
    return places
