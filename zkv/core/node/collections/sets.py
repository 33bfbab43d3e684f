"""The verbs of a set. Each item is one member, whose suffix is the packed item and whose value is True."""

from __future__ import annotations

from collections.abc import Sequence

from zkv.core.keys import END
from zkv.core.node.collections.collection import FIRST, Collection, leading_page
from zkv.core.protocol.collections import BRIEF_ITEMS


def contains(set_: Collection, members: Sequence[bytes]) -> list[bool]:
    """Return whether each member exists."""
    return [member in set_ for member in members]


def page(set_: Collection, after: bytes) -> tuple[list[bytes], bool]:
    """Return the next members after `after`, and whether there are more."""
    members = set_.page(after + FIRST, END)
    return members, set_.continues_after(members)


def add(set_: Collection, members: Sequence[bytes]) -> int:
    """Add members, and return how many were new."""
    new = [member for member in dict.fromkeys(members) if member not in set_]
    for member in new:
        set_.check_size(member, None)
        set_.put(member, True)
    set_.length += len(new)
    return len(new)


def discard(set_: Collection, members: Sequence[bytes]) -> int:
    """Remove members, and return how many existed."""
    existing = [member for member in dict.fromkeys(members) if member in set_]
    set_.delete_items(existing)
    set_.is_unmet = not existing
    return len(existing)


def pop(set_: Collection, most: int) -> list[bytes]:
    """Remove and return a page of up to `most` members, the last first."""
    members = set_.page(FIRST, END, min(most, BRIEF_ITEMS), reverse=True)
    discard(set_, members)  # this also records whether there were none
    return members


def pop_at(set_: Collection, draws: Sequence[int]) -> list[bytes]:
    """Remove and return a page with a member for each of `draws`. Random draws choose uniformly among the members."""
    members = leading_page(set_.each_nth(FIRST, _distinct_ranks(draws, set_.length)))
    discard(set_, members)
    return members


def _distinct_ranks(draws: Sequence[int], length: int) -> list[int]:
    """Return the beginning of a Fisher-Yates shuffle of `range(length)`, without building the rest."""
    ranks = []
    moved: dict[int, int] = {}
    for first, draw in enumerate(draws[:length]):
        chosen = first + draw % (length - first)
        ranks.append(moved.get(chosen, chosen))
        moved[chosen] = moved.get(first, first)
    return ranks
