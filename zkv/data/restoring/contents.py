"""Compares two collections by their items, without what time or a restore alone can change. This module is pure."""

from __future__ import annotations

from itertools import zip_longest
from typing import Any, Final

from zkv.client.internal.items import JOB_LENGTH, Item
from zkv.client.internal.streams import Bounds, GroupPart, id_beside
from zkv.core.protocol import wire
from zkv.core.protocol.collections import QUEUE, STREAM
from zkv.core.protocol.streams import MAX_ID
from zkv.data.loading.rebuilding import Copy
from zkv.data.resharding.comparison import lasting_parts

TOLERANCE_MS: Final = 2000
"""Expiries and due times count as equal within this time. Those of collections are written as durations."""
_DELAY: Final = 3
"""The place of the delay in the item of a job."""


def have_same_items(first: Copy, second: Copy, now_ms: int) -> bool:
    """Return whether two collections of one kind are equal, apart from the entries that are too old at `now_ms`."""
    if first.kind == STREAM:
        kept_from = min(_first_kept(first), _first_kept(second))
        pairs = zip_longest(*(lasting_parts(copy.items(), now_ms, kept_from) for copy in (first, second)))
    else:
        pairs = zip_longest(first.items(), second.items())
    is_same = _is_same_job if first.kind == QUEUE else _is_same_item
    return all(None not in pair and is_same(*pair) for pair in pairs)


def has_aged_out(stream: Copy, now_ms: int) -> bool:
    """Return whether the maximum age of a stream leaves nothing of it at `now_ms`."""
    return next(lasting_parts(stream.items(), now_ms, _first_kept(stream)), None) is None


def _first_kept(stream: Copy) -> bytes:
    """Return the id from which a stream keeps its entries whatever their age, because a group has not handled them."""
    items = stream.items()
    bounds = Bounds.of(next(items))
    first = MAX_ID
    if bounds and bounds.max_age_ms and bounds.keeps_unhandled:
        for group in filter(None, map(GroupPart.of, items)):
            if group.position is not None:
                first = min(first, id_beside(group.position, 1))
            first = min([first, *(run.first for run in group.pending)])
    return first


def _is_same_item(first: tuple[Any, ...], second: tuple[Any, ...]) -> bool:
    return wire.pack(first) == wire.pack(second)  # unlike `==`, this tells 1 from 1.0, and NaN equals itself


def _is_same_job(first: Item, second: Item) -> bool:
    """The cause of a failure is not compared, because a claim that runs out becomes one."""
    if abs(first[_DELAY] - second[_DELAY]) > TOLERANCE_MS:
        return False
    return _is_same_item(_lasting_fields(first), _lasting_fields(second))


def _lasting_fields(job: Item) -> Item:
    return job[:_DELAY] + job[_DELAY + 1 : JOB_LENGTH]
