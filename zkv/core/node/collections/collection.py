"""Evaluate calls on one collection without changing the store (SAFETY 50).

Members are named here by their *suffix*: their key without the prefix that the whole generation shares.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from zkv.core.key_rules import ENVELOPE_BYTES
from zkv.core.keys import END, member_prefix
from zkv.core.limits import MIB
from zkv.core.node.collections.member_order import MemberOrder
from zkv.core.node.collections.short_lived import least_limit_bytes
from zkv.core.node.entries.stored import (
    SPILLED,
    StoredEntry,
    is_tombstone,
    size_of_stored,
    spilled_length,
    value_of,
    values_of,
)
from zkv.core.node.state import NodeState
from zkv.core.node.storage.recent_pops import Place
from zkv.core.operations import exceeds
from zkv.core.protocol import inline, wire
from zkv.core.protocol.collections import CAUSE_BYTES, MAX_ITEMS, NAME_BYTES, PAGE_BYTES, STREAM, Header
from zkv.core.protocol.streams import STATE

ITEM_WORK_BYTES: Final = 64
"""Handling one item counts as copying this many bytes."""
MEMBER_OVERHEAD_BYTES: Final = 400
"""An upper estimate of the memory of a member with a short suffix, besides its value."""
CAUSES_BYTES: Final = 64 * MIB
CAUSES_SHARE: Final = 0.1
"""The causes of one queue or group take at most so many bytes, and this fraction of the quota or the memory limit."""
SHORT_CAUSE_BYTES: Final = 256
"""The beginning of a cause, which has the type and the message of the exception."""
FIRST: Final = b"\0"
"""The lowest suffix after that of the anchor. Appended to a suffix, it gives the lowest one after that."""
_RUN_ITEMS: Final = 128
"""A page is selected in runs of this many suffixes, because a single suffix can be long."""
FEW_UNORDERED: Final = 1024
"""Up to this many changed suffixes are inserted into the order one by one."""
MAX_UNORDERED: Final = 48 * 1024
"""Beyond this many changed suffixes, a call orders them even without a search, so that no search must order more."""
_UNSTAGED: Final = object()


class CallFailed(Exception):
    """A call has the given status, and changes nothing."""

    def __init__(self, status: int) -> None:
        self.status = status


def leading_page(suffixes: Iterable[bytes]) -> list[bytes]:
    """Return the first suffixes that fit into a page, and at least one."""
    found = []
    size = 0
    for suffix in suffixes:
        found.append(suffix)
        size += len(suffix)
        if size >= PAGE_BYTES:
            break
    return found


def _leading_entries(entries: list[StoredEntry]) -> list[StoredEntry]:
    """Return the first entries whose values fit into a page, and at least one."""
    size = 0
    for count, entry in enumerate(entries, 1):
        size += size_of_stored(entry) + spilled_length(entry)
        if size >= PAGE_BYTES:
            return entries[:count]
    return entries


class Collection:
    """The stored members of one generation, overlaid with the changes that calls have staged."""

    # Most calls leave these as they are, so an instance starts without them.
    last_version = 0
    """The last version that the primary had allocated when the current call began, in the shard's epoch."""
    copied_bytes = 0
    """The size of the values that the current call has read."""
    added_bytes = 0
    """The size of the entries that calls have added, if this is a stream that is trimmed by size."""
    is_new = False
    """Whether the generation is not stored yet. Its number then differs between an evaluation and the commit."""
    is_inline = False
    """Whether the header holds the members. They are then all staged, and the store has none of them."""
    was_inline = False
    """Whether the stored header holds them."""
    is_cleared = False
    """Whether a call has discarded the whole generation."""
    is_unmet = False
    """Whether the current call lacks the item that it needs, or its condition does not hold (`REQUIRED`)."""
    is_partial = False
    """Whether the current call has left a part of its items to further calls (`ALONE`)."""
    popped: Sequence[Place] = ()
    """Of a deque, the places of the items that the last pop has removed."""
    earlier: Collection | None = None
    """Of a new stream, the one under the same key that earlier calls of the same step have written and deleted."""
    fixed_ms = 0
    """The time of all calls of a step that is evaluated in parts, or 0."""
    take_spare_room: Callable[[int, str | bytes, int, int], bool] | None = None
    """`Budgets.take_spare_room`, or None for no limit."""
    has_room_for_workers: Callable[[str | bytes], bool] | None = None
    """The same for `Budgets.has_room_for_workers`."""
    _optional_bytes = 0
    _work_bytes = 0
    _order: MemberOrder | None = None
    """Created by the first search that needs it."""

    def __init__(self, state: NodeState, shard: int, header: Header, name: str | bytes = "") -> None:
        """`name` is the key of the collection, which only `fitting_cause` and the verbs of a stream need."""
        self.kind, self.generation, self.length, self.cursor = header
        self.state = state
        self._store = state.storage.store
        self.shard = shard
        self.name = name
        self.prefix = member_prefix(shard, self.generation)
        self._unordered: list[bytes] = []
        """The suffixes that have changed since the last search. Most calls never search, so `_order` lags behind."""
        self._staged: dict[bytes, Any] = {}
        """Suffix -> its new value, or None if it is deleted."""
        self._replaced: dict[bytes, Any] = {}
        """Each suffix that the current call has written -> what `_staged` had before."""
        self._before = self.length, self.cursor, False

    def read_inline(self, header: Any) -> None:
        """Take the members from the stored value of the header, whose cursor is `INLINE`."""
        self.is_inline = self.was_inline = True
        self._staged = inline.members_of(header)
        self.cursor = 0
        self._unordered = [*self._staged]

    def inline_members(self) -> dict[bytes, Any]:
        """Return suffix -> value of all members of an inline collection."""
        if None not in self._staged.values():
            return self._staged
        return {suffix: value for suffix, value in self._staged.items() if value is not None}

    @property
    def header(self) -> Header:
        """The header as the calls have left it."""
        return wire.new_tuple(Header, (self.kind, self.generation, self.length, self.cursor))

    @property
    def exists(self) -> bool:
        """Whether the calls have left a collection. Only a stream can be empty."""
        return self.length > 0 or (self.kind == STREAM and STATE in self)

    @property
    def now_ms(self) -> int:
        """The cluster time. Raises `CallFailed` if this node has only just started and does not know it yet."""
        cluster_ms = self.fixed_ms or self.state.cluster_ms
        if not cluster_ms:
            raise CallFailed(wire.NOT_READY)
        return cluster_ms

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin_call(self, arguments: Sequence[Any]) -> None:
        """Start a call. The items in its arguments count as work."""
        self._replaced = {}
        self._before = self.length, self.cursor, self.is_inline
        if self.is_inline:
            self._staged = self.inline_members()  # deleted members must not accumulate in a long transaction
        self.copied_bytes = self._work_bytes = 0
        self.is_unmet = self.is_partial = False
        for argument in arguments:
            if type(argument) is list:
                self._work_bytes += ITEM_WORK_BYTES * len(argument)
        if len(self._unordered) > MAX_UNORDERED:
            self._ordered()
        if self._order is not None:
            self._order.visited = 0

    def changed_rows(self) -> list[tuple[bytes, Any, int]]:
        """Return (key, value, expiry) of the members that the current call has written. A delete has the value None."""
        prefix = self.prefix
        staged = self._staged
        return [(prefix + suffix, staged[suffix], 0) for suffix in self._replaced]

    def all_rows(self) -> list[tuple[bytes, Any, int]]:
        """Return the rows that store the members of an inline collection as entries, with their anchor."""
        rows = [(self.prefix + suffix, value, 0) for suffix, value in self.inline_members().items()]
        return [*rows, (self.prefix, self.name, 0)]

    @property
    def has_written(self) -> bool:
        """Whether the current call has staged a change."""
        return bool(self._replaced)

    @property
    def work_bytes(self) -> int:
        """An estimate of the current call's work besides `copied_bytes`, as the bytes that could be copied instead."""
        if self._order is None:
            return self._work_bytes
        return self._work_bytes + ITEM_WORK_BYTES * self._order.visited

    def undo_call(self) -> None:
        """Take back what the current call has staged."""
        for suffix, value in self._replaced.items():
            if value is _UNSTAGED:
                del self._staged[suffix]
            else:
                self._staged[suffix] = value
        self._unordered += self._replaced
        self._replaced = {}
        self.length, self.cursor, self.is_inline = self._before
        self.is_cleared = False

    def forget_stored(self) -> None:
        """Stop overlaying the staged members, because the store is getting them all, except for a stream's state."""
        self._staged = {STATE: self._staged[STATE]} if STATE in self._staged else {}
        self._unordered = [*self._staged]
        self._replaced = {}
        self._order = None

    def clear(self) -> int:
        """Discard the whole generation, and return its number of items."""
        self.is_cleared = self.exists
        return self.length

    # --- single members -----------------------------------------------------------------------------------------------

    def __contains__(self, suffix: bytes) -> bool:
        if suffix in self._staged:
            return self._staged[suffix] is not None
        return not self.is_inline and self._is_stored(suffix)

    def _is_stored(self, suffix: bytes) -> bool:
        return not is_tombstone(self._store.entry(self.shard, self.prefix + suffix))

    def get(self, suffix: bytes) -> Any:
        """Return the value of a member, or None. Raises `CallFailed` while the value is being read from disk."""
        entry = self._entry(suffix)
        value = value_of(entry)
        if value is SPILLED:
            return self.values([suffix])[0]
        self.copied_bytes += size_of_stored(entry)
        self._work_bytes += ITEM_WORK_BYTES
        return value

    def values(self, suffixes: Sequence[bytes]) -> list[Any]:
        """Return the values of the first members that fit into a page, and at least one. Raises like `get`."""
        overflow = self.state.storage.overflow
        if self._staged:
            entries = list(map(self._entry, suffixes))
        else:
            entries = self._store.entries_in(self.shard, map(self.prefix.__add__, suffixes))
        size = overflow.size_of_all(entries)
        if size >= PAGE_BYTES:
            entries = _leading_entries(entries)
            size = overflow.size_of_all(entries)
        self.copied_bytes += size
        self._work_bytes += ITEM_WORK_BYTES * len(suffixes)
        loaded = overflow.load_values(entries, keep=True)
        if loaded is None:
            raise CallFailed(wire.BUSY)
        return values_of(loaded)

    def _entry(self, suffix: bytes) -> StoredEntry:
        """Return the entry of a member. A staged one has no version."""
        if suffix in self._staged:
            return 0, self._staged[suffix], 0
        return self._store.entry(self.shard, self.prefix + suffix)

    def put(self, suffix: bytes, value: Any) -> None:
        """Stage a value that the node has computed."""
        self._replaced.setdefault(suffix, self._staged.get(suffix, _UNSTAGED))
        self._staged[suffix] = value
        self._unordered.append(suffix)
        self._work_bytes += ITEM_WORK_BYTES + len(suffix)

    def delete(self, suffix: bytes) -> None:
        """Stage the deletion of a member that exists."""
        self.put(suffix, None)

    def delete_items(self, suffixes: Sequence[bytes]) -> None:
        """Stage the deletion of distinct members that exist, each of which is a whole item."""
        for suffix in suffixes:
            self.put(suffix, None)
        self.length -= len(suffixes)

    def check_size(self, name: bytes, value: Any) -> None:
        """Raise `CallFailed` if a client's field or member is too long, or its value exceeds the cluster's limit."""
        limit_bytes = self.state.settings.value_limit_bytes
        if len(name) > NAME_BYTES:
            raise CallFailed(wire.TOO_LARGE)
        if not exceeds(value, limit_bytes):
            return
        if not self.state.key_rules.is_trimmed_by_size(self.name) or exceeds(value, limit_bytes + ENVELOPE_BYTES):
            raise CallFailed(wire.TOO_LARGE)

    def fitting_cause(self, cause: bytes, start: bytes, copies: int = 1) -> bytes:
        """Return as much of a cause as may be stored in `copies` further members whose suffixes begin with `start`.

        Whole causes may use half of the budget of a queue or group, and their beginnings the other half.
        """
        budget = min(CAUSES_BYTES, CAUSES_SHARE * least_limit_bytes(self.state, self.name))
        count = self.count(start, start + END) + copies
        take = self.take_spare_room
        for length in (CAUSE_BYTES, SHORT_CAUSE_BYTES):
            growth = copies * (MEMBER_OVERHEAD_BYTES + min(len(cause), length))
            is_within_budget = count == 1 or count * (MEMBER_OVERHEAD_BYTES + length) <= budget / 2
            if not is_within_budget:
                continue
            if take is None or take(self.shard, self.name, growth, self._optional_bytes):
                self._optional_bytes += growth
                return cause[:length]
        return b""

    def stored_bytes(self, suffix: bytes) -> int:
        """Return the size of a stored member's value, in memory or on disk."""
        entry = self._store.entry(self.shard, self.prefix + suffix)
        return size_of_stored(entry) + spilled_length(entry)

    # --- members in order ---------------------------------------------------------------------------------------------

    def _ordered(self) -> MemberOrder:
        if self._order is None:
            self._order = MemberOrder(self._store.collections.members, self.shard, self.prefix)
        if len(self._unordered) > FEW_UNORDERED:
            self._order.update_many({suffix: (self._is_stored(suffix), suffix in self) for suffix in self._unordered})
        else:
            for suffix in self._unordered:
                self._order.update(suffix, is_stored=self._is_stored(suffix), exists=suffix in self)
        self._unordered = []
        return self._order

    def select(self, low: bytes, high: bytes, limit: int = MAX_ITEMS, *, reverse: bool = False) -> list[bytes]:
        """Return the first `limit` suffixes from `low` up to but excluding `high`, or with `reverse` the last ones."""
        if self.is_inline:
            found = sorted([each for each in self.inline_members() if low <= each < high], reverse=reverse)[:limit]
        elif self._staged:
            return self._ordered().select(low, high, limit, reverse=reverse)
        else:
            found = self._store.collections.members.suffixes(self.shard, self.prefix, low, high, limit, reverse)
        self._work_bytes += ITEM_WORK_BYTES * len(found)
        return found

    def page(self, low: bytes, high: bytes, limit: int = MAX_ITEMS, *, reverse: bool = False) -> list[bytes]:
        """Do what `select` does, but return only the suffixes that fit into a page."""
        found: list[bytes] = []
        size = 0
        limit = min(limit, MAX_ITEMS)
        while size < PAGE_BYTES:
            wanted = min(_RUN_ITEMS, limit - len(found))
            if not wanted:
                break
            run = self.select(low, high, wanted, reverse=reverse)
            found += run
            size += sum(map(len, run))
            if len(run) < wanted:
                break
            if reverse:
                high = run[-1]
            else:
                low = run[-1] + FIRST
        self._work_bytes += size
        return found if size < PAGE_BYTES else leading_page(found)

    def continues_after(self, page: Sequence[bytes]) -> bool:
        """Return whether a member follows a page in ascending order, and record that in `is_partial`."""
        self.is_partial = bool(page and self.select(page[-1] + FIRST, END, 1))
        return self.is_partial

    def count(self, low: bytes, high: bytes) -> int:
        """Return the number of members from `low` up to but excluding `high`."""
        return self._ordered().count(low, high)

    def nth(self, low: bytes, rank: int) -> bytes:
        """Return the suffix that has `rank` members before it from `low` on. It must exist."""
        return self._ordered().nth(low, rank)

    def each_nth(self, low: bytes, ranks: Iterable[int]) -> Iterator[bytes]:
        """Return `nth` for each of `ranks`."""
        return self._ordered().each_nth(low, ranks)
