"""Compute by how much a write enlarges the entries of a node or of a namespace, before the write is applied."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final

from zkv.core.keys import is_anchor, is_member, is_tuple
from zkv.core.node.entries.sizes import ENTRY_BYTES, EXPIRY_BYTES, NUMBER_BYTES, size_of, size_of_all
from zkv.core.node.entries.stored import (
    SPILLED,
    SPILLED_ENTRY_BYTES,
    TUPLE_BYTES,
    pack_entry,
    size_of_stored,
    spilled_length,
    surplus_of,
)
from zkv.core.node.storage.locks import Key
from zkv.core.node.storage.ordered_index import KEY_BYTES
from zkv.core.node.storage.registry import ANCHOR_BYTES
from zkv.core.node.storage.store import Store
from zkv.core.protocol.collections import header_of

MAX_ENTRY_OVERHEAD: Final = ENTRY_BYTES + TUPLE_BYTES + NUMBER_BYTES + EXPIRY_BYTES
"""Maximum memory of an entry in addition to its key and value."""
_LARGEST_NUMBER: Final = 2**63


def size_in_memory(key: Key, value: Any, expires_ms: int, *, with_surplus: bool = True) -> int:
    """Return the memory that an entry will use, or 0 for a tombstone. `value` may be `SPILLED`.

    Every integer counts as long as the longest number, so that a counter can be incremented on a full node. The store
    counts its real length, which is up to 8 bytes less. The result must not depend on the value that is replaced, or a
    cycle of writes that do not grow could gain those bytes again and again.
    """
    if value is None:
        return 0
    if value is SPILLED:
        size = SPILLED_ENTRY_BYTES
    else:
        if type(value) is int:
            value = _LARGEST_NUMBER
        entry = pack_entry(0, value, expires_ms)
        size = size_of_stored(entry)
        if not with_surplus:
            size -= surplus_of(entry)
    if type(key) is bytes and (is_tuple(key) or is_member(key)):  # these keys are also in an ordered index
        size += KEY_BYTES
        if is_member(key) and is_anchor(key):
            size += ANCHOR_BYTES
    if expires_ms:
        size += EXPIRY_BYTES
    return ENTRY_BYTES + size_of(key) + size


def most_growth(keys: Sequence[Key], values: Sequence[Any]) -> int:
    """Return an upper bound of the growth of storing these values, in any budget."""
    return size_of_all(keys) + size_of_all(values) + 2 * MAX_ENTRY_OVERHEAD * len(keys)


def size_in_quota(key: Key, value: Any) -> int:
    """Return `size_in_memory` without the surplus and the TTL, so that a full namespace can give its keys a TTL."""
    return size_in_memory(key, value, 0, with_surplus=False)


def quota_growth(store: Store, shard: int, key: Key, old: Sequence[Any], new: Sequence[Any]) -> int:
    """Return the growth in a quota of replacing the (value, expiry) `old` by `new`."""
    growth = size_in_quota(key, new[0]) - size_in_quota(key, old[0])
    if old[0] is SPILLED:
        growth -= spilled_length(store.entry(shard, key))
    elif ends_collection(old[0], new[0]):
        growth -= store.collections.quota_size(shard, store.collections.live_anchor(shard, key))
    return growth


def leading_sums(growths: Sequence[int], most_bytes: float) -> Iterator[int]:
    """Yield the growth of the first writes that fit into `most_bytes`, then of half as many, down to the first alone.

    A node evicts only for whole writes, because the rest of a write might not fit.
    """
    sums = list(accumulate(growths))
    count = max(1, bisect_right(sums, most_bytes)) if sums else 0
    while count:
        yield sums[count - 1]
        count //= 2


def ends_collection(old: Any, new: Any) -> bool:
    """Return whether the value `old` is the header of a generation that the value `new` does not name."""
    before = header_of(old)
    if before is None:
        return False
    after = header_of(new)
    return after is None or after.generation != before.generation
