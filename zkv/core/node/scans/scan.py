"""Scan a shard page by page, in the order of the keys' hashes, with bounded work in each step.

A cursor is a hash rather than a table position. It means the same on every replica, regardless of later writes, moves
and backfills, so every key that exists for the whole scan is seen exactly once.

Tables are not ordered by hash. A scan therefore first takes the keys of its namespace (`storage.selections`), or has
those of the whole shard copied (`storage.copies`). It distributes them into at least 256 parts by their highest bits, a
limited number per request, and sorts each part when a page needs it. A request that exhausts its budget before then
gets no keys and the same cursor, and the client repeats it. This keeps a large shard from blocking other requests.

A *frozen* scan reads a snapshot of the shard and reports the snapshot's position. A client that sees the position
change restarts the shard. The snapshot of a dump may be an earlier copy of the shard
(`zkv.core.node.dumps.dump_barrier`). Only a frozen scan of all keys, or a dump's scan of a namespace, includes the
members of collections.

Dumps and flushes can begin a shard again, and so need no cursor that outlives its scan. An `UnsortedScan` serves them.
An incremental backup gets a `ChangesScan`, which sends only the versions of the entries that have not changed.

`open_scans` starts the scans of a node, and keeps them between requests.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, islice, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from zkv.core.columns import types_in
from zkv.core.keys import EPHEMERAL_LIST, any_special, is_internal
from zkv.core.namespaces import ConfinedPrefix, hidden_from, is_same_prefix, is_shown, split
from zkv.core.node.collections.dumped_members import DumpedMembers
from zkv.core.node.dumps.dump_barrier import Snapshot
from zkv.core.node.entries.sizes import size_of_all
from zkv.core.node.entries.stored import StoredEntry, are_live, columns_of, count_inline_members, live_versions_of
from zkv.core.node.state import NodeState
from zkv.core.node.storage.contents import TableView
from zkv.core.node.storage.selections import matching
from zkv.core.protocol import wire
from zkv.core.protocol.inline import all_bare
from zkv.core.protocol.messages import Page
from zkv.core.shardmap import scan_hash_of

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
LISTED_PER_SORTED: Final = 8
"""Listing the versions of this many unchanged entries counts as much as sorting one key."""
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

Key = str | bytes
Ranked = tuple[int, Key, StoredEntry | None]
"""(hash, key, entry). The entry is None except in a frozen scan."""
_row_hash: Final = itemgetter(0)


class _Chunk(NamedTuple):
    """What an `UnsortedScan` has selected in a part of its copy."""

    keys: list[Key]
    entries: list[StoredEntry]
    cost: int
    end: int
    """The index at which the next part begins."""


class Budget:
    """The bytes that remain available in the reply to one request."""

    __slots__ = ("bytes",)

    def __init__(self) -> None:
        self.bytes = REPLY_BYTES

    @property
    def page_bytes(self) -> int:
        """The target size of the next page."""
        return min(PAGE_BYTES, self.bytes)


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
        "_rules",
        "_selects",
        "_unlearned",
        "_unsorted",
        "epoch",
        "lists_members",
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
        copy, self.epoch, self.position, has_members = source
        self._copy = copy
        self.mode = mode
        self.prefix = prefix
        self.used_ms = state.now_ms
        self.user: int | None = None
        self._cursor = cursor
        self._overflow = state.storage.overflow
        frozen = mode == wire.SCAN_FROZEN
        self._selects = _frozen_selection(prefix, is_dump=is_dump)
        self._rules = state.key_rules
        self._members = DumpedMembers(self._rules, self._selects)
        self.lists_members = frozen and is_dump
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
        """Leave the scan's lists to the store's chores, because freeing them at once could make a step too long."""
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
        if not self._copy.is_complete:  # a chore is still copying the keys
            return 0
        if self._unlearned is not None:  # first find the collections whose members the scan returns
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
            if len(chunk) < max_cost:  # that was the last chunk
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
            return key in self._members  # of the internal keys, only the members of selected collections
        if self._selects is not None and not self._selects(key):
            return False
        return type(key) is str or self._rules.is_dumped(key)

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
        """Return the page at `cursor` as (keys, entries, next cursor or None at the end, number of keys examined)."""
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
        if frozen[0] is not None:  # the rows of a frozen scan hold their entries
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
                chunk = self._select(table, first, count, cluster_ms)
                size = self._size_of(chunk.keys, chunk.entries)
                if count == 1 or (size <= max_bytes and chunk.cost <= max_keys):
                    break
                count //= 2  # the values are large, or hold many members
                is_full = True
            keys += chunk.keys
            entries += chunk.entries
            first = chunk.end
            cost += chunk.cost
            max_bytes -= size
            if not self._copy.columns(first, 1)[0]:  # the copy has no further key
                return keys, entries, None, cost
            if max_bytes <= 0 or 2 * len(keys) > min(PAGE_KEYS, max_keys):  # the next chunk would be small
                is_full = True
        return keys, entries, self._tag << INDEX_BITS | first, cost

    def _select(self, table: TableView, first: int, count: int, cluster_ms: int) -> _Chunk:
        """Select at most `count` keys from the index `first` on, at a cost of at most `count` and their members."""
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
        return _Chunk(keys, entries, cost, first + count)


class ChangesScan(UnsortedScan):
    """A dump's scan whose pages have only the entries that were written after the position `since` (SAFETY 49)."""

    __slots__ = ("_has_tested", "_since", "_unchanged")

    def __init__(self, state: NodeState, source: Snapshot, prefix: Key, tag: int, since: int) -> None:
        super().__init__(state, source, prefix, wire.SCAN_FROZEN, tag, is_dump=True)
        self._since = since
        self._has_tested = False
        """Whether the keys of the last chunk needed tests. Those of the next one then probably need them too."""
        self._unchanged: dict[int, bytes] = {}
        """The first index of each part of the last page -> the versions that it has left out."""

    @property
    def unchanged_versions(self) -> bytes:
        """The versions of the entries that the last page has left out, as a packed column."""
        return b"".join(self._unchanged.values())

    def page(
        self, table: TableView, cursor: int, cluster_ms: int, max_bytes: int, max_keys: int = SORTED_AT_ONCE
    ) -> tuple[list[Key], list[StoredEntry], int | None, int]:
        """Return the page that starts at `cursor` as (keys, entries, next cursor, cost)."""
        self._unchanged = {}
        return super().page(table, cursor, cluster_ms, max_bytes, max_keys)

    def _select(self, table: TableView, first: int, count: int, cluster_ms: int) -> _Chunk:
        keys, entries = self._copy.columns(first, count if self._has_tested else LISTED_PER_SORTED * count)
        # Only bytes can be special, and their types cause fewer cache misses than comparing the keys does.
        needs_tests = self._selects is not None or (types_in(keys) != {str} and any_special(keys))
        self._has_tested = needs_tests
        if needs_tests:  # testing a key costs as much as sorting it
            del keys[count:], entries[count:]
        versions = live_versions_of(entries, cluster_ms)
        if needs_tests:
            for at, key in enumerate(keys):
                if not self._is_selected(key):
                    versions[at] = 0
        since = self._since
        changed = [at for at, version in enumerate(versions) if version > since]
        if len(changed) > count:  # the chunk ends before the first change for which it has no room
            del versions[changed[count] :], changed[count:]
        examined = len(versions)
        cost = examined if needs_tests else max(-(-examined // LISTED_PER_SORTED), len(changed))
        for at in changed:
            versions[at] = 0
        self._unchanged[first] = wire.pack_u64(list(filter(None, versions)))  # a retry with fewer keys replaces this
        entries = [entries[at] for at in changed]
        return _Chunk([keys[at] for at in changed], entries, cost + count_inline_members(entries), first + examined)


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


def keys_per_slice(state: NodeState) -> int:
    """Return how many keys a slice may sort or return under the present load of the clients."""
    return state.client_load.slice_of(SORTED_AT_ONCE)


def cost_of(tested: int, handled: int) -> int:
    """Return the cost of comparing some keys with a prefix, and of looking up, sorting or returning some of these."""
    return max(handled, -(-tested // TESTED_PER_SORTED))


def page_of(keys: list[Key], entries: Sequence[StoredEntry] | None, cursor: int | None = None) -> Page:
    """Return a page with `keys`, and with their versions, values and expiries if `entries` is given."""
    if entries is None:
        return Page(keys, next=cursor)
    versions, values, expiries = columns_of(entries)
    return Page(keys, wire.pack_u64(versions), all_bare(values), wire.pack_u64(expiries), cursor)


def _part_bits(keys: int) -> int:
    """Return the shift that divides a shard with so many keys into parts that one step can sort."""
    return min(PART_BITS, WHOLE_BITS - (keys // PART_KEYS).bit_length()) if keys > SORTED_AT_ONCE else WHOLE_BITS


def _skip_ties(rows: list[Ranked], end: int) -> int:
    """Return the first index from `end` on at which the hash changes. A cursor cannot separate equal hashes."""
    while end < len(rows) and rows[end][0] == rows[end - 1][0]:
        end += 1
    return min(end, len(rows))
