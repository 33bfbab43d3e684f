"""Start the scans of a node, keep them between requests, and share the work of a step among them.

The node keeps a scan's state while the client continues it. If the state is lost to a timeout or a failover, the next
request starts a new scan from its cursor. `scan` defines the cursors, and produces the pages of one scan.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from zkv.core.keys import EPHEMERAL_LIST
from zkv.core.node.collections.dumped_members import with_inline_members
from zkv.core.node.dumps.dump_barrier import DumpBarrier, Snapshot
from zkv.core.node.entries.sizes import size_of_all
from zkv.core.node.entries.stored import StoredEntry, count_inline_members
from zkv.core.node.memory.protected import ProtectedKeys
from zkv.core.node.scans import whole_shards
from zkv.core.node.scans.scan import (
    INDEX_BITS,
    Budget,
    ChangesScan,
    Key,
    ShardScan,
    UnsortedScan,
    keys_per_slice,
    page_of,
)
from zkv.core.node.scans.whole_shards import MultiShardScan
from zkv.core.node.state import NodeState
from zkv.core.node.storage.copies import TableCopy
from zkv.core.node.storage.selections import (
    Selection,
    count_namespace,
    is_whole_namespace,
    namespace_of_dump,
    namespace_of_scan,
    shards_to_scan,
)
from zkv.core.node.storage.split_dict import SplitDict
from zkv.core.protocol import fields, wire
from zkv.core.protocol.messages import Page
from zkv.core.shardmap import scan_hash_of
from zkv.core.shares import share_of

MAX_WAITING_COPIES: Final = 4
"""A scan does not start while so many copies of its shard have not been begun yet. Dumps may add some more."""
MAX_COPIED_KEYS: Final = 65_536
"""A scan copies this many keys of its namespace at once. A longer list is normally split, and a chore copies it."""
MAX_SELECTED_ENTRIES: Final = 16_384
"""A frozen scan looks up this many entries of its namespace at once. With more, it has the whole shard copied."""
MAX_SCANS: Final = 256
"""Maximum number of open scans. A client that wants to start another must wait."""
EVICTABLE_AFTER_MS: Final = 1000.0
"""A scan that has been unused for this long may be dropped to make room for another."""
IDLE_MS: Final = 10_000.0
"""A scan that has been unused for this long is always dropped."""


class Scans:
    """The scans of one node: the open ones, and the work that all have done in this step."""

    def __init__(self, state: NodeState, protected: ProtectedKeys) -> None:
        """`protected` has the ephemeral keys, which a frozen scan of `EPHEMERAL_LIST` reads."""
        self.state = state
        self._protected = protected
        self._store = state.storage.store
        self._overflow = state.storage.overflow
        self.dumps = DumpBarrier(state)
        self._scans: dict[tuple[int, int, int], ShardScan] = {}
        """(client, scan id, shard) -> scan, least recently used first."""
        self._step_ms = float("-inf")
        self._unsorted_scans = 0
        """How many this node has ever started. It gives each one its own tag for its cursors, and limits nothing."""
        self.examined = 0
        """The `cost_of` the keys that this step has examined."""

    def remaining_keys(self) -> int:
        """Return how many more keys this step may examine."""
        if self.state.now_ms != self._step_ms:
            self._step_ms = self.state.now_ms
            self.examined = 0
            self.drop_idle()
        return keys_per_slice(self.state) - self.examined

    def are_small(self, scans: Iterable[MultiShardScan]) -> bool:
        """Return whether some multi-shard scans examine so few keys that a busy node need not pace them."""
        return whole_shards.are_small(self._store, scans)

    def room_for_whole_shards(self, *, is_paced: bool, is_flush: bool) -> int:
        """Return how many keys the multi-shard scans of one request may examine."""
        if not is_paced:
            return whole_shards.SMALL_SCAN_KEYS
        room = self.remaining_keys()
        # A sole shard that exceeds the slice would be sorted and sent in pages, with a rest after each.
        if self.state.settings.shards == 1 and not is_flush:
            return max(room, whole_shards.SMALL_SCAN_KEYS)
        return room

    def scan_whole_shards(self, scan: MultiShardScan, room: int, *, is_flush: bool) -> tuple[Page, list[int], int]:
        """Execute one SURVEY and return (page, omitted shards, number of keys examined)."""
        # Listing a small shard costs less than sorting it for pages. Its values, or deleting its keys, cost more.
        is_cheap = scan.mode != wire.SCAN_ENTRIES and not is_flush
        first_keys = 2 * whole_shards.SMALL_SCAN_KEYS if is_cheap else 0
        page, omitted, examined = whole_shards.read_shards(self._store, scan, self.state.cluster_ms, room, first_keys)
        self.examined += examined
        return page, omitted, examined

    def scan(
        self,
        client: int,
        shard: int,
        prefix: Key,
        cursor: int,
        scan_id: int,
        budget: Budget,
        *,
        user: int | None = None,
    ) -> tuple[int, Page]:
        """Execute one SCAN and return (shard position, page).

        `scan_id` is the whole value of the SCAN, with its options. An empty page with the same cursor tells the
        client to repeat the request.
        """
        state = self.state
        left = self.remaining_keys()
        retry_page = Page([], next=cursor)
        name = (client, scan_id, shard)
        scan = self._take(name, prefix, cursor)  # the scan stays open only if it is put back below
        if budget.bytes <= 0 or left <= 0:  # the reply is full, or this step has examined enough keys
            if scan is None:
                return 0, retry_page
            scan.used_ms = state.now_ms
            self._scans[name] = scan
            return scan.position, retry_page
        if scan is None:
            if cursor and fields.scan_options(scan_id).is_in_any_order:
                return 0, Page([], next=0)  # the cursor may be an index into a copy that is gone
            scan = self._start(client, shard, prefix, cursor, scan_id, user)
            if scan is None:
                return 0, retry_page
            scan.user = user
        table = self._store.view(shard)
        cluster_ms = state.cluster_ms
        scan.used_ms = state.now_ms
        self.examined += scan.sort(table, cluster_ms, left)
        position = scan.position if scan.mode == wire.SCAN_FROZEN else self._store.positions[shard]
        if not scan.is_sorted:
            self._scans[name] = scan
            return position, retry_page
        if scan.mode == wire.SCAN_COUNT:
            return position, scan.count
        max_keys = left if isinstance(scan, UnsortedScan) else keys_per_slice(state)
        keys, entries, after, examined = scan.page(table, cursor, cluster_ms, budget.page_bytes, max_keys)
        self.examined += examined
        values: Sequence[StoredEntry] | None = None
        if scan.mode != wire.SCAN_KEYS:
            entries = self._overflow.relocated(shard, keys, entries)
            if self._overflow.is_gone(entries):  # compaction outran a frozen scan; the client restarts it
                self.dumps.drop_copy(client, shard)
                return 0, retry_page
            values = self._overflow.load_values(entries)
            if values is None:  # some are still being read from disk
                self._scans[name] = scan
                return position, retry_page
        result = page_of(keys, values, after)
        if scan.lists_members and count_inline_members(entries):
            result = with_inline_members(result, shard, entries)
        if isinstance(scan, ChangesScan):
            result = result._replace(versions=(result.versions or b"") + scan.unchanged_versions)
        budget.bytes -= size_of_all(result.keys or ()) + size_of_all(result.values or ())
        if result.next is not None:  # this is not the last page
            self._scans[name] = scan
        return position, result

    def _take(self, name: tuple[int, int, int], prefix: Key, cursor: int) -> ShardScan | None:
        """Remove an open scan, and return it if it can serve a request."""
        scan = self._scans.pop(name, None)
        _, _, shard = name
        if scan is None or scan.epoch != self.state.map.shards[shard].epoch:
            return None
        return scan if scan.can_continue(prefix, cursor) else None

    def answer_from_counts(self, shard: int, prefix: Key, scan_id: int) -> Page | None:
        """Return the last page of a scan, if it needs no look at the keys. The shard must have no expired keys."""
        mode = fields.scan_options(scan_id).mode
        if mode == wire.SCAN_COUNT:
            return count_namespace(self._store, (shard,), prefix) if is_whole_namespace(prefix) else None
        if mode == wire.SCAN_FROZEN:
            is_empty = prefix == EPHEMERAL_LIST and not self._protected.ephemeral_keys(shard)
        else:
            is_empty = not shards_to_scan(self._store, (shard,), prefix)
        if not is_empty:
            return None
        return page_of([], None if mode == wire.SCAN_KEYS else [])

    def _start(
        self, client: int, shard: int, prefix: Key, cursor: int, scan_id: int, user: int | None
    ) -> ShardScan | None:
        """Return a new scan, or None if it must wait. Unless it is frozen, it needs a copy of only the keys."""
        if not self._make_room(user):
            return None
        mode, is_dump, is_in_any_order = fields.scan_options(scan_id)
        is_frozen = mode == wire.SCAN_FROZEN
        source = self._find_source(client, shard, prefix, is_frozen=is_frozen, is_dump=is_dump)
        if source is None:
            return None
        is_unsorted = is_in_any_order and mode != wire.SCAN_COUNT and prefix != EPHEMERAL_LIST
        if is_unsorted:
            self._unsorted_scans += 1
            tag = scan_hash_of(f"{self.state.boot} {self._unsorted_scans}") >> INDEX_BITS
            since = fields.scan_since(scan_id)
            if since:
                return ChangesScan(self.state, source, prefix, tag, since)
            return UnsortedScan(self.state, source, prefix, mode, tag, is_dump=is_dump)
        scan = ShardScan(self.state, source, prefix, mode, cursor, is_dump=is_dump)
        if prefix == EPHEMERAL_LIST and is_frozen:
            entry_of = partial(self._protected.ephemeral_entry, shard)
            scan.read_instead((key, entry_of(key)) for key in source.copy.take_keys())
        return scan

    def _find_source(self, client: int, shard: int, prefix: Key, *, is_frozen: bool, is_dump: bool) -> Snapshot | None:
        """Return the snapshot that a new scan reads, or None if too many copies of the shard are waiting."""
        if prefix == EPHEMERAL_LIST:
            copier = self._store.copier
            return self.dumps.present(shard, copier.copy_of(self._protected.ephemeral_keys(shard)))
        if is_frozen and is_dump:
            pinned = self.dumps.snapshot(client, shard, prefix)  # the copy kept for this client's dump
            if pinned:
                return pinned
        if is_frozen:
            copy = self._copy_entries(shard, prefix, is_dump)
        else:
            copy = self._copy_keys(shard, prefix)
        if not copy:
            return None
        return self.dumps.present(shard, copy)  # with the shard's present epoch and position

    def _copy_keys(self, shard: int, prefix: Key) -> TableCopy | None:
        """Begin a copy that has at least the keys with a prefix. Return None if too many copies are waiting."""
        store = self._store
        keys = Selection(store, namespace_of_scan(prefix)).list_in(shard)
        if keys is not None and not isinstance(keys, SplitDict) and len(keys) <= MAX_COPIED_KEYS:
            return store.copier.copy_of(keys)
        if store.copier.count_waiting(shard) >= MAX_WAITING_COPIES:
            return None
        return store.copier.copy_list(shard, keys) if isinstance(keys, SplitDict) else store.copier.copy_keys(shard)

    def _copy_entries(self, shard: int, prefix: Key, is_dump: bool) -> TableCopy | None:
        """Do what `_copy_keys` does for the entries that a frozen scan needs."""
        store = self._store
        namespace = namespace_of_dump(prefix) if is_dump else namespace_of_scan(prefix)
        copy = Selection(store, namespace).copy_entries(shard, MAX_SELECTED_ENTRIES, with_members=is_dump)
        if copy:
            return copy
        return store.copier.copy_entries(shard) if store.copier.count_waiting(shard) < MAX_WAITING_COPIES else None

    def _make_room(self, user: int | None) -> bool:
        """Return whether a scan may start. If necessary, drop the least recently used one unless it is still in use.

        If active scans could displace each other, none might ever finish. A user that has its share drops only its own.
        """
        is_limited = user and self.state.users.table.has_several
        own = [name for name, scan in self._scans.items() if scan.user == user] if is_limited else []
        if len(own) >= share_of(MAX_SCANS):
            name = own[0]
        elif len(self._scans) >= MAX_SCANS:
            name = next(iter(self._scans))
        else:
            return True
        if self._scans[name].used_ms > self.state.now_ms - EVICTABLE_AFTER_MS:
            return False
        del self._scans[name]
        return True

    def drop_idle(self) -> None:
        """Drop the scans that have been unused for `IDLE_MS`. The node also calls this when no client is scanning."""
        self.dumps.drop_idle()
        horizon_ms = self.state.now_ms - IDLE_MS
        for name, scan in list(self._scans.items()):
            if scan.used_ms > horizon_ms:
                break
            del self._scans[name]
