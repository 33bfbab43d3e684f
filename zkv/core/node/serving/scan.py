"""Scan a shard page by page, in the order of the keys' hashes, with bounded work in each step.

A cursor is a hash rather than a table position. It means the same on every replica, regardless of later writes, moves
and backfills, so every key that exists for the whole scan is seen exactly once.

Tables are not ordered by hash. A scan therefore first takes the keys of its namespace (`storage.selections`), or has
those of the whole shard copied (`storage.copies`). It distributes them into at least 256 parts by their highest bits, a
limited number per request, and sorts each part when a page needs it. A request that exhausts its budget before then
gets no keys and the same cursor, and the client repeats it. This keeps a large shard from blocking other requests.

The node keeps a scan's state while the client continues it. If the state is lost to a timeout or a failover, the next
request starts a new scan from its cursor. A *frozen* scan reads a snapshot of the shard and reports the snapshot's
position. A client that sees the position change restarts the shard. The snapshot of a dump may be an earlier copy of
the shard (`zkv.core.node.execution.dump_barrier`). Only a frozen scan of all keys, or a dump's scan of a namespace,
includes the members of collections.

Dumps and flushes can begin a shard again, and so need no cursor that outlives its scan. An `UnsortedScan` serves them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, islice, repeat
from operator import itemgetter
from typing import Any, Final

from zkv.core import features
from zkv.core.gateway_keys import is_subscribers
from zkv.core.keys import EPHEMERAL_LIST, any_special, is_internal
from zkv.core.namespaces import ConfinedPrefix, hidden_from, is_same_prefix, is_shown, split
from zkv.core.node.collections.dumped_members import DumpedMembers, with_inline_members
from zkv.core.node.entries import StoredEntry, are_live, columns_of, count_inline_members
from zkv.core.node.execution.dump_barrier import DumpBarrier, Snapshot
from zkv.core.node.memory.protected import ProtectedKeys
from zkv.core.node.sizes import size_of_all
from zkv.core.node.state import NodeState
from zkv.core.node.storage.contents import TableView
from zkv.core.node.storage.copies import TableCopy
from zkv.core.node.storage.selections import (
    Selection,
    count_namespace,
    is_whole_namespace,
    matching,
    namespace_of_dump,
    namespace_of_scan,
    shards_to_scan,
)
from zkv.core.node.storage.split_dict import SplitDict
from zkv.core.protocol import wire
from zkv.core.protocol.inline import all_bare
from zkv.core.protocol.messages import Page
from zkv.core.protocol.stand_ins import with_stand_ins
from zkv.core.shardmap import scan_hash_of
from zkv.core.shares import share_of

PAGE_KEYS: Final = 512
PAGE_BYTES: Final = 256 * 1024
"""Target size of a page. A single entry may exceed it."""
REPLY_BYTES: Final = 1024 * 1024
SORTED_AT_ONCE: Final = 2048
"""The number of keys that a full slice sorts or returns (see `pacing`)."""
TESTED_PER_SORTED: Final = 16
"""Comparing this many keys with a prefix counts as much as sorting one key."""
LEARNED_PER_SORTED: Final = 4
"""Searching this many entries for the headers of collections counts as much as sorting one key."""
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
PART_BITS: Final = 56
"""A hash is shifted right by this many bits to get its part, which gives 256 parts."""
PART_KEYS: Final = 256
"""A shard is divided into more parts if they would otherwise have more keys than this on average."""
WHOLE_BITS: Final = 64
"""The shift for a small shard, which puts all keys into one part."""
CHUNK_KEYS: Final = 128
"""Number of keys looked up at a time."""
INDEX_BITS: Final = 32
"""The lowest bits of an `UnsortedScan`'s cursor are an index into its copy. The others identify the scan."""
_MODE_MASK: Final = (1 << wire.SCAN_MODE_BITS) - 1

Key = str | bytes
Ranked = tuple[int, Key, StoredEntry | None]
"""(hash, key, entry). The entry is None except in a frozen scan."""
_row_hash: Final = itemgetter(0)


