"""Index the members of collections, and track which collections may have left garbage (SAFETY 51).

Every replica derives this from its tables. The first member of each generation is its *anchor*, whose value is the key
of the collection. The anchors therefore tell which writes may replace a header, without a look at any value.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.core.keys import is_anchor
from zkv.core.node.storage.ordered_index import KEY_BYTES, OrderedIndex

ANCHOR_BYTES: Final = 320
"""Memory with which one generation is tracked here."""

Key = str | bytes


class Registry:
    """The collections of one node. Only `Store` changes it, except that the collector removes suspects."""

    __slots__ = ("_names", "anchors", "members", "suspects")

    def __init__(self) -> None:
        self.members = OrderedIndex()
        self.anchors: dict[int, dict[Key, list[bytes]]] = {}
        """Shard -> key of a collection -> the anchors of its generations. Shards without any are not listed."""
        self.suspects: dict[int, dict[Key, None]] = {}
        """Shard -> the keys in `anchors` that were written since the collector last found no garbage under them."""
        self._names: dict[bytes, Key] = {}
        """Anchor -> the key of its collection."""

    def update_member(self, shard: int, key: bytes, *, exists: bool, anchor_value: Any) -> int:
        """Record the new entry of a member, and return the change in the memory used here."""
        change = self.members.update(shard, key, exists=exists)
        if not change or not is_anchor(key):
            return KEY_BYTES * change
        if exists:
            self._names[key] = anchor_value
            self.anchors.setdefault(shard, {}).setdefault(anchor_value, []).append(key)
            self.suspects.setdefault(shard, {})[anchor_value] = None
        else:
            name, anchors = self._names.pop(key), self.anchors[shard]
            anchors[name].remove(key)
            if not anchors[name]:
                del anchors[name]
                self.acquit(shard, name)
            if not anchors:
                del self.anchors[shard]
        return (KEY_BYTES + ANCHOR_BYTES) * change

    def record_writes(self, shards: Sequence[int], keys: Sequence[Key]) -> None:
        """Record that these keys were written, which may have replaced or deleted headers."""
        anchors = self.anchors
        for shard, key in zip(shards, keys, strict=True):
            if shard in anchors and key in anchors[shard]:
                self.suspects.setdefault(shard, {})[key] = None

    def acquit(self, shard: int, name: Key) -> None:
        """Record that there is no garbage under a key."""
        suspects = self.suspects.get(shard, {})
        suspects.pop(name, None)
        if not suspects:
            self.suspects.pop(shard, None)

    def clear(self, shard: int) -> int:
        """Forget a shard whose copy is cleared, and return the memory that was used for it."""
        self.suspects.pop(shard, None)
        anchors = [anchor for some in self.anchors.pop(shard, {}).values() for anchor in some]
        for anchor in anchors:
            del self._names[anchor]
        return KEY_BYTES * self.members.clear(shard) + ANCHOR_BYTES * len(anchors)
