"""Read the pages of `keys_page`.

Unlike a `Scan`, a listing has all its progress in one integer, the cursor, with which any client can continue. The
cursor names a shard, and an offset within that shard.
"""

from __future__ import annotations

from collections.abc import Generator
from itertools import chain
from typing import Any, Final

from zkv.client import cursors
from zkv.client.namespaces import only_shard, stored_key
from zkv.client.plans import ClientIdentity, Step
from zkv.client.results import StoredKey
from zkv.client.scan_pages import SCAN_ID_BITS, by_primary, multi_shard_plan, page_plan
from zkv.core.durations import Duration
from zkv.core.namespaces import is_one_shard
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap, scan_hash_of, shard_of
from zkv.runtime.randomness import SYSTEM_RANDOM

CURSOR_BITS: Final = 52
"""`keys_page` divides its cursors evenly among the shards that it reads, and those of a shard among the hashes of keys.
A random cursor is therefore a random place in the listing.
"""
LARGE_SHARD_KEYS: Final = 4096
"""`keys_page` reads at least so many keys of a large shard, because a client that pauses has it sorted again."""
SHARD_PLACES: Final = 2**14
"""A page of `keys_page` can end at so many places in a shard. The rest of a cursor is the random id of the scan, which
has 28 bits with 1024 shards. A listing that drew the id of another open listing of its client would read that one's
older copy of the keys.
"""
MAX_EMPTY_REQUESTS: Final = 128
"""While a node sorts a large shard, `keys_page` returns an empty page after so many requests. They take about a second
on a busy node, whereas a Redis client gives up its SCAN after five.
"""


def keys_page_steps(
    client: ClientIdentity, shard_map: ShardMap, prefix: StoredKey, cursor: int, limit: int, timeout_s: Duration | None
) -> Generator[Step, Any, tuple[list[StoredKey], int]]:
    """Return the page at `cursor` and the next cursor. Start again if the cursor is for another number of shards."""
    listing = hash((client.manager, client.namespace, prefix))
    shards = len(shard_map.shards)
    start = 0 if cursors.is_outdated(listing, cursor, shards) else cursor
    keys, following = yield from _page_steps(client, shard_map, prefix, start, limit, timeout_s)
    if start != cursor:
        cursors.forget(listing, cursor)
    if following:
        cursors.remember(listing, following, shards)
    return keys, following


def _page_steps(
    client: ClientIdentity, shard_map: ShardMap, prefix: StoredKey, cursor: int, limit: int, timeout_s: Duration | None
) -> Generator[Step, Any, tuple[list[StoredKey], int]]:
    """Read ever longer runs of whole shards, until there are enough keys or a node has done enough for one request."""
    shards = len(shard_map.shards)
    only = only_shard(client.namespace, prefix, shards)
    lowest, stop = (0, shards) if only is None else (only, only + 1)
    width = 2**CURSOR_BITS // (stop - lowest)
    first, offset = divmod(cursor + lowest * width, width)
    found: list[StoredKey] = []
    shard = first
    run = 1 + limit // 8
    while not offset and shard < stop and len(found) < limit:
        end = min(shard + run, stop)
        groups = by_primary(shard_map, range(shard, end))
        pages, left = yield multi_shard_plan(client.manager, wire.SCAN_KEYS, prefix, groups, timeout_s)
        listed = set(chain.from_iterable(groups)).difference(left)
        shard = next((number for number in range(shard, end) if number not in listed), end)
        keys = (key for page in pages for key in page.keys)
        found += [key for key in keys if shard == end or shard_of(stored_key(client.namespace, key), shards) < shard]
        if shard < end:
            break
        run *= 4
    if shard == first and shard < stop:  # no shard was read whole
        found, offset = yield from _large_shard_steps(client, prefix, shard, width, offset, limit, timeout_s)
        if offset:
            return found, (shard - lowest) * width + offset
        shard += 1
    if shard >= stop:
        return found, 0
    return found, (shard - lowest) * width


def _large_shard_steps(
    client: ClientIdentity,
    prefix: StoredKey,
    shard: int,
    width: int,
    offset: int,
    limit: int,
    timeout_s: Duration | None,
) -> Generator[Step, Any, tuple[list[StoredKey], int]]:
    """Read a part of a shard that has `width` cursors, from the one at `offset`. Return keys and the next offset or 0.

    The node must not sort the shard again for each call. All offsets of a listing therefore have the same remainder
    modulo `ids`, which is the id of its scan. The id is a part of the place, except in a one-shard namespace. Clients
    continue each other's listings, so the hash for which an offset stands must not change.
    """
    ids = width // SHARD_PLACES
    hashes = (2**64 + width - 1) // width  # for each offset, rounded up
    if offset:
        scan_id = offset % ids
    else:
        scan_id = SYSTEM_RANDOM.getrandbits(SCAN_ID_BITS) % ids or 1
    ignored = scan_id if is_one_shard(client.namespace) else 0
    found: list[StoredKey] = []
    place: int | None = (offset - ignored) * hashes if offset else 0
    requests = 0
    while place is not None and place < 2**64:
        reached = place // hashes + ignored
        following = reached - (reached - scan_id) % ids
        is_full = len(found) >= max(limit, LARGE_SHARD_KEYS) and following > max(offset, ignored)
        takes_too_long = following > 0 and not found and requests >= MAX_EMPTY_REQUESTS
        if is_full or takes_too_long:
            while found and scan_hash_of(stored_key(client.namespace, found[-1])) >= (following - ignored) * hashes:
                found.pop()  # the next call returns it
            return found, following
        requests += 1
        pages = yield page_plan(client.manager, wire.SCAN_KEYS, prefix, {shard: place}, scan_id, timeout_s)
        page = pages[shard]
        found += page.keys
        place = page.next
    return found, 0