class Budget:
    """The bytes that remain available in the reply to one request."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = REPLY_BYTES


class ShardScan:
    """The state of one client's scan of one shard."""

    __slots__ = (
        "_chores",
        "_copy",
        "_counted",
        "_cursor",
        "_members",
        "_overflow",
        "_part_bits",
        "_parts",
        "_rows",
        "_rows_part",
        "_selects",
        "_unlearned",
        "_unsorted",
        "epoch",
        "last_cursors",
        "lists_members",
        "mark",
        "mode",
        "position",
        "prefix",
        "used_ms",
        "user",
    )

    def __init__(
        self, state: NodeState, source: Snapshot, prefix: Key, mode: int, cursor: int, *, is_dump: bool = False
    ) -> None:
        self._chores = state.storage.store.chores
        copy, self.epoch, self.position, self.mark, has_members = source
        self._copy = copy
        self.mode = mode
        self.prefix = prefix
        self.used_ms = state.now_ms
        self.user: int | None = None
        self.last_cursors: tuple[int | None, ...] = ()
        """The cursors of the last page and of the next."""
        self._cursor = cursor
        self._overflow = state.storage.overflow
        frozen = mode == wire.SCAN_FROZEN
        self._selects = _frozen_selection(prefix, is_dump=is_dump)
        self._members = DumpedMembers(self._selects)
        self.lists_members = frozen and (is_dump or not prefix)
        self._unlearned = copy.items() if self.lists_members and has_members else None
        """The items that `_members` has yet to read, or None."""
        self._unsorted: Iterator[Any] | None = copy.items() if frozen else copy.take_keys()
        """The keys, or items in a frozen scan, that are not distributed into parts yet. None once all are."""
        self._part_bits = _part_bits(copy.count)
        """A hash belongs to part `hash >> _part_bits`. A small table has a single part."""
        self._parts: defaultdict[int, list[Any]] = defaultdict(list)
        """Part -> its keys and entries in alternation. As rows, they would take seven times the memory."""
        self._rows: list[Ranked] = []
        self._rows_part = 0 if self._part_bits == WHOLE_BITS else -1
        """The part that is in `_rows`, which is the one that was read last. A single part is never in `_parts`."""
        self._counted = 0

    def __del__(self) -> None:
        self._chores.free_all([self._rows, *self._parts.values()])
        self._members.forget(self._chores)

    def read_instead(self, items: Iterator[tuple[Key, StoredEntry | None]]) -> None:
        """Make a new frozen scan read items that are computed as it sorts them, in place of those of its snapshot."""
        self._unlearned = None
        self._unsorted = items

    def can_continue(self, prefix: Key, cursor: int) -> bool:
        """Return whether this scan has the keys for a request. It lacks those before the cursor at which it began."""
        return is_same_prefix(self.prefix, prefix) and cursor >= self._cursor

    def sort(self, table: TableView, cluster_ms: int, max_cost: int) -> int:
        """Distribute more keys into their parts, and return the `cost_of` that. It is less than twice `max_cost`."""
        if not self._copy.is_complete:
            return 0
        if self._unlearned is not None:
            items = list(islice(self._unlearned, LEARNED_PER_SORTED * max_cost))
            self._members.learn(items)
            if len(items) == LEARNED_PER_SORTED * max_cost:
                return max_cost
            self._unlearned = None
        cost = 0
        while self._unsorted is not None and cost < max_cost:
            chunk = list(islice(self._unsorted, max_cost))
            if self.mode == wire.SCAN_FROZEN:
                self._distribute(self._frozen_rows(chunk, cluster_ms))
                cost += len(chunk)
            else:
                keys = matching(self.prefix, chunk)
                if self.mode == wire.SCAN_COUNT:
                    self._counted += sum(are_live(list(map(table.get, keys)), cluster_ms))
                else:
                    self._distribute(list(zip(map(scan_hash_of, keys), keys, repeat(None))))
                cost += cost_of(len(chunk), len(keys))
            if len(chunk) < max_cost:
                self._unsorted = None
                self._rows.sort(key=_row_hash)
                self._members.forget(self._chores)
        return cost

    def _frozen_rows(self, items: list[tuple[Key, StoredEntry]], cluster_ms: int) -> list[Ranked]:
        """Return the rows for those items of the snapshot that this scan selects."""
        live = compress(items, are_live([entry for _, entry in items], cluster_ms))
        return [(scan_hash_of(key), key, entry) for key, entry in live if self._is_selected(key)]

    def _is_selected(self, key: Key) -> bool:
        """Return whether a frozen scan returns a key of its snapshot."""
        if type(key) is bytes and is_internal(key):
            return key in self._members
        if self._selects is not None and not self._selects(key):
            return False
        return type(key) is str or not is_subscribers(key)

    def _distribute(self, rows: list[Ranked]) -> None:
        parts = self._parts
        cursor = self._cursor
        if cursor:
            rows = [row for row in rows if row[0] >= cursor]
        if self._part_bits == WHOLE_BITS:
            self._rows += rows
        else:
            for row in rows:
                parts[row[0] >> self._part_bits] += row[1:]

    @property
    def count(self) -> Page:
        """The result of a SCAN in count mode."""
        return Page(count=self._counted)

    @property
    def is_sorted(self) -> bool:
        """Whether `page` may be called."""
        return self._unsorted is None

    def page(
        self, table: TableView, cursor: int, cluster_ms: int, max_bytes: int, max_keys: int = SORTED_AT_ONCE
    ) -> tuple[list[Key], list[StoredEntry], int | None, int]:
        """Return the page that starts at `cursor` as (keys, entries, next cursor, number of keys examined)."""
        keys: list[Key] = []
        entries: list[StoredEntry] = []
        size = examined = 0
        for rows, first in self._parts_from(cursor):
            at_once = CHUNK_KEYS
            while first < len(rows):
                room = min(at_once, PAGE_KEYS - len(keys), max_keys - examined)
                if room <= 0 or size >= max_bytes:
                    return keys, entries, rows[first][0], examined
                end = _skip_ties(rows, first + room)
                chunk_keys, chunk_entries = self._look_up(table, rows[first:end], cluster_ms)
                grown = self._size_of(chunk_keys, chunk_entries)
                if room > 1 and size + grown > max_bytes:
                    at_once = 1  # the values are large, so add them one at a time
                    continue
                keys += chunk_keys
                entries += chunk_entries
                examined += end - first
                if self.lists_members:
                    examined += count_inline_members(chunk_entries)
                size += grown
                first = end
        return keys, entries, None, examined

    def _size_of(self, keys: Sequence[Key], entries: Sequence[StoredEntry]) -> int:
        if self.mode == wire.SCAN_KEYS:
            return size_of_all(keys)
        return size_of_all(keys) + self._overflow.size_of_all(entries)

    def _look_up(self, table: TableView, rows: list[Ranked], cluster_ms: int) -> tuple[Sequence[Key], Sequence[Any]]:
        """Return the keys of those rows that exist, and their entries."""
        _, keys, frozen = zip(*rows, strict=True)
        if frozen[0] is not None:
            return keys, frozen
        entries = list(map(table.get, keys))
        exist = are_live(entries, cluster_ms)
        return list(compress(keys, exist)), list(compress(entries, exist))

    def _parts_from(self, cursor: int) -> Iterator[tuple[list[Ranked], int]]:
        """Yield, in order, each sorted part with the index of its first hash at or above `cursor`."""
        for number in range(cursor >> self._part_bits, 1 << WHOLE_BITS - self._part_bits):
            if number != self._rows_part:
                part = self._parts.get(number)
                if not part:
                    continue
                rows = zip(map(scan_hash_of, part[::2]), part[::2], part[1::2], strict=True)
                self._rows = sorted(rows, key=_row_hash)
                self._rows_part = number
            yield self._rows, bisect_left(self._rows, cursor, key=_row_hash)


