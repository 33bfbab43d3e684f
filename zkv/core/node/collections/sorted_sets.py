"""The verbs of a sorted set. Each item is two members: M + member -> score, and O + score + member, for the order.

A *place* is a packed score followed by a packed member. The bounds of an interval are compared with places, and the
interval includes `low` but not `high`. Ranks count from the lowest place, or with `reverse` from the highest.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.core.keys import END, NUMBER_BYTES, pack_number
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.hashes import add, leading_page
from zkv.core.protocol.collections import MAX_ITEMS, SCORE

_ORDER: Final = b"O"


def _order_suffix(member: bytes, number: float) -> bytes:
    return _ORDER + pack_number(number) + member


def score(scores: Collection, member: bytes) -> Any:
    """Return the score of a member, or None."""
    return scores.get(SCORE + member)


def rank(scores: Collection, member: bytes, reverse: bool) -> int | None:
    """Return the rank of a member, or None."""
    if (number := score(scores, member)) is None:
        return None
    below = scores.count(_ORDER, _order_suffix(member, number))
    return scores.length - 1 - below if reverse else below


def count(scores: Collection, low: bytes, high: bytes) -> int:
    """Return the number of items in an interval."""
    return scores.count(_ORDER + low, _ORDER + high)


def page(
    scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool
) -> tuple[list[bytes], int]:
    """Return the first places of a slice of an interval, and the number of the slice's remaining items."""
    low, high = _ORDER + low, _ORDER + high
    total = scores.length if (low, high) == (_ORDER, _ORDER + END) else scores.count(low, high)
    ranks = range(total)[start:stop]
    if ranks and ranks.start:
        first = scores.nth(low, total - 1 - ranks.start if reverse else ranks.start)
        low, high = (low, first + b"\0") if reverse else (first, high)
    found = leading_page(scores.select(low, high, min(len(ranks), MAX_ITEMS), reverse=reverse))
    return [suffix[len(_ORDER) :] for suffix in found], len(ranks) - len(found)


def update(scores: Collection, items: Sequence[tuple[bytes, float]]) -> None:
    """Add members, or change their scores."""
    for member, number in items:
        _move(scores, member, score(scores, member), number)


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
    total = add(before, by)
    _move(scores, member, before, total)
    return total


def remove(scores: Collection, members: Sequence[bytes]) -> int:
    """Remove members, and return how many existed."""
    before = scores.length
    for member in members:
        if (number := score(scores, member)) is not None:
            scores.delete(SCORE + member)
            scores.delete(_order_suffix(member, number))
            scores.length -= 1
    return before - scores.length


def remove_page(
    scores: Collection, low: bytes, high: bytes, start: int | None, stop: int | None, reverse: bool
) -> tuple[int, bytes | None, int]:
    """Remove what `page` returns. Return the number removed, the last place, and the number that remain."""
    places, remaining = page(scores, low, high, start, stop, reverse)
    return remove(scores, [place[NUMBER_BYTES:] for place in places]), places[-1] if places else None, remaining
