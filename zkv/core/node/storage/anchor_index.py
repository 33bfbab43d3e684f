"""An index of some of a node's collections, which lists them without a look at any other key."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from zkv.core.keys import END
from zkv.core.namespaces import owner_of
from zkv.core.node.storage.chores import Chores
from zkv.core.node.storage.ordered_index import OrderedIndex


def _with_owner(namespace: str, anchor: bytes = b"") -> bytes:
    """Return an anchor behind the name of a namespace. No name has a colon, so each namespace has its own range."""
    return namespace.encode() + b":" + anchor


class AnchorIndex:
    """A set of anchors for each shard, in order and by namespace."""

    __slots__ = ("_by_owner", "_order", "anchors")

    def __init__(self) -> None:
        self.anchors: defaultdict[int, set[bytes]] = defaultdict(set)
        """Shard -> its anchors."""
        self._order = OrderedIndex()
        """The same anchors in order."""
        self._by_owner = OrderedIndex()
        """The same anchors in order, each preceded by the namespace of its collection (see `_with_owner`)."""

    def update(self, shard: int, name: str | bytes, anchor: bytes, *, exists: bool) -> None:
        """Add or remove the anchor of the collection under the key `name`."""
        if exists:
            self.anchors[shard].add(anchor)
        else:
            self.anchors[shard].remove(anchor)
        self._order.update(shard, anchor, exists=exists)
        owner = owner_of(name)
        if owner is not None:
            self._by_owner.update(shard, _with_owner(owner, anchor), exists=exists)

    def first(self, shard: int, low: bytes, owners: Collection[str] | None) -> bytes | None:
        """Return a shard's first anchor from `low` on. If `owners` is given, skip other namespaces, at no cost."""
        if shard not in self._order:
            return None
        if owners is None:
            return min(self._order.select(shard, low, END, 1), default=None)
        firsts = (self._by_owner.suffixes(shard, _with_owner(name), low, END, 1, False) for name in owners)
        return min((first[0] for first in firsts if first), default=None)

    def clear(self, shard: int, chores: Chores) -> None:
        """Forget a shard. Chores free the memory."""
        anchors = self.anchors.pop(shard, None)
        if anchors:
            chores.free(anchors, anchors.pop)
        self._order.clear(shard, chores)
        self._by_owner.clear(shard, chores)
