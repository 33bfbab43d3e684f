"""Work on columns, the parallel lists in which a batch holds its keys, values and so on, with loops that run in C."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress, groupby
from operator import countOf, itemgetter, ne
from typing import Any


def picker(chosen: Sequence[int]) -> Callable[[Any], Sequence[Any]]:
    """Return a function that selects the items at the indices `chosen` from a column or a mapping."""
    if len(chosen) > 1:
        return itemgetter(*chosen)
    return lambda column: (column[chosen[0]],) if chosen else ()


def types_in(column: Sequence[Any]) -> set[type]:
    """Return the exact types of the items. Most columns have one type, and counting is faster than filling a set."""
    if column:
        kind = type(column[0])
        if kind is type(column[-1]) and countOf(map(type, column), kind) == len(column):
            return {kind}
    return set(map(type, column))


def has_none(column: Sequence[Any]) -> bool:
    """Return whether an item is None. Testing the truth of items is three times as fast as comparing them."""
    return not all(column) and None in column


def is_all_none(column: Sequence[Any]) -> bool:
    """Return whether a column has items, and each is None."""
    return bool(column) and column[0] is None and column.count(None) == len(column)


def is_one_shard(shards: Sequence[int]) -> bool:
    """Return whether a column names one shard throughout, as that of a step or of a call on a collection does."""
    return bool(shards) and shards[0] == shards[-1] and shards.count(shards[0]) == len(shards)


def runs_of(shards: Sequence[int]) -> list[tuple[int, int]] | None:
    """Return the (shard, length) of each run of equal items, or None if the runs seem too short to save any work.

    The runs are long if the keys come from a scan, or if their namespace has one shard.
    """
    sample = shards[:24]
    if sum(map(ne, sample, sample[1:])) >= len(sample) // 8:
        return None
    return [(shard, len(list(run))) for shard, run in groupby(shards)]


def rows_where(chosen: Sequence[object], *columns: Sequence[Any]) -> Sequence[Sequence[Any]]:
    """Return the columns with only those rows whose item in `chosen` is true."""
    return columns if all(chosen) else [list(compress(column, chosen)) for column in columns]
