"""Evaluate calls on one collection without changing the store (SAFETY 50).

Members are named here by their *suffix*: their key without the prefix that the whole generation shares.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from zkv.core.keys import member_prefix
from zkv.core.node.collections.member_order import MemberOrder
from zkv.core.node.serving.validation import is_too_large
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import is_tombstone, size_of_stored, spilled_length, unpack_entry
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_ITEMS, PAGE_BYTES, Header

ITEM_WORK_BYTES: Final = 64
"""Handling one item counts as copying this many bytes."""
_UNSTAGED: Final = object()


class CallFailed(Exception):
    """A call has the given status, and changes nothing."""

    def __init__(self, status: int) -> None:
        self.status = status


class Collection:
    """The stored members of one generation, overlaid with the changes that calls have staged."""

    def __init__(self, state: NodeState, shard: int, header: Header) -> None:
        self.kind, self.generation, self.length, self.cursor = header
        self.state = state
        self.last_version = 0
        """The last version that the primary had allocated when the current call began, in the shard's epoch."""
        self.prefix = member_prefix(shard, header.generation)
        self._stored = partial(state.storage.store.entry, shard)
        self._order = MemberOrder(state.storage.store.collections.members, shard, self.prefix)
        self._unordered: list[bytes] = []
        """The suffixes that have changed since the last search. Most calls never search, so `_order` lags behind."""
        self._staged: dict[bytes, Any] = {}
        """Suffix -> its new value, or None if it is deleted."""
        self._replaced: dict[bytes, Any] = {}
        """Each suffix that the current call has written -> what `_staged` had before."""
        self._before = self.length, self.cursor
        self.copied_bytes = 0
        """The size of the values that the current call has read."""
        self._work_bytes = 0
        self.is_cleared = False
        """Whether a call has discarded the whole generation."""

    @property
    def header(self) -> Header:
        """The header as the calls have left it."""
        return Header(self.kind, self.generation, self.length, self.cursor)

    @property
    def now_ms(self) -> int:
        """The cluster time. Raises `CallFailed` if this node has only just started and does not know it yet."""
        if not (cluster_ms := self.state.cluster_ms):
            raise CallFailed(wire.NOT_READY)
        return cluster_ms

    # --- calls --------------------------------------------------------------------------------------------------------

    def begin_call(self, items: int) -> None:
        """Start a call whose arguments have so many items."""
        self._replaced, self._before = {}, (self.length, self.cursor)
        self.copied_bytes, self._work_bytes, self._order.visited = 0, ITEM_WORK_BYTES * items, 0

    @property
    def changed(self) -> dict[bytes, Any]:
        """The members that the current call has written, with None for those that it has deleted."""
        return {suffix: self._staged[suffix] for suffix in self._replaced}

    @property
    def work_bytes(self) -> int:
        """An estimate of the current call's work besides `copied_bytes`, as the bytes that could be copied instead."""
        return self._work_bytes + ITEM_WORK_BYTES * self._order.visited

    def undo_call(self) -> None:
        """Take back what the current call has staged."""
        for suffix, value in self._replaced.items():
            if value is _UNSTAGED:
                del self._staged[suffix]
            else:
                self._staged[suffix] = value
        self._unordered += self._replaced
        self._replaced, (self.length, self.cursor), self.is_cleared = {}, self._before, False

    # --- single members -----------------------------------------------------------------------------------------------

    def __contains__(self, suffix: bytes) -> bool:
        return self._staged[suffix] is not None if suffix in self._staged else self._is_stored(suffix)

    def _is_stored(self, suffix: bytes) -> bool:
        return not is_tombstone(self._stored(self.prefix + suffix))

    def get(self, suffix: bytes) -> Any:
        """Return the value of a member, or None. Raises `CallFailed` while the value is being read from disk."""
        return self.values([suffix])[0]

    def values(self, suffixes: Sequence[bytes]) -> list[Any]:
        """Return the values of the first members that fit into a page, and at least one. Raises like `get`."""
        entries, size = [], 0
        for suffix in suffixes:
            staged = suffix in self._staged
            entry = (0, self._staged[suffix], 0) if staged else self._stored(self.prefix + suffix)
            entries.append(entry)
            if (size := size + size_of_stored(entry) + spilled_length(entry)) >= PAGE_BYTES:
                break
        self.copied_bytes += size
        self._work_bytes += ITEM_WORK_BYTES * len(suffixes)
        loaded = self.state.storage.overflow.load_values(entries, keep=True)
        if loaded is None:
            raise CallFailed(wire.BUSY)
        return [unpack_entry(entry)[1] for entry in loaded]

    def put(self, suffix: bytes, value: Any) -> None:
        """Stage a value that the node has computed."""
        self._replaced.setdefault(suffix, self._staged.get(suffix, _UNSTAGED))
        self._staged[suffix] = value
        self._unordered.append(suffix)
        self._work_bytes += ITEM_WORK_BYTES + len(suffix)

    def delete(self, suffix: bytes) -> None:
        """Stage the deletion of a member that exists."""
        self.put(suffix, None)

    def check_size(self, name: bytes, value: Any) -> None:
        """Raise `CallFailed` if a client's field, member or value exceeds the cluster's limits for keys and values."""
        if is_too_large(self.state.settings, name, value):
            raise CallFailed(wire.TOO_LARGE)

    # --- members in order ---------------------------------------------------------------------------------------------

    def _ordered(self) -> MemberOrder:
        for suffix in self._unordered:
            self._order.update(suffix, is_stored=self._is_stored(suffix), exists=suffix in self)
        self._unordered = []
        return self._order

    def select(self, low: bytes, high: bytes, limit: int = MAX_ITEMS, *, reverse: bool = False) -> list[bytes]:
        """Return the first `limit` suffixes from `low` up to but excluding `high`, or with `reverse` the last ones."""
        return self._ordered().select(low, high, limit, reverse=reverse)

    def count(self, low: bytes, high: bytes) -> int:
        """Return the number of members from `low` up to but excluding `high`."""
        return self._ordered().count(low, high)

    def nth(self, low: bytes, rank: int) -> bytes:
        """Return the suffix that has `rank` members before it from `low` on. It must exist."""
        return self._ordered().nth(low, rank)
