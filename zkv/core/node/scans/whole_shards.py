"""Put all keys of many small shards into one page.

Paging needs at least one request per shard, even if the cluster holds a single key. A multi-shard scan instead names
all shards that the client's map assigns to this node. Its page contains the keys of the small shards, and the client
requests the others again or pages through them. An empty shard costs only its number. Only the keys of the prefix's
namespace count for the size of a shard (`storage.selections`).

The page contains either all of a shard's current keys or none of them. Each key is therefore seen exactly once,
whichever nodes serve the other shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, compress
from operator import itemgetter
from typing import Final, NamedTuple

from zkv.core.node.entries.sizes import size_of_all
from zkv.core.node.entries.stored import StoredEntry, are_live, location_of, size_of_all_stored
from zkv.core.node.scans.scan import REPLY_BYTES, TESTED_PER_SORTED, Key, cost_of, page_of
from zkv.core.node.storage.selections import (
    Selection,
    count_namespace,
    is_whole_namespace,
    matching,
    namespace_of_scan,
    shards_to_scan,
)
from zkv.core.node.storage.store import Store
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page
from zkv.core.shardmap import shards_of

SMALL_SCAN_KEYS: Final = 1024
"""A scan of at most this many keys is never throttled, because it costs no more than a batch of gets."""
MODES: Final = frozenset((wire.SCAN_KEYS, wire.SCAN_ENTRIES, wire.SCAN_COUNT))
KEYS_PER_VISIT: Final = 32
"""Visiting a shard takes about as long as comparing this many keys with a prefix."""


class MultiShardScan(NamedTuple):
    """What one operation of a SURVEY asks for."""

    shards: Sequence[int]
    prefix: Key
    mode: int


def are_small(store: Store, scans: Iterable[MultiShardScan]) -> bool:
    """Return whether some scans together examine few keys. The count of a whole namespace examines none."""
    counts = (
        Selection(store, namespace_of_scan(prefix)).counts_in(shards_to_scan(store, shards, prefix))
        for shards, prefix, mode in scans
        if not (mode == wire.SCAN_COUNT and is_whole_namespace(prefix))
    )
    return sum(map(sum, counts)) <= SMALL_SCAN_KEYS


def read_shards(
    store: Store, scan: MultiShardScan, cluster_ms: int, max_cost: int, first_keys: int
) -> tuple[Page, list[int], int]:
    """Return the page of a scan, the shards that it omits, and its `cost_of`. The shards must have no expired keys.

    The cost is at most `max_cost`, except that the first shard may have up to `first_keys` matching keys.
    """
    listed, prefix, mode = scan
    if mode == wire.SCAN_COUNT and is_whole_namespace(prefix):
        return count_namespace(store, listed, prefix), [], 0
    shards = shards_to_scan(store, listed, prefix)
    selection = Selection(store, namespace_of_scan(prefix))
    shards, first_cost = _with_matches(selection, shards, prefix, len(store.positions), max_cost // 2)
    max_cost -= first_cost
    found: dict[int, list[Key]] = {}
    left: list[int] = []
    cost = 0
    for shard, count in filter(itemgetter(1), zip(shards, selection.counts_in(shards), strict=True)):
        if count > (max_cost - cost) * TESTED_PER_SORTED:  # even comparing its keys with the prefix costs too much
            left.append(shard)
            continue
        keys = matching(prefix, selection.keys_in(shard))
        has_tombstones = shard in store.tombstone_bytes
        handled = len(keys) if has_tombstones or mode != wire.SCAN_COUNT else 0
        if cost + handled > max_cost and (cost or handled > first_keys):
            handled = 0
            left.append(shard)
        elif keys and has_tombstones:
            found[shard] = list(compress(keys, are_live(store.entries_in(shard, keys), cluster_ms)))
        elif keys:
            found[shard] = keys
        cost += cost_of(count, handled)
    cost += first_cost
    if mode == wire.SCAN_COUNT:
        return Page(count=sum(map(len, found.values()))), left, cost
    page, oversized = _fill_page(store, found, with_values=mode == wire.SCAN_ENTRIES)
    return page, left + oversized, cost


def _with_matches(
    selection: Selection, shards: Sequence[int], prefix: Key, all_shards: int, max_cost: int
) -> tuple[Sequence[int], int]:
    """Return `shards` without some that have no key with the prefix, and the cost of finding those.

    Visiting a shard costs as much as comparing dozens of keys, so the keys of many small ones are compared at once.
    """
    if len(shards) < KEYS_PER_VISIT:
        return shards, 0
    tested = sum(selection.counts_in(shards))
    cost = cost_of(tested, 0)
    if tested > KEYS_PER_VISIT * len(shards) or cost > max_cost:
        return shards, 0
    keys = matching(prefix, list(chain.from_iterable(map(selection.keys_in, shards))))
    if len(keys) > len(shards):  # most shards have one
        return shards, cost
    wanted = set(shards_of(keys, all_shards))
    return list(filter(wanted.__contains__, shards)), cost


def _fill_page(store: Store, found: dict[int, list[Key]], *, with_values: bool) -> tuple[Page, list[int]]:
    """Return a page with the keys of each shard, and the shards that do not fit or have values on disk."""
    room = REPLY_BYTES
    page_keys: list[Key] = []
    page_entries: list[StoredEntry] = []
    left = []
    for shard, keys in found.items():
        entries = store.entries_in(shard, keys) if with_values else []
        size = size_of_all(keys)
        if with_values:
            size += size_of_all_stored(entries)
        may_need_disk = with_values and store.spilled_bytes
        if size > room or (may_need_disk and any(map(location_of, entries))):
            left.append(shard)
        else:
            room -= size
            page_keys += keys
            page_entries += entries
    return page_of(page_keys, page_entries if with_values else None), left
