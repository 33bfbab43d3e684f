"""Keep the tokens of watches in *columns*, which are arrays with one token for each of some shards.

A column is never changed. A watch, its poll and all other watches that have reached the same versions can therefore
share one, and any thread can read it.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final

RECENT_COLUMNS: Final = 64
"""The number of recent columns that are kept for sharing."""


@lru_cache(RECENT_COLUMNS)
def _shared(content: bytes) -> Sequence[int]:
    return array("Q", content)


def column_of(tokens: Iterable[int]) -> Sequence[int]:
    """Return a column of these tokens. It takes no further memory if an equal one was made recently."""
    return _shared(array("Q", tokens).tobytes())


def later_of(first: Sequence[int], second: Sequence[int]) -> Sequence[int]:
    """Return a column with the later of the two tokens of each shard."""
    return _later(array("Q", first).tobytes(), array("Q", second).tobytes())


@lru_cache(RECENT_COLUMNS)
def _later(first: bytes, second: bytes) -> Sequence[int]:
    pairs = zip(array("Q", first), array("Q", second), strict=True)
    return _shared(first) if first == second else column_of([old if old > new else new for old, new in pairs])


class Patched(Sequence[Any]):
    """A shared column in which a few items are replaced. It takes memory only for these."""

    __slots__ = ("_base", "_changes")

    def __init__(self, base: Sequence[Any], changes: dict[int, Any]) -> None:
        self._base = base
        self._changes = changes

    def __len__(self) -> int:
        return len(self._base)

    def __getitem__(self, index: Any) -> Any:
        return self._changes.get(index % len(self._base), self._base[index])

    def __iter__(self) -> Iterator[Any]:
        items = list(self._base)
        for index, item in self._changes.items():
            items[index] = item
        return iter(items)
