"""Remember, in constant memory, how recently a key may have been deleted whose tombstone is gone (SAFETY 10).

Each shard has a fixed number of slots, and a key belongs to one of them by its hash. A slot holds the hash and the
version of its last dropped tombstone, and the highest version of all earlier ones of other keys. The answer for a key
is therefore never too low. It is too high only if two other keys of its slot have lost their tombstones, so one key
that is deleted all the time does not affect its neighbours.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final

from xxhash import xxh3_64_intdigest

SLOTS: Final = 32_768
"""The number of slots of all shards together. Each takes 24 bytes."""
_FIELDS: Final = 3
"""A slot consists of the hash of its last key, the version for that key, and the version for all other keys."""


class DroppedTombstones:
    """Upper bounds of the versions of the tombstones that one node has dropped."""

    def __init__(self, shards: int) -> None:
        self._slots_per_shard = max(1, SLOTS // shards)
        self._tables: dict[int, array[int]] = {}

    def add_all(self, shards: Iterable[int], keys: Iterable[str | bytes], versions: Iterable[int]) -> None:
        """Record the drops of tombstones."""
        tables = self._tables
        slots = self._slots_per_shard
        for shard, digest, version in zip(shards, _digests_of(keys), versions, strict=True):
            table = tables.get(shard)
            if table is None:
                table = tables[shard] = array("Q", [0]) * (_FIELDS * slots)
            at = _FIELDS * (digest % slots)
            last = table[at + 1]
            if table[at] != digest:  # another key had the slot, and its version joins the bound for all others
                table[at] = digest
                table[at + 1] = version
                if last > table[at + 2]:
                    table[at + 2] = last
            elif version > last:
                table[at + 1] = version

    def newest(self, shard: int, key: str | bytes) -> int:
        """Return a version that no dropped tombstone of a key exceeds."""
        table = self._tables.get(shard)
        if table is None:
            return 0
        (digest,) = _digests_of((key,))
        at = _FIELDS * (digest % self._slots_per_shard)
        return max(table[at + 1], table[at + 2]) if table[at] == digest else table[at + 2]

    def clear(self, shard: int) -> None:
        """Forget the tombstones of a shard whose copy is cleared."""
        self._tables.pop(shard, None)


def _digests_of(keys: Iterable[str | bytes]) -> list[int]:
    """Return the hash of each key. The seed of 1 makes a key's slot independent of its shard."""
    return [xxh3_64_intdigest(key.encode() if isinstance(key, str) else key, 1) for key in keys]