class UnsortedScan(ShardScan):
    """A scan that returns the keys in the order of its copy. Its cursors, other than 0, are valid in no other scan."""

    __slots__ = ("_tag",)

    def __init__(self, state: NodeState, source: Snapshot, prefix: Key, mode: int, tag: int, *, is_dump: bool) -> None:
        """`tag` tells this scan's cursors from those of earlier scans with the same id, on any node."""
        super().__init__(state, source, prefix, mode, 0, is_dump=is_dump)
        self._tag = tag
        self._unsorted = None

    def can_continue(self, prefix: Key, cursor: int) -> bool:
        """Return whether a request asks for a page of this scan."""
        return is_same_prefix(self.prefix, prefix) and (not cursor or cursor >> INDEX_BITS == self._tag)

    @property
    def is_sorted(self) -> bool:
        """Whether `page` may be called."""
        return self._copy.is_complete and self._unlearned is None

    def page(
        self, table: TableView, cursor: int, cluster_ms: int, max_bytes: int, max_keys: int = SORTED_AT_ONCE
    ) -> tuple[list[Key], list[StoredEntry], int | None, int]:
        """Return the page that starts at `cursor` as (keys, entries, next cursor, cost)."""
        keys: list[Key] = []
        entries: list[StoredEntry] = []
        first = cursor % 2**INDEX_BITS
        cost = 0
        is_full = False
        while not is_full:
            count = min(PAGE_KEYS - len(keys), max_keys - cost)
            if count < 1:
                break
            while True:
                more_keys, more_entries, more_cost = self._select(table, first, count, cluster_ms)
                size = self._size_of(more_keys, more_entries)
                if count == 1 or (size <= max_bytes and more_cost <= max_keys):
                    break
                count //= 2  # the values are large, or hold many members
                is_full = True
            keys += more_keys
            entries += more_entries
            first += count
            cost += more_cost
            max_bytes -= size
            if not self._copy.columns(first, 1)[0]:
                return keys, entries, None, cost
            if max_bytes <= 0 or 2 * len(keys) > min(PAGE_KEYS, max_keys):  # the next chunk would be small
                is_full = True
        return keys, entries, self._tag << INDEX_BITS | first, cost

    def _select(self, table: TableView, first: int, count: int, cluster_ms: int) -> tuple[list[Key], list[Any], int]:
        """Return the keys and entries that the scan selects in a part of its copy, and the cost of that."""
        entries: list[Any]
        keys, entries = self._copy.columns(first, count)
        cost = len(keys)
        if self.mode != wire.SCAN_FROZEN:
            keys = matching(self.prefix, keys)
            entries = list(map(table.get, keys))
            cost = cost_of(cost, len(keys))
        chosen = are_live(entries, cluster_ms)
        if self.mode == wire.SCAN_FROZEN and (self._selects or any_special(keys)):
            chosen = [is_live and self._is_selected(key) for key, is_live in zip(keys, chosen, strict=True)]
        keys = list(compress(keys, chosen))
        entries = list(compress(entries, chosen))
        if self.lists_members:
            cost += count_inline_members(entries)
        return keys, entries, cost


