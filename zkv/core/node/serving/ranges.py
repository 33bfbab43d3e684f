"""Read tuple keys in order (the RANGE operation).

A page shows an interval of keys as of one moment, including which keys are absent. Its reply therefore waits for the
commit of everything written to the shard (SAFETY 42). If the page ends before the requested interval does, `Page.next`
is the bound at which it ends, without the partition.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate, repeat
from typing import Any, Final, NamedTuple

from zkv.core.keys import partition_prefix
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.scan import REPLY_BYTES, page_of
from zkv.core.node.serving.validation import Request
from zkv.core.node.storage.entries import is_tombstone, size_of_stored, spilled_length
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.store import Store
from zkv.core.protocol import wire

PAGE_KEYS: Final = 1024


class Selection(NamedTuple):
    """The keys of a page, and the interval in which they are the only ones."""

    keys: list[Any]
    low: bytes
    high: bytes
    next: bytes | None
    """The bound at which the next page starts, or None if the page covers the whole request."""
    size: int


def select(store: Store, shard: int, request: Request, position: int) -> Selection:
    """Return the first page of the RANGE at `position` in the request."""
    assert request.values is not None and request.operands is not None
    low = request.keys[position]
    partition = partition_prefix(low)
    high, (limit, reverse) = partition + request.values[position], divmod(request.operands[position], 2)
    limit = min(limit, PAGE_KEYS)
    keys = store.index.select(shard, low, high, limit, reverse=bool(reverse))
    entries = zip(keys, map(store.tables[shard].__getitem__, keys), strict=True)
    sizes = list(accumulate(len(key) + size_of_stored(entry) + spilled_length(entry) for key, entry in entries))
    count = max(1, sum(size <= REPLY_BYTES for size in sizes))
    if count >= len(keys) < limit:
        return Selection(keys, low, high, None, max(sizes, default=0))
    last = keys[count - 1]
    low, high = (last, high) if reverse else (low, last + b"\0")
    return Selection(keys[:count], low, high, (low if reverse else high)[len(partition) :], sizes[count - 1])


def read_ranges(
    primary: Primary, expiration: Expiration, reply: Reply, request: Request, chosen: Iterable[int]
) -> dict[Group, int]:
    """Execute the chosen RANGEs, and return the commits that the reply must wait for."""
    storage, count = primary.state.storage, len(reply.shards)
    reply.versions, reply.values = reply.versions or [0] * count, reply.values or [None] * count
    waits: dict[Group, int] = {}
    room = REPLY_BYTES
    for position in chosen:
        shard, table, entries = reply.shards[position], storage.store.tables[reply.shards[position]], None
        if room > 0:
            keys, low, high, after, size = select(storage.store, shard, request, position)
            room -= size
            if not storage.store.locks.blocks_range(shard, low, high) and (
                not expiration.is_behind or expiration.expire_on_access(repeat(shard, len(keys)), keys)
            ):
                keys = [key for key in keys if key in table and not is_tombstone(table[key])]
                entries = storage.overflow.load_values([table[key] for key in keys])
        if entries is None:  # the reply is full, a key is locked, or values are being read from disk
            reply.set_status(position, wire.BUSY)
            continue
        reply.values[position] = page_of(keys, entries)._replace(next=after)
        primary.depend_on_shard(waits, shard)
    return waits
