"""Remember what a primary needs to undo its latest pops: each key's expiry, and the places of a deque's items.

Invariant: these are hints, which decide where and for how long an item is put back, but never whether (SAFETY 52). They
are not replicated, and count only while the node stays the primary. A pop is noted when it is staged, so it may also be
one that was never applied.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import Final

MAX_KEYS: Final = 1024
MAX_PLACES: Final = 8192
PLACES_PER_KEY: Final = 2048
"""One busy deque must not displace the others."""

Place = tuple[int, bool, int, bytes]
"""(checksum of the item, whether it was popped at the left, generation, position)"""


@dataclass(slots=True)
class Pops:
    """The latest pops from one key."""

    expires_ms: int = 0
    """The expiry that the key had before the last one."""
    places: OrderedDict[Place, bytes | None] = field(default_factory=OrderedDict)
    """The oldest first, each with the position at which its item has been put back."""


class RecentPops:
    """The `Pops` of the keys that were popped last. A *source* is a key together with the term of its primary."""

    def __init__(self) -> None:
        self._by_source: OrderedDict[Hashable, Pops] = OrderedDict()
        self._places = 0

    def add(self, source: Hashable, expires_ms: int, places: Iterable[Place]) -> None:
        """Note a pop."""
        pops = self._by_source[source] = self.remove(source)
        pops.expires_ms = expires_ms
        for place in places:
            pops.places[place] = None
            pops.places.move_to_end(place)
        while len(pops.places) > PLACES_PER_KEY:
            pops.places.popitem(last=False)
        self._places += len(pops.places)
        while self._places > MAX_PLACES or len(self._by_source) > MAX_KEYS:
            self.remove(next(iter(self._by_source)))

    def find(self, source: Hashable) -> Pops | None:
        """Return what is known of the pops from a source."""
        return self._by_source.get(source)

    def remove(self, source: Hashable) -> Pops:
        """Forget the pops from a source, and return them."""
        pops = self._by_source.pop(source, None) or Pops()
        self._places -= len(pops.places)
        return pops
