"""Compares two collections by their items, without what time or a restore alone can change. This module is pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, Final

from zkv.client.collections.stored_items import JOB_LENGTH, Item
from zkv.core.protocol import wire
from zkv.core.protocol.collections import QUEUE, STREAM
from zkv.data.loading.rebuilding import Copy
from zkv.data.resharding.comparison import lasting_parts

TOLERANCE_MS: Final = 2000
"""Expiries and due times count as equal within this time. They are written as durations, so they shift a little."""
_DELAY: Final = 3
"""The place of the delay in the item of a job."""


def have_same_items(first: Copy, second: Copy, now_ms: int) -> bool:
    """Return whether two collections of one kind are equal, apart from the entries that are too old at `now_ms`."""
    is_same = _is_same_job if first.kind == QUEUE else _is_same_item
    pairs = zip_longest(_compared(first, now_ms), _compared(second, now_ms))
    return all(one is not None and other is not None and is_same(one, other) for one, other in pairs)


def has_aged_out(copy: Copy, now_ms: int) -> bool:
    """Return whether the maximum age of a stream leaves nothing of it at `now_ms`."""
    return next(_compared(copy, now_ms), None) is None


def _compared(copy: Copy, now_ms: int) -> Iterator[tuple[Any, ...]]:
    return lasting_parts(copy.items(), now_ms) if copy.kind == STREAM else copy.items()


def _is_same_item(one: tuple[Any, ...], other: tuple[Any, ...]) -> bool:
    return wire.pack(one) == wire.pack(other)  # unlike `==`, this tells 1 from 1.0, and NaN equals itself


def _is_same_job(one: Item, other: Item) -> bool:
    """The cause of a failure is not compared, because a claim that runs out becomes one."""
    if abs(one[_DELAY] - other[_DELAY]) > TOLERANCE_MS:
        return False
    return _is_same_item(one[:_DELAY] + one[_DELAY + 1 : JOB_LENGTH], other[:_DELAY] + other[_DELAY + 1 : JOB_LENGTH])