def _frozen_selection(prefix: Any, *, is_dump: bool) -> Callable[[Key], bool] | None:
    """Return the test for the keys of a frozen scan, or None for all keys of its table, whatever their namespace.

    The prefix of a dump is that of a namespace. The empty name stands for the keys outside namespaces.
    """
    if isinstance(prefix, ConfinedPrefix):
        return partial(is_shown, prefix)
    if prefix in ("", b"", EPHEMERAL_LIST):
        return None
    if is_dump:
        namespace = split(prefix)[0] or None
        return lambda key: split(key)[0] == namespace
    kind = type(prefix)
    hidden = hidden_from(prefix)
    return lambda key: type(key) is kind and key.startswith(prefix) and not key.startswith(hidden)


def cost_of(tested: int, handled: int) -> int:
    """Return the cost of comparing some keys with a prefix, and of looking up, sorting or returning some of these."""
    return max(handled, -(-tested // TESTED_PER_SORTED))


def page_of(keys: list[Key], entries: Sequence[StoredEntry] | None, cursor: int | None = None) -> Page:
    """Return a page with `keys`, and with their versions, values and expiries if `entries` is given."""
    if entries is None:
        return Page(keys, next=cursor)
    versions, values, expiries = columns_of(entries)
    return Page(keys, wire.pack_u64(versions), all_bare(values), wire.pack_u64(expiries), cursor)


def with_versions(page: Page, versions: Sequence[int]) -> Page:
    """Add versions to the page of their keys."""
    return page._replace(versions=wire.pack_u64(versions))


def _part_bits(keys: int) -> int:
    """Return the shift that divides a shard with so many keys into parts that one step can sort."""
    return min(PART_BITS, WHOLE_BITS - (keys // PART_KEYS).bit_length()) if keys > SORTED_AT_ONCE else WHOLE_BITS


def _skip_ties(rows: list[Ranked], end: int) -> int:
    """Return the first index from `end` on at which the hash changes. A cursor cannot separate equal hashes."""
    while end < len(rows) and rows[end][0] == rows[end - 1][0]:
        end += 1
    return min(end, len(rows))


class Scans:
    """The open scans of one node."""

    def __init__(self, state: NodeState, protected: ProtectedKeys) -> None:
        """`protected` has the ephemeral keys, which a frozen scan of `EPHEMERAL_LIST` reads."""
        self.state = state
        self._protected = protected
        self.dumps = DumpBarrier(state)
        self._scans: dict[tuple[int, int, int], ShardScan] = {}
        """(client, scan id, shard) -> scan, least recently used first."""
        self._step_ms = float("-inf")
        self._unsorted_scans = 0
        self.examined = 0
        """The `cost_of` the keys that this step has examined."""

    def remaining_keys(self) -> int:
        """Return how many more keys this step may examine."""
        if self.state.now_ms != self._step_ms:
            self._step_ms = self.state.now_ms
            self.examined = 0
            self.drop_idle()
        return self.state.client_load.slice_of(SORTED_AT_ONCE) - self.examined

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

        The lowest `wire.SCAN_MODE_BITS` bits of `scan_id` hold the mode. An empty page with the same cursor tells the
        client to repeat the request.
        """
        state = self.state
        left = self.remaining_keys()
        retry_page = Page([], next=cursor)
        name = (client, scan_id, shard)
        is_dump = scan_id & wire.FOR_DUMP
        scan = self._take(name, prefix, cursor)
        if budget.bytes <= 0 or left <= 0:
            if scan is None:
                return 0, retry_page
            scan.used_ms = state.now_ms
            self._scans[name] = scan
            return scan.position, retry_page
        if scan is None:
            if cursor and scan_id & wire.ANY_ORDER:
                return 0, Page([], next=0)  # the cursor may be an index into a copy that is gone
            scan = self._start(client, shard, prefix, cursor, scan_id, user)
            if scan is None:
                return 0, retry_page
            scan.user = user
        table = state.storage.store.view(shard)
        cluster_ms = state.cluster_ms
        scan.used_ms = state.now_ms
        self.examined += scan.sort(table, cluster_ms, left)
        position = scan.position if scan.mode == wire.SCAN_FROZEN else state.storage.store.positions[shard]
        if not scan.is_sorted:
            self._scans[name] = scan
            return position, retry_page
        if scan.mode == wire.SCAN_COUNT:
            return position, scan.count
        max_keys = left if isinstance(scan, UnsortedScan) else state.client_load.slice_of(SORTED_AT_ONCE)
        keys, entries, after, examined = scan.page(table, cursor, cluster_ms, min(PAGE_BYTES, budget.bytes), max_keys)
        self.examined += examined
        scan.last_cursors = cursor, after
        values: Sequence[StoredEntry] | None = None
        if scan.mode != wire.SCAN_KEYS:
            entries = state.storage.overflow.relocated(shard, keys, entries)
            if state.storage.overflow.is_gone(entries):  # compaction outran a frozen scan; the client restarts it
                self.dumps.drop_copy(client, shard)
                return 0, retry_page
            values = state.storage.overflow.load_values(entries)
            if values is None:
                self._scans[name] = scan
                return position, retry_page
        if scan.lists_members and not is_dump and count_inline_members(entries):
            self.dumps.unsafe_clients.append(client)
            return 0, retry_page
        result = self._with_collections(scan, shard, page_of(keys, values, after), entries)
        if is_dump:
            result = result._replace(count=scan.mark)
        elif scan.mode == wire.SCAN_KEYS and scan_id & wire.WITH_VERSIONS:
            result = with_versions(result, self.state.storage.store.collections.listed_versions(shard, keys, entries))
        budget.bytes -= size_of_all(result.keys or ()) + size_of_all(result.values or ())
        if result.next is not None:
            self._scans[name] = scan
        return position, result

    def _take(self, name: tuple[int, int, int], prefix: Key, cursor: int) -> ShardScan | None:
        """Remove an open scan, and return it if it can serve a request."""
        scan = self._scans.pop(name, None)
        _, scan_id, shard = name
        if scan is None or scan.epoch != self.state.map.shards[shard].epoch:
            return None
        may_be_index = cursor and scan_id & wire.ANY_ORDER
        if type(scan) is ShardScan and may_be_index and cursor not in scan.last_cursors:
            return None  # the cursor may be an index from a node that has learned of the feature earlier
        return scan if scan.can_continue(prefix, cursor) else None

    def answer_from_counts(self, shard: int, prefix: Key, scan_id: int) -> Page | None:
        """Return the last page of a scan, if it needs no look at the keys. The shard must have no expired keys."""
        store = self.state.storage.store
        mode = scan_id & _MODE_MASK
        if mode == wire.SCAN_COUNT:
            return count_namespace(store, (shard,), prefix) if is_whole_namespace(prefix) else None
        if mode == wire.SCAN_FROZEN:
            is_empty = prefix == EPHEMERAL_LIST and not self._protected.ephemeral_keys(shard)
        else:
            is_empty = not shards_to_scan(store, (shard,), prefix)
        if not is_empty:
            return None
        return page_of([], None if mode == wire.SCAN_KEYS else [])

    def _with_collections(self, scan: ShardScan, shard: int, page: Page, entries: Sequence[StoredEntry]) -> Page:
        """Return the page of `entries` with its collections in the form that the scan's client needs."""
        if scan.lists_members and count_inline_members(entries):
            return with_inline_members(page, shard, entries)
        if page.values and scan.mode == wire.SCAN_ENTRIES:
            return page._replace(values=with_stand_ins(self.state.settings, scan.prefix, page.values))
        return page

    def _start(self, client: int, shard: int, prefix: Key, cursor: int, scan_id: int, user: int | None) -> ShardScan | None:
        """Return a new scan, or None if it must wait. Unless it is frozen, it needs a copy of only the keys."""
        if not self._make_room(user):
            return None
        mode = scan_id & _MODE_MASK
        is_dump = bool(scan_id & wire.FOR_DUMP)
        is_frozen = mode == wire.SCAN_FROZEN
        source = self._find_source(client, shard, prefix, is_frozen=is_frozen, is_dump=is_dump)
        if source is None:
            return None
        is_unsorted = scan_id & wire.ANY_ORDER and mode != wire.SCAN_COUNT and prefix != EPHEMERAL_LIST
        if is_unsorted and features.TABLE_ORDER in self.state.used_features:
            self._unsorted_scans += 1
            tag = scan_hash_of(f"{self.state.boot} {self._unsorted_scans}") >> INDEX_BITS
            return UnsortedScan(self.state, source, prefix, mode, tag, is_dump=is_dump)
        scan = ShardScan(self.state, source, prefix, mode, cursor, is_dump=is_dump)
        if prefix == EPHEMERAL_LIST and is_frozen:
            entry_of = partial(self._protected.ephemeral_entry, shard)
            scan.read_instead((key, entry_of(key)) for key in source.copy.take_keys())
        return scan

    def _find_source(self, client: int, shard: int, prefix: Key, *, is_frozen: bool, is_dump: bool) -> Snapshot | None:
        """Return the snapshot that a new scan reads, or None if too many copies of the shard are waiting."""
        if prefix == EPHEMERAL_LIST:
            copier = self.state.storage.store.copier
            return self.dumps.present(shard, copier.copy_of(self._protected.ephemeral_keys(shard)))
        if is_frozen and is_dump:
            pinned = self.dumps.snapshot(client, shard, prefix)
            if pinned:
                return pinned
        if is_frozen:
            copy = self._copy_entries(shard, prefix, is_dump)
        else:
            copy = self._copy_keys(shard, prefix)
        if not copy:
            return None
        return self.dumps.present(shard, copy)

    def _copy_keys(self, shard: int, prefix: Key) -> TableCopy | None:
        """Begin a copy that has at least the keys with a prefix. Return None if too many copies are waiting."""
        store = self.state.storage.store
        keys = Selection(store, namespace_of_scan(prefix)).list_in(shard)
        if keys is not None and not isinstance(keys, SplitDict) and len(keys) <= MAX_COPIED_KEYS:
            return store.copier.copy_of(keys)
        if store.copier.count_waiting(shard) >= MAX_WAITING_COPIES:
            return None
        return store.copier.copy_list(shard, keys) if isinstance(keys, SplitDict) else store.copier.copy_keys(shard)

    def _copy_entries(self, shard: int, prefix: Key, is_dump: bool) -> TableCopy | None:
        """Do what `_copy_keys` does for the entries that a frozen scan needs."""
        store = self.state.storage.store
        namespace = namespace_of_dump(prefix) if is_dump or not prefix else namespace_of_scan(prefix)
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
