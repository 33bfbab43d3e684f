"""Index the members of collections, and track the size of each generation and whether it is garbage (SAFETY 51).

Every replica derives this from its tables. The first member of each generation is its *anchor*, whose value is the key
of the collection. The anchors therefore tell which writes may replace a header, without a look at any value.

Invariant: each stored anchor is either in `_live`, because the header under its collection's key names its generation,
or in `garbage`. This does not depend on the order in which the entries arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zkv.core.keys import END, anchor_of, member_prefix, split_member
from zkv.core.node.storage.entries import StoredEntry, header_in, value_of
from zkv.core.node.storage.ordered_index import KEY_BYTES, OrderedIndex
from zkv.core.node.storage.sizes import add_to
from zkv.core.node.streams.schedule import TrimSchedule
from zkv.core.node.usage.large_keys import LargeKeys
from zkv.core.protocol.collections import QUEUE, STREAM

ANCHOR_BYTES: Final = 480
"""Memory with which one generation is tracked here."""

Key = str | bytes


class Registry:
    """The collections of one node. Only `Store` changes its contents. Shards without collections are not listed."""

    __slots__ = (
        "_entry_of",
        "_live",
        "_names",
        "_queue_order",
        "_queues",
        "_sizes",
        "anchors",
        "created",
        "garbage",
        "garbage_bytes",
        "large",
        "members",
        "queue_bytes",
        "spilled",
        "trims",
    )

    def __init__(self, entry_of: Callable[[int, Key], StoredEntry]) -> None:
        """`entry_of(shard, key)` returns the stored entry of a key."""
        self._entry_of = entry_of
        self.members = OrderedIndex()
        self.created = 0
        """The number of members by which writes have ever enlarged generations."""
        self.anchors: dict[int, dict[Key, int]] = {}
        """Shard -> key of a collection -> the number of its anchors."""
        self.garbage: dict[int, dict[bytes, None]] = {}
        """Shard -> the anchors of the generations that no header names."""
        self.garbage_bytes: dict[int, int] = {}
        """Shard -> the size of those generations."""
        self.queue_bytes = 0
        """The size of all work queues, which cannot be evicted."""
        self._queues: set[bytes] = set()
        """Their anchors."""
        self._queue_order = OrderedIndex()
        """The same anchors by shard, in order."""
        self._live: dict[tuple[int, Key], bytes] = {}
        """(shard, key of a collection) -> the anchor of the generation that its header names."""
        self._names: dict[bytes, Key] = {}
        """Anchor -> the key of its collection."""
        self._sizes: dict[int, dict[bytes, int]] = {}
        """Shard -> anchor -> the memory of the generation's members. During a backfill, the anchor may be missing."""
        self.spilled: dict[int, dict[bytes, int]] = {}
        """Shard -> anchor -> the length of the generation's values that are spilled to disk."""
        self.large = LargeKeys(self._whole_size)
        """The anchors of the largest generations."""
        self.trims = TrimSchedule()

    def live_anchor(self, shard: int, name: Key) -> bytes | None:
        """Return the anchor of the generation that the header under a key names, or None."""
        return self._live.get((shard, name))

    def anchors_of(self, shard: int, name: Key) -> list[bytes]:
        """Return the anchors of all generations of the collection under a key, including garbage."""
        live = [self._live[shard, name]] if (shard, name) in self._live else []
        if self.anchors.get(shard, {}).get(name, 0) == len(live):
            return live
        return live + [anchor for anchor in self.garbage[shard] if self._names[anchor] == name]

    def size_of(self, shard: int, name: Key) -> int:
        """Return the memory of the members of the collection under a key, or 0 if there is none."""
        anchor = self._live.get((shard, name))
        return 0 if anchor is None else self._sizes[shard][anchor]

    def spilled_size_of(self, shard: int, name: Key) -> int:
        """Return the length of the spilled values of the collection under a key."""
        return self.spilled[shard].get(self._live.get((shard, name), b""), 0) if shard in self.spilled else 0

    def _whole_size(self, shard: int, anchor: bytes) -> int:
        size = self._sizes[shard].get(anchor, 0) if shard in self._sizes else 0
        return size + self.spilled[shard].get(anchor, 0) if shard in self.spilled else size

    def largest(self) -> list[tuple[int, int, Key]]:
        """Return (size, shard, key) of the collections that `large` remembers, largest first."""
        named = ((size, shard, anchor, self._names.get(anchor, "")) for size, shard, anchor in self.large.ranked())
        return [(size, shard, name) for size, shard, anchor, name in named if self._live.get((shard, name)) == anchor]

    def record_spill(self, shard: int, member: bytes, spilled_bytes: int) -> None:
        """Record that a member has `spilled_bytes` more on disk."""
        add_to(self.spilled.setdefault(shard, {}), anchor_of(member), spilled_bytes)
        if not self.spilled[shard]:
            del self.spilled[shard]

    def has_queues(self, shard: int) -> bool:
        """Return whether a shard has a work queue."""
        return shard in self._queue_order

    def next_queue(self, shard: int, generation: int) -> tuple[int, Key] | None:
        """Return the generation and the key of a shard's first work queue from `generation` on, or None."""
        anchors = self._queue_order.select(shard, member_prefix(shard, generation), END, 1)
        return (split_member(anchors[0])[0], self._names[anchors[0]]) if anchors else None

    def update_members(self, shard: int, anchor: bytes, grown_bytes: int, changes: Sequence[tuple[bytes, bool]]) -> int:
        """Record new entries of one generation, which are `grown_bytes` larger. Return the growth of this registry.

        `changes` has (key, whether it exists now) for each member that was created or deleted.
        """
        added = self.members.apply(shard, changes) if changes else 0
        if added > 0:
            self.created += added
        anchors = changes.count((anchor, True)) - changes.count((anchor, False))
        overhead = KEY_BYTES * added + ANCHOR_BYTES * anchors
        self.resize(shard, anchor, grown_bytes + overhead)
        if anchors:
            (self._add_anchor if anchors > 0 else self._remove_anchor)(shard, anchor)
        return overhead

    def resize(self, shard: int, anchor: bytes, grown_bytes: int) -> None:
        """Record that the members of a generation use `grown_bytes` more."""
        if not grown_bytes:
            return
        sizes = self._sizes.setdefault(shard, {})
        add_to(sizes, anchor, grown_bytes)
        if not sizes:
            del self._sizes[shard]
        elif grown_bytes > 0:
            size = self._whole_size(shard, anchor) if self.spilled else sizes.get(anchor, 0)
            if size > self.large.floor:
                self.large.add(shard, anchor)
        if anchor in self.garbage.get(shard, ()):
            add_to(self.garbage_bytes, shard, grown_bytes)
        elif anchor in self._queues:
            self.queue_bytes += grown_bytes

    def record_writes(self, shards: Sequence[int], keys: Sequence[Key]) -> None:
        """Record that these keys were written, which may have replaced or deleted headers."""
        anchors = self.anchors
        for shard, key in zip(shards, keys, strict=True):
            if shard in anchors and key in anchors[shard]:
                self._follow_header(shard, key)

    def _follow_header(self, shard: int, name: Key) -> None:
        """Make the generation that the header under `name` names the live one, and any other garbage."""
        header = header_in(self._entry_of(shard, name))
        named = None if header is None else member_prefix(shard, header.generation)
        former = self._live.get((shard, name))
        if named == former:
            if named is not None and header is not None and header.kind == STREAM:
                self.trims.set(shard, named, header.cursor)
            return
        if former is not None:
            self._end_life(shard, name)
            self._list_as_garbage(shard, former)
        if named is not None and self._names.get(named) == name:
            self._live[shard, name] = named
            self._unlist_as_garbage(shard, named)
            if header is not None and header.kind == STREAM:
                self.trims.set(shard, named, header.cursor)
            if header is not None and header.kind == QUEUE:
                self._queues.add(named)
                self._queue_order.update(shard, named, exists=True)
                self.queue_bytes += self._sizes[shard][named]

    def _end_life(self, shard: int, name: Key) -> bytes:
        """Remove the live generation of a collection from `_live`, and return its anchor."""
        anchor = self._live.pop((shard, name))
        self.trims.set(shard, anchor, 0)
        if anchor in self._queues:
            self._queues.remove(anchor)
            self._queue_order.update(shard, anchor, exists=False)
            self.queue_bytes -= self._sizes.get(shard, {}).get(anchor, 0)
        return anchor

    def _add_anchor(self, shard: int, anchor: bytes) -> None:
        name = self._names[anchor] = value_of(self._entry_of(shard, anchor))
        add_to(self.anchors.setdefault(shard, {}), name, 1)
        self._list_as_garbage(shard, anchor)
        self._follow_header(shard, name)

    def _remove_anchor(self, shard: int, anchor: bytes) -> None:
        name = self._names.pop(anchor)
        if self._live.get((shard, name)) == anchor:
            self._end_life(shard, name)
        else:
            self._unlist_as_garbage(shard, anchor)
        add_to(self.anchors[shard], name, -1)
        if not self.anchors[shard]:
            del self.anchors[shard]

    def _list_as_garbage(self, shard: int, anchor: bytes) -> None:
        self.garbage.setdefault(shard, {})[anchor] = None
        add_to(self.garbage_bytes, shard, self._sizes.get(shard, {}).get(anchor, 0))

    def _unlist_as_garbage(self, shard: int, anchor: bytes) -> None:
        del self.garbage[shard][anchor]
        if not self.garbage[shard]:
            del self.garbage[shard]
        add_to(self.garbage_bytes, shard, -self._sizes.get(shard, {}).get(anchor, 0))

    def clear(self, shard: int) -> int:
        """Forget a shard whose copy is cleared, and return the memory that was used for it."""
        names = self.anchors.pop(shard, {})
        anchors = [self._end_life(shard, name) for name in names if (shard, name) in self._live]
        anchors += self.garbage.pop(shard, ())
        for anchor in anchors:
            del self._names[anchor]
        self._sizes.pop(shard, None)
        self.spilled.pop(shard, None)
        self._queue_order.clear(shard)
        self.garbage_bytes.pop(shard, None)
        return KEY_BYTES * self.members.clear(shard) + ANCHOR_BYTES * len(anchors)
