"""Evaluate calls on one collection without changing the store (SAFETY 50).

Members are named here by their *suffix*: their key without the prefix that the whole generation shares.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final

from zkv.core.keys import member_prefix
from zkv.core.node.serving.validation import is_too_large
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import ABSENT, is_tombstone, size_of_stored, spilled_length, unpack_entry
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_ITEMS, PAGE_BYTES, Header

ITEM_WORK_BYTES: Final = 64
"""Handling one item counts as copying this many bytes."""
STAGED_WORK_BYTES: Final = 16
"""The same for passing over a staged member in a search."""


class CallFailed(Exception):
    """A call has the given status, and changes nothing."""

    def __init__(self, status: int) -> None:
        self.status = status


class Collection:
    """The stored members of one generation, overlaid with the changes that calls have staged."""

    def __init__(self, state: NodeState, shard: int, header: Header) -> None:
        self.kind, self.generation, self.length, self.cursor = header
        self.state = state
        self.prefix = member_prefix(shard, header.generation)
        self._shard = shard
        self._table = state.storage.store.tables[shard]
        self._index = state.storage.store.collections.members
        self._staged: dict[bytes, Any] = {}
        """Suffix -> its new value, or None if it is deleted."""
        self.changed: dict[bytes, Any] = {}
        """The part of `_staged` that the current call has written. The caller takes it away."""
        self.copied_bytes = 0
        """The size of the values that the current call has read."""
        self.work_bytes = 0
        """An estimate of its other work, as the number of bytes that could be copied in that time."""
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

    # --- single members -----------------------------------------------------------------------------------------------

    def __contains__(self, suffix: bytes) -> bool:
        return self._staged[suffix] is not None if suffix in self._staged else self._is_stored(suffix)

    def _is_stored(self, suffix: bytes) -> bool:
        return not is_tombstone(self._table.get(self.prefix + suffix, ABSENT))

    def get(self, suffix: bytes) -> Any:
        """Return the value of a member, or None. Raises `CallFailed` while the value is being read from disk."""
        return self.values([suffix])[0]

    def values(self, suffixes: Sequence[bytes]) -> list[Any]:
        """Return the values of the first members that fit into a page, and at least one. Raises like `get`."""
        entries, size = [], 0
        for suffix in suffixes:
            staged = suffix in self._staged
            entry = (0, self._staged[suffix], 0) if staged else self._table.get(self.prefix + suffix, ABSENT)
            entries.append(entry)
            if (size := size + size_of_stored(entry) + spilled_length(entry)) >= PAGE_BYTES:
                break
        self.copied_bytes += size
        self.work_bytes += ITEM_WORK_BYTES * len(suffixes)
        loaded = self.state.storage.overflow.load_values(entries, keep=True)
        if loaded is None:
            raise CallFailed(wire.BUSY)
        return [unpack_entry(entry)[1] for entry in loaded]

    def put(self, suffix: bytes, value: Any) -> None:
        """Stage a value that the node has computed."""
        self._staged[suffix] = self.changed[suffix] = value
        self.work_bytes += ITEM_WORK_BYTES + len(suffix)

    def delete(self, suffix: bytes) -> None:
        """Stage the deletion of a member that exists."""
        self.put(suffix, None)

    def check_size(self, name: bytes, value: Any) -> None:
        """Raise `CallFailed` if a client's field, member or value exceeds the cluster's limits for keys and values."""
        if is_too_large(self.state.settings, name, value):
            raise CallFailed(wire.TOO_LARGE)

    # --- members in order ---------------------------------------------------------------------------------------------

    def _differences(self, low: bytes, high: bytes) -> tuple[list[bytes], set[bytes]]:
        """Return the suffixes between two bounds that are staged as new, in order, and those staged as deleted."""
        added, deleted = [], set()
        self.work_bytes += STAGED_WORK_BYTES * len(self._staged)
        for suffix, value in self._staged.items():
            if low <= suffix < high and self._is_stored(suffix) == (value is None):
                deleted.add(suffix) if value is None else added.append(suffix)
        return sorted(added), deleted

    def select(self, low: bytes, high: bytes, limit: int = MAX_ITEMS, *, reverse: bool = False) -> list[bytes]:
        """Return the first `limit` suffixes from `low` up to but excluding `high`, or with `reverse` the last ones."""
        added, deleted = self._differences(low, high)
        prefix, start = self.prefix, len(self.prefix)
        keys = self._index.select(self._shard, prefix + low, prefix + high, limit + len(deleted), reverse=reverse)
        self.work_bytes += ITEM_WORK_BYTES * len(keys)
        stored = [suffix for key in keys if (suffix := key[start:]) not in deleted]
        if not added:
            return stored[:limit]
        return list(islice(merge(stored, reversed(added) if reverse else added, reverse=reverse), limit))

    def count(self, low: bytes, high: bytes) -> int:
        """Return the number of members from `low` up to but excluding `high`."""
        added, deleted = self._differences(low, high)
        first, end = (self._index.position(self._shard, self.prefix + bound) for bound in (low, high))
        return max(0, end - first) + len(added) - len(deleted)

    def nth(self, low: bytes, high: bytes, rank: int) -> bytes:
        """Return the suffix that has `rank` members before it from `low` on. There must be one below `high`."""
        added, _ = self._differences(low, high)
        skipped = rank - len(added)  # so many stored members certainly precede it, or are deleted
        start = low
        if skipped > 0:
            key = self._index.at(self._shard, self._index.position(self._shard, self.prefix + low) + skipped)
            start = key[len(self.prefix) :]
        return self.select(start, high, rank - self.count(low, start) + 1)[-1]
