"""Scan many small shards in one request (the SURVEY operation).

A paged scan (`scan`) needs at least one request per shard, even if the cluster holds a single key. A multi-shard scan
instead names all shards that the client's map assigns to this node. The reply contains the keys of the small shards and
lists the shards that were omitted, which the client requests again or scans page by page. An empty shard costs only its
number.

The reply contains either all of a shard's current keys or none of them. Each key is therefore seen exactly once,
whichever nodes serve the other shards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

from zkv.core.namespaces import hidden_from
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.serving.deferred import DeferredRequests
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.scan import REPLY_BYTES, Scans, page_of
from zkv.core.node.serving.validation import Request
from zkv.core.node.storage.entries import StoredEntry, is_live, location_of, size_of_all_stored, size_of_stored
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.sizes import size_of, size_of_all
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page
from zkv.core.protocol.wire import Malformed

SMALL_SCAN_KEYS: Final = 1024
"""A scan of at most this many keys is never throttled, because it costs no more than a batch of gets."""
MODES: Final = frozenset((wire.SCAN_KEYS, wire.SCAN_ENTRIES, wire.SCAN_COUNT))

Key = str | bytes
Row = tuple[int, Key, StoredEntry]
"""(shard, key, stored entry)"""


class MultiScanReply(Reply):
    """The reply to a request of multi-shard scans. `shards` lists all the shards that it covers."""

    __slots__ = ("shard_lists",)

    def __init__(
        self, route: Any, request: int, attempt: int, shard_lists: Sequence[Sequence[int]], deadline_ms: float
    ) -> None:
        super().__init__(route, request, attempt, list(chain.from_iterable(shard_lists)), deadline_ms, writes=False)
        self.shard_lists = shard_lists
        """For each scan in the request, the shards that it names."""
        self.versions = [0] * len(shard_lists)

    def demote(self, shards: set[int]) -> None:
        """Set every status to MAYBE, because the reply is valid only as a whole."""
        self.shards, self.blocked = (), set()
        self.statuses, self.values = bytearray((wire.MAYBE,)) * len(self.shard_lists), None

    def result_shards(self) -> list[int]:
        """Return the shards whose leases must be checked before the reply is sent."""
        return list(self.shards)


def parse_shard_lists(modes: Sequence[int], values: Sequence[Any], shards: int) -> list[list[int]]:
    """Return the shards that each scan of a request names. Raises Malformed if the request is invalid."""
    if max(map(len, values)) > shards * wire.ONE_U16.size:
        raise Malformed(f"invalid multi-shard scan: more than {shards} shards are listed")
    shard_lists = list(map(wire.unpack_u16, values))
    if not MODES.issuperset(modes) or not all(shard_lists) or max(map(max, shard_lists)) >= shards:
        raise Malformed("invalid multi-shard scan: unknown mode, unknown shard or empty list of shards")
    return shard_lists


class MultiScans:
    """Executes the multi-shard scans of one node."""

    def __init__(self, scans: Scans, primary: Primary, expiration: Expiration, deferred: DeferredRequests) -> None:
        self.state = scans.state
        self.scans = scans
        self.primary = primary
        self.expiration = expiration
        self.deferred = deferred

    def try_defer(self, reply: MultiScanReply, header: wire.Header, frame: bytes) -> bool:
        """Defer a scan during a takeover, or if it is large and other clients are active. Return whether it was."""
        if not self.primary.covers(reply.shards) and self.deferred.defer(reply.shards, reply.route, header, frame):
            return True
        if not self.deferred.has_other_clients(header.sender) or self._is_small(reply.shards):
            return False
        return self.deferred.throttle_scan(reply.shards, reply.route, header, frame)

    def _is_small(self, shards: Sequence[int]) -> bool:
        return sum(map(len, map(self.state.storage.store.tables.__getitem__, shards))) <= SMALL_SCAN_KEYS

    def execute(self, reply: MultiScanReply, request: Request) -> None:
        """Scan the shards that are served here now, and list the others as omitted."""
        exclusive = not self.deferred.has_other_clients(request.client)
        if exclusive or not self._is_small(reply.shards):
            self.deferred.record_scan()
            room = self.scans.remaining_keys(exclusive=exclusive)
        else:
            room = SMALL_SCAN_KEYS
        omitted = self._unserved(reply.shards, request.routed_by)
        reply.values = []
        for shards, prefix, mode in zip(reply.shard_lists, request.keys, request.operands or (), strict=True):
            served = [shard for shard in shards if shard not in omitted] if omitted else shards
            result, left, examined = self._scan_shards(served, prefix, mode, room)
            self.scans.examined += examined
            room -= examined
            omitted.update(left)
            if omitted:
                result = result._replace(next=wire.pack_u16([one for one in shards if one in omitted]) or None)
            reply.values.append(result)
        if omitted:
            reply.shards = [shard for shard in reply.shards if shard not in omitted]
        waits: dict[Group, int] = {}
        self.primary.depend_on_groups(waits, reply.shards)
        self.state.stats.operations += len(reply.shard_lists)
        self.primary.reply_after_commit(reply, waits)

    def _unserved(self, shards: Sequence[int], routed_by: int) -> set[int]:
        """Return those of `shards` that cannot be scanned now."""
        state, primary = self.state, self.primary
        lacks_clock = not state.cluster_ms and state.storage.store.expiry.count > 0
        has_overdue = self.expiration.is_behind and not self.expiration.catch_up(shards)
        if lacks_clock or has_overdue or len(primary.waiting) >= REPLIES_LIMIT:
            return set(shards)  # an expired entry must be deleted before a scan can pass it
        if routed_by >= primary.newest_term_start and primary.covers(shards):
            return set()
        return {
            shard for shard in shards if routed_by < primary.term_start.get(shard, 0) or not primary.covers((shard,))
        }

    def _scan_shards(self, shards: Sequence[int], prefix: Key, mode: int, max_keys: int) -> tuple[Page, list[int], int]:
        """Return the result of one scan, the omitted shards, and the number of keys examined (at most `max_keys`)."""
        tables, cluster_ms, kind = self.state.storage.store.tables, self.state.cluster_ms, type(prefix)
        chosen: list[int] = []
        left: list[int] = []
        examined = 0
        for shard in [shard for shard in shards if tables[shard]]:
            fits = examined + len(tables[shard]) <= max_keys
            examined += len(tables[shard]) if fits else 0
            (chosen if fits else left).append(shard)
        selected: Any = prefix
        hidden = hidden_from(prefix)
        rows = [
            (shard, key, entry)
            for shard in chosen
            for key, entry in tables[shard].items()
            if type(key) is kind
            and key.startswith(selected)
            and not key.startswith(hidden)
            and is_live(entry, cluster_ms)
        ]
        if mode == wire.SCAN_COUNT:
            return Page(count=len(rows)), left, examined
        with_values = mode == wire.SCAN_ENTRIES
        oversized = set(_oversized_shards(rows, with_values=with_values))
        if with_values and self.state.storage.store.spilled_bytes:
            oversized.update(shard for shard, _, entry in rows if location_of(entry) is not None)
        if oversized:
            left += oversized
            rows = [row for row in rows if row[0] not in oversized]
        keys = [key for _, key, _ in rows]
        return page_of(keys, None if mode == wire.SCAN_KEYS else [entry for *_, entry in rows]), left, examined


def _oversized_shards(rows: Sequence[Row], *, with_values: bool) -> list[int]:
    """Return the shards to omit because the reply has no room for them."""
    size = size_of_all([key for _, key, _ in rows])
    if with_values:
        size += size_of_all_stored([entry for *_, entry in rows])
    if size <= REPLY_BYTES:
        return []
    sizes: dict[int, int] = defaultdict(int)
    for shard, key, entry in rows:
        sizes[shard] += size_of(key) + (size_of_stored(entry) if with_values else 0)
    room = REPLY_BYTES
    oversized = []
    for shard, size in sizes.items():
        if size <= room:
            room -= size
        else:
            oversized.append(shard)
    return oversized
