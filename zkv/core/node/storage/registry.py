"""Index the members of collections, and track the size of each generation and whether it is garbage (SAFETY 51).

Every replica derives this from its tables. The first member of each generation is its *anchor*, whose value is the key
of the collection. The anchors therefore tell which writes may replace a header, without a look at any value.

Invariant: each stored anchor is either in `_live`, because the header under its collection's key names its generation,
or in `garbage`. This does not depend on the order in which the entries arrive.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from zkv.core.key_rules import KeyRules
from zkv.core.keys import anchor_of, member_prefix, split_member
from zkv.core.node.entries.sizes import add_to
from zkv.core.node.entries.stored import StoredEntry, header_in, value_of
from zkv.core.node.storage.anchor_index import AnchorIndex
from zkv.core.node.storage.chores import CHANGE_COST, Chore, Chores, pop_portion
from zkv.core.node.storage.large_keys import LargeKeys
from zkv.core.node.storage.ledger import REVIEW_KEYS, Ledger
from zkv.core.node.storage.ordered_index import KEY_BYTES, OrderedIndex
from zkv.core.node.storage.trim_schedule import TrimSchedule
from zkv.core.node.storage.unfinished import UnfinishedCollections
from zkv.core.protocol.collections import QUEUE, STREAM, Header
from zkv.core.protocol.groups import GROUP, SCOPE

ANCHOR_BYTES: Final = 480
"""Memory with which one generation is tracked here."""

Key = str | bytes


class Registry:
    """The collections of one node. Only `Store` changes its contents. Shards without collections are not listed.

    Everything but `trims` is kept by shard, so that clearing a shard need not visit its collections.
    """

    __slots__ = (
        "_entry_of",
        "_former",
        "_grouped",
        "_ledger",
        "_live",
        "_names",
        "_queue_bytes",
        "_queues",
        "_rules",
        "_short_lived",
        "_sizes",
        "_streams",
        "anchors",
        "created",
        "garbage",
        "garbage_bytes",
        "large",
        "members",
        "queue_bytes",
        "short_lived_bytes",
        "spilled",
        "surplus",
        "trims",
        "unfinished",
    )

    def __init__(self, entry_of: Callable[[int, Key], StoredEntry], ledger: Ledger, rules: KeyRules) -> None:
        """`entry_of(shard, key)` returns the stored entry of a key. `ledger` is told when members change."""
        self._ledger = ledger
        self._rules = rules
        self._entry_of = entry_of
        self.members = OrderedIndex()
        self.created = 0
        """The number of members by which writes have ever enlarged generations."""
        self.anchors: dict[int, dict[Key, int]] = {}
        """Shard -> key of a collection -> the number of its anchors."""
        self.garbage: dict[int, dict[bytes, None]] = {}
        """Shard -> the anchors of the generations that no header names, oldest first. Each is an OrderedDict, because
        a dict finds its first key by skipping all removed ones.
        """
        self._former: defaultdict[int, dict[Key, list[bytes]]] = defaultdict(dict)
        """The same anchors by shard and by the key of their collection."""
        self.garbage_bytes: dict[int, int] = {}
        """Shard -> the size of those generations."""
        self.queue_bytes = 0
        """The size of all work queues and streams with consumer groups, which cannot be evicted."""
        self._queue_bytes: defaultdict[int, int] = defaultdict(int)
        """Shard -> its part of that size."""
        self._queues = AnchorIndex()
        self._grouped = AnchorIndex()
        """The live streams that have consumer groups."""
        self._streams: defaultdict[int, set[bytes]] = defaultdict(set)
        """Shard -> the anchors of its live streams, except for the short-lived ones."""
        self.short_lived_bytes = 0
        """The size of the short-lived collections (`zkv.core.node.collections.short_lived`)."""
        self._short_lived: dict[int, set[bytes]] = {}
        """Shard -> the anchors of those that are live."""
        self._live: defaultdict[int, dict[Key, bytes]] = defaultdict(dict)
        """Shard -> key of a collection -> the anchor of the generation that its header names."""
        self._names: defaultdict[int, dict[bytes, Key]] = defaultdict(dict)
        """Shard -> anchor -> the key of its collection."""
        self._sizes: dict[int, dict[bytes, int]] = {}
        """Shard -> anchor -> the memory of the generation's members. During a backfill, the anchor may be missing."""
        self.spilled: dict[int, dict[bytes, int]] = {}
        """Shard -> anchor -> the length of the generation's values that are spilled to disk."""
        self.surplus: dict[int, dict[bytes, int]] = {}
        """Shard -> anchor -> the sum of `surplus_of` over the generation's members."""
        self.large = LargeKeys(self.whole_size)
        """The anchors of the largest generations."""
        self.trims = TrimSchedule()
        self.unfinished = UnfinishedCollections()

    def live_anchor(self, shard: int, name: Key) -> bytes | None:
        """Return the anchor of the generation that the header under a key names, or None."""
        return self._live[shard].get(name) if shard in self._live else None

    def is_live(self, shard: int, anchor: bytes) -> bool:
        """Return whether a header names the generation of this anchor."""
        return anchor in self._names.get(shard, ()) and anchor not in self.garbage.get(shard, ())

    def anchors_of(self, shard: int, name: Key) -> list[bytes]:
        """Return the anchors of all generations of the collection under a key, including garbage."""
        anchor = self.live_anchor(shard, name)
        live = [anchor] if anchor else []
        return live + self._former[shard].get(name, [])

    def size_of(self, shard: int, name: Key) -> int:
        """Return the memory of the members of the collection under a key, or 0 if there is none."""
        anchor = self._live[shard].get(name) if shard in self._live else None
        return 0 if anchor is None else self._sizes[shard][anchor]

    def garbage_size_of(self, shard: int, anchors: Iterable[bytes]) -> int:
        """Return the part of `garbage_bytes` that belongs to these generations."""
        return sum(self._sizes[shard][anchor] for anchor in anchors if anchor in self.garbage.get(shard, ()))

    def unfinished_bytes(self) -> int:
        """Return the part of `garbage_bytes` that belongs to the `unfinished` collections."""
        rows = self.unfinished.items()
        return sum(self.garbage_size_of(at, [member_prefix(at, each.header.generation)]) for (at, _), each in rows)

    def spilled_size_of(self, shard: int, name: Key) -> int:
        """Return the length of the spilled values of the collection under a key."""
        if shard not in self.spilled:
            return 0
        anchor = self.live_anchor(shard, name) or b""  # no generation has an empty anchor
        return self.spilled[shard].get(anchor, 0)

    def whole_size(self, shard: int, anchor: bytes) -> int:
        """Return the size of a generation, in memory and on disk."""
        size = 0
        if shard in self._sizes:
            size += self._sizes[shard].get(anchor, 0)
        if shard in self.spilled:
            size += self.spilled[shard].get(anchor, 0)
        return size

    def quota_size(self, shard: int, anchor: bytes | None) -> int:
        """Return the size with which a quota counts a generation, or 0 for None."""
        if anchor is None:
            return 0
        return self.whole_size(shard, anchor) - self.surplus.get(shard, {}).get(anchor, 0)

    def largest(self) -> list[tuple[int, int, Key]]:
        """Return (size, shard, key) of the collections that `large` remembers, largest first."""
        live = (row for row in self.large.ranked() if self.is_live(*row[1:]))
        return [(size, shard, self._names[shard][anchor]) for size, shard, anchor in live]

    def record_spill(self, shard: int, member: bytes, spilled_bytes: int) -> None:
        """Record that a member has `spilled_bytes` more on disk."""
        add_to(self.spilled.setdefault(shard, {}), anchor_of(member), spilled_bytes)
        if not self.spilled[shard]:
            del self.spilled[shard]

    def record_surplus(self, shard: int, anchor: bytes, grown_bytes: int) -> None:
        """Record a change of `surplus`. This must precede `update_members`."""
        add_to(self.surplus.setdefault(shard, {}), anchor, grown_bytes)
        if not self.surplus[shard]:
            del self.surplus[shard]

    def next_queue(self, shard: int, generation: int, owners: Collection[str] | None = None) -> tuple[int, Key] | None:
        """Return the generation and the key of a shard's first work queue from `generation` on, or None.

        If `owners` is given, the queues of other namespaces are skipped, at no cost.
        """
        return self._next_in(self._queues, shard, generation, owners)

    def next_stream_with_groups(
        self, shard: int, generation: int, owners: Collection[str] | None = None
    ) -> tuple[int, Key] | None:
        """Like `next_queue`, for the streams that have consumer groups."""
        return self._next_in(self._grouped, shard, generation, owners)

    def _next_in(
        self, index: AnchorIndex, shard: int, generation: int, owners: Collection[str] | None
    ) -> tuple[int, Key] | None:
        anchor = index.first(shard, member_prefix(shard, generation), owners)
        return None if anchor is None else (split_member(anchor)[0], self._names[shard][anchor])

    def has_groups(self, shard: int, name: Key) -> bool:
        """Return whether a key holds a stream that has consumer groups."""
        return self.live_anchor(shard, name) in self._grouped.anchors.get(shard, ())

    def _index(self, index: AnchorIndex, shard: int, name: Key, anchor: bytes, *, exists: bool) -> None:
        """Make sure that a generation is or is not in `_queues` or `_grouped`, whose members count as `queue_bytes`."""
        if exists != (anchor in index.anchors.get(shard, ())):
            index.update(shard, name, anchor, exists=exists)
            size = self._sizes.get(shard, {}).get(anchor, 0)
            self._resize_queues(shard, size if exists else -size)

    def _follow_groups(self, shard: int, anchor: bytes) -> None:
        """Index a live stream if it has the record of a group."""
        has_groups = bool(self.members.select(shard, anchor + GROUP, anchor + SCOPE, 1))
        self._index(self._grouped, shard, self._names[shard][anchor], anchor, exists=has_groups)

    def update_members(self, shard: int, anchor: bytes, grown_bytes: int, changes: Sequence[tuple[bytes, bool]]) -> int:
        """Record new entries of one generation, which are `grown_bytes` larger. Return the growth of this registry.

        `changes` has (key, whether it exists now) for each member that was created or deleted.
        """
        added = 0
        if changes:
            added = self.members.apply(shard, changes)
        if added > 0:
            self.created += added
            if self.created % REVIEW_KEYS < added:  # it has just passed a multiple of `REVIEW_KEYS`
                self._ledger.review()
        # This is 1 if the anchor was created, and -1 if it was deleted.
        anchors = changes.count((anchor, True)) - changes.count((anchor, False))
        overhead = KEY_BYTES * added + ANCHOR_BYTES * anchors
        self._resize(shard, anchor, grown_bytes + overhead)
        if anchors > 0:
            self._add_anchor(shard, anchor)
        elif anchors < 0:
            self._remove_anchor(shard, anchor)
        if changes and anchor in self._streams.get(shard, ()):
            lowest_key, _ = min(changes)
            if lowest_key < anchor + SCOPE:  # the record of a group may have been created or deleted
                self._follow_groups(shard, anchor)
        if self._ledger.accounts:
            name = self._names[shard].get(anchor)
            if name is not None:
                self._ledger.measure(shard, name)
        return overhead

    def remove_members(self, shard: int, keys: Sequence[bytes], freed_bytes: int) -> int:
        """Do what `update_members` does for removed members of one generation, which are in ascending order."""
        self.members.remove_all(shard, keys[1:])  # only the first can be the anchor
        index_bytes = KEY_BYTES * (len(keys) - 1)
        grown_bytes = self.update_members(shard, anchor_of(keys[0]), -freed_bytes - index_bytes, [(keys[0], False)])
        return grown_bytes - index_bytes

    def _resize(self, shard: int, anchor: bytes, grown_bytes: int) -> None:
        """Record that the members of a generation use `grown_bytes` more."""
        if not grown_bytes:
            return
        sizes = self._sizes.setdefault(shard, {})
        add_to(sizes, anchor, grown_bytes)
        if not sizes:
            del self._sizes[shard]
        elif grown_bytes > 0:
            size = self.whole_size(shard, anchor) if self.spilled else sizes.get(anchor, 0)
            if size > self.large.floor:
                self.large.add(shard, anchor)
        if anchor in self.garbage.get(shard, ()):
            add_to(self.garbage_bytes, shard, grown_bytes)
        elif anchor in self._queues.anchors.get(shard, ()) or anchor in self._grouped.anchors.get(shard, ()):
            self._resize_queues(shard, grown_bytes)
        elif anchor in self._short_lived.get(shard, ()):
            self.short_lived_bytes += grown_bytes

    def _resize_queues(self, shard: int, grown_bytes: int) -> None:
        self._queue_bytes[shard] += grown_bytes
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
        former = self._live[shard].get(name)
        if named == former:  # the same generation, but a stream may be due for trimming at another time
            if named is not None and header is not None and header.kind == STREAM:
                self.trims.set(shard, named, header.cursor)
            return
        if former is not None:
            self._end_life(shard, name)
            self._list_as_garbage(shard, former, name)
        # If the anchor has not arrived yet, as in a backfill, `_add_anchor` calls this again.
        if header is not None and named is not None and self._names[shard].get(named) == name:
            self._begin_life(shard, name, named, header)

    def _begin_life(self, shard: int, name: Key, anchor: bytes, header: Header) -> None:
        """Make the generation with `anchor` the live one of `name`, whose header names it."""
        self._live[shard][name] = anchor
        self._unlist_as_garbage(shard, anchor, name)
        if header.kind == STREAM:
            self.trims.set(shard, anchor, header.cursor)
        if header.kind == QUEUE:
            self._index(self._queues, shard, name, anchor, exists=True)
        elif self._rules.is_short_lived(name):
            self._short_lived.setdefault(shard, set()).add(anchor)
            self.short_lived_bytes += self._sizes[shard][anchor]
        elif header.kind == STREAM:
            self._streams[shard].add(anchor)
            self._follow_groups(shard, anchor)

    def _end_life(self, shard: int, name: Key) -> None:
        """Remove the live generation of a collection from `_live`."""
        anchor = self._live[shard].pop(name)
        self.trims.set(shard, anchor, 0)  # cancels its trimming
        self._streams[shard].discard(anchor)
        for index in (self._queues, self._grouped):
            self._index(index, shard, name, anchor, exists=False)
        if anchor in self._short_lived.get(shard, ()):
            self._short_lived[shard].remove(anchor)
            self.short_lived_bytes -= self._sizes.get(shard, {}).get(anchor, 0)

    def _add_anchor(self, shard: int, anchor: bytes) -> None:
        name = self._names[shard][anchor] = value_of(self._entry_of(shard, anchor))
        self.trims.set(shard, anchor, 0)  # it may still be scheduled from before its shard was cleared
        add_to(self.anchors.setdefault(shard, {}), name, 1)
        self._list_as_garbage(shard, anchor, name)  # until the next line finds a header that names it
        self._follow_header(shard, name)

    def _remove_anchor(self, shard: int, anchor: bytes) -> None:
        name = self._names[shard].pop(anchor)
        if self.live_anchor(shard, name) == anchor:
            self._end_life(shard, name)
            self._ledger.measure(shard, name)
        else:
            self._unlist_as_garbage(shard, anchor, name)
        add_to(self.anchors[shard], name, -1)
        if not self.anchors[shard]:
            del self.anchors[shard]

    def _list_as_garbage(self, shard: int, anchor: bytes, name: Key) -> None:
        self._former[shard].setdefault(name, []).append(anchor)
        self.garbage.setdefault(shard, OrderedDict())[anchor] = None
        add_to(self.garbage_bytes, shard, self._sizes.get(shard, {}).get(anchor, 0))

    def _unlist_as_garbage(self, shard: int, anchor: bytes, name: Key) -> None:
        self._former[shard][name].remove(anchor)
        if not self._former[shard][name]:
            del self._former[shard][name]
        del self.garbage[shard][anchor]
        if not self.garbage[shard]:
            del self.garbage[shard]
        add_to(self.garbage_bytes, shard, -self._sizes.get(shard, {}).get(anchor, 0))

    def clear(self, shard: int, chores: Chores) -> int:
        """Forget a shard whose copy is cleared, and return the memory that was used for it. Chores free that memory."""
        names = self._names.pop(shard, {})
        size = KEY_BYTES * self.members.clear(shard, chores) + ANCHOR_BYTES * len(names)
        if names:
            chores.add(self._unschedule(shard, names))
        self.short_lived_bytes -= sum(self._sizes[shard][anchor] for anchor in self._short_lived.pop(shard, ()))
        for by_shard in (self.anchors, self._live, self._former, self.garbage, self._sizes, self.spilled, self.surplus):
            table = by_shard.pop(shard, None)
            if table:
                chores.free(table, table.popitem)
        streams = self._streams.pop(shard, None)
        if streams:
            chores.free(streams, streams.pop)
        self.unfinished.drop_shard(shard)
        self._queues.clear(shard, chores)
        self._grouped.clear(shard, chores)
        self.queue_bytes -= self._queue_bytes.pop(shard, 0)
        self.garbage_bytes.pop(shard, None)
        return size

    def _unschedule(self, shard: int, names: dict[bytes, Key]) -> Chore:
        """Remove the streams of a cleared shard from `trims`, except for those that the shard has received again."""
        while rows := pop_portion(names, names.popitem):
            for anchor, _ in rows:
                if not self.is_live(shard, anchor):
                    self.trims.set(shard, anchor, 0)
            yield CHANGE_COST * len(rows)
