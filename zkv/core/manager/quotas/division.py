"""Divide a quota among the primaries.

Invariant: the parts add up to at most the quota. A part is lower than what its primary holds only if the namespace is
over its quota, or if it evicts and another primary has a write for which nothing is left.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

RESERVED_SHARE: Final = 8
"""While some primaries ask for room, one in this many of the bytes that are left is still divided among all."""
CATCH_UP_SHARE: Final = 8
"""In a full cache, a primary that asks for room gets one in this many of the bytes that it lacks of its fair share."""


class Claim(NamedTuple):
    """One primary's use of a quota."""

    shards: int
    used_bytes: int
    needed_bytes: int
    """The part that its waiting writes need, or 0 if it has not asked for room lately."""


def divide(quota_bytes: int, claims: Sequence[Claim], *, evicts: bool) -> list[int]:
    """Return the part of each primary: its bytes, the room that it needs, and a share of what is then left."""
    parts = [claim.used_bytes for claim in claims]
    if sum(parts) > quota_bytes:
        parts = _split(quota_bytes, parts)
    left_bytes = quota_bytes - sum(parts)
    needs = [max(0, claim.needed_bytes - claim.used_bytes) for claim in claims]
    if evicts and sum(needs) > left_bytes:
        return _make_room(quota_bytes, claims, parts, needs)
    for place in sorted(range(len(claims)), key=needs.__getitem__):
        if needs[place] <= left_bytes:
            parts[place] += needs[place]
            left_bytes -= needs[place]
    askers = [int(claim.needed_bytes > 0) for claim in claims]
    common_bytes = left_bytes // RESERVED_SHARE if any(askers) else left_bytes
    common = _split(common_bytes, [claim.shards for claim in claims])
    return list(map(sum, zip(parts, common, _split(left_bytes - common_bytes, askers), strict=True)))


def _make_room(quota_bytes: int, claims: Sequence[Claim], held: Sequence[int], needs: Sequence[int]) -> list[int]:
    """Return parts that meet the needs, at the expense of the primaries that have not asked for room.

    If those have too little, the rest comes from the primaries that have more than their share by shards. A
    primary can evict its own keys, but its part must hold its write. Writes that do not fit together take turns.
    """
    fair = _split(quota_bytes, [claim.shards for claim in claims])
    parts = [
        size + max(need, (share - size) // CATCH_UP_SHARE) if need else size
        for size, need, share in zip(held, needs, fair, strict=True)
    ]
    unasked = [0 if claim.needed_bytes else part for claim, part in zip(claims, parts, strict=True)]
    parts = _reduced(parts, unasked, quota_bytes)
    least = _largest_that_fit(needs, quota_bytes)
    for floors in (list(map(max, fair, least)), least):
        parts = _reduced(parts, [max(0, part - floor) for part, floor in zip(parts, floors, strict=True)], quota_bytes)
    return parts


def _largest_that_fit(needs: Sequence[int], quota_bytes: int) -> list[int]:
    """Return the needs, with 0 for each that does not fit into the quota beside the larger ones."""
    chosen = [0] * len(needs)
    for place in sorted(range(len(needs)), key=needs.__getitem__, reverse=True):
        if needs[place] <= quota_bytes:
            chosen[place] = needs[place]
            quota_bytes -= needs[place]
    return chosen


def _reduced(parts: Sequence[int], spare: Sequence[int], quota_bytes: int) -> list[int]:
    """Return parts that fit into the quota as far as possible, by taking from each at most its `spare` bytes.

    A primary evicts a whole key for the smallest reduction, so the one with the most to spare gives all if it can.
    """
    excess_bytes = max(0, sum(parts) - quota_bytes)
    if excess_bytes <= max(spare):
        donor = spare.index(max(spare))
        reduced = list(parts)
        reduced[donor] -= excess_bytes
        return reduced
    kept = _split(max(0, sum(spare) - excess_bytes), spare)
    return [part - offered + rest for part, offered, rest in zip(parts, spare, kept, strict=True)]


def _split(size: int, weights: Sequence[int]) -> list[int]:
    """Return shares of `size` in proportion to the weights, rounded down."""
    total = sum(weights) or 1
    return [size * weight // total for weight in weights]
