"""Read one namespace's part of a shard, so that its scans and dumps do not examine the keys of other namespaces.

The `ledger` has the keys of all namespaces but the largest. Whenever it cannot help, a selection has the whole table
instead. Callers must therefore still test each key, and get the same result either way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from zkv.core.keys import PARTITION_TYPES, member_prefix, split_member
from zkv.core.namespaces import owner_of, split
from zkv.core.node.entries import StoredEntry
from zkv.core.node.storage.copies import TableCopy
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.tables import Key


def namespace_of_scan(prefix: Key) -> str | None:
    """Return the namespace of all keys that a prefix selects, or None if they may have several."""
    return "" if prefix in PARTITION_TYPES else owner_of(prefix)


def namespace_of_dump(prefix: Key) -> str | None:
    """Return the namespace that the prefix of a dump names, or None if it is a dump of everything."""
    return (split(prefix)[0] or "") if prefix else None


class Selection:
    """The entries of a store that may belong to a namespace. It is valid only until the next write."""

    __slots__ = ("_listed", "_store")

    def __init__(self, store: Store, namespace: str | None) -> None:
        """A `namespace` of None selects all entries."""
        self._store = store
        self._listed = namespace if namespace is not None and store.ledger.is_listed(namespace) else None

    def list_in(self, shard: int) -> Collection[Key] | None:
        """Return the ledger's own list of the keys in a shard, or None if the whole table is selected."""
        return None if self._listed is None else self._store.ledger.keys_in(self._listed, shard)

    def counts_in(self, shards: Sequence[int]) -> Iterable[int]:
        """Return the number of `items_in` each of `shards`."""
        if self._listed is None:
            return self._store.counts_in(shards)
        return self._store.ledger.counts_in(self._listed, shards)

    def items_in(self, shard: int) -> Iterable[tuple[Key, StoredEntry]]:
        """Return the keys in a shard with their entries. They may lack the members of collections."""
        if (keys := self.list_in(shard)) is None:
            return self._store.view(shard).items()
        return zip(keys, self._store.entries_in(shard, keys), strict=True)

    def copy_entries(self, shard: int, limit: int, *, with_members: bool) -> TableCopy | None:
        """Return a complete copy of the entries in a shard, optionally with the members of their collections.

        Return None if the whole table must be copied instead, because there is no list or more than `limit` entries.
        """
        store, listed = self._store, self.list_in(shard)
        if listed is None or len(listed) > limit:
            return None
        keys, registry = list(listed), store.collections
        names = registry.anchors.get(shard, ()) if with_members else ()
        for name in filter(names.__contains__, listed):
            if anchor := registry.live_anchor(shard, name):
                end = member_prefix(shard, split_member(anchor)[0] + 1)
                keys += registry.members.select(shard, anchor, end, limit + 1 - len(keys))
                if len(keys) > limit:
                    return None
        return store.copier.copy_of(keys, store.entries_in(shard, keys))
