"""Choose among unused keys in proportion to their size, so that a cache keeps many small keys instead of a large one.

Each unused key that the hand passes adds its size to a *credit*, and the key with which the credit reaches a *price* is
evicted. A key is therefore chosen with a probability of its size over the price, without any random numbers.

The price is the size of the largest of the recent keys, so keys that all have one size are all chosen. It is at most
`MEANS_PER_VICTIM` times their mean size, so that the hand need not pass many keys for each victim.
"""

from __future__ import annotations

from typing import Final

MEANS_PER_VICTIM: Final = 8
RECENT_KEYS: Final = 256
"""The approximate number of keys over which the mean and the largest size are taken."""
_DECAY: Final = 1 - 1 / RECENT_KEYS


class SizeBias:
    """Decides which of the unused keys that one hand passes are evicted."""

    __slots__ = ("_credit", "_largest", "_mean", "_seen")

    def __init__(self) -> None:
        self._credit = self._largest = self._mean = 0.0
        self._seen = 0

    def chooses(self, size: int) -> bool:
        """Return whether to evict the next unused key, which uses `size` bytes."""
        if self._seen < RECENT_KEYS:
            self._seen += 1
        self._mean += (size - self._mean) / self._seen
        self._largest *= _DECAY
        if size >= self._largest:
            self._largest = size
            return True
        price = min(self._largest, MEANS_PER_VICTIM * self._mean)
        if size >= price:
            return True
        self._credit += size / price
        if self._credit < 1:
            return False
        self._credit -= 1
        return True
