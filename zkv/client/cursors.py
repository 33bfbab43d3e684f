"""Remember for which number of shards this process has returned its latest cursors of `keys_page`.

A cursor is a place in the order of the shards, so it would skip keys after their number has changed. It has no bits
left for that number, because clients of all releases continue each other's listings.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

REMEMBERED: Final = 4096
_SHARDS: Final[OrderedDict[tuple[Hashable, int], int]] = OrderedDict()


def is_outdated(listing: Hashable, cursor: int, shards: int) -> bool:
    """Return whether a cursor is known to be for another number of shards."""
    return _SHARDS.get((listing, cursor), shards) != shards


def forget(listing: Hashable, cursor: int) -> None:
    """Forget a cursor, which another process may return again."""
    _SHARDS.pop((listing, cursor), None)


def remember(listing: Hashable, cursor: int, shards: int) -> None:
    """Record a cursor as the latest. Threads need no lock for this."""
    forget(listing, cursor)
    _SHARDS[listing, cursor] = shards
    if len(_SHARDS) > REMEMBERED:
        _SHARDS.popitem(last=False)
