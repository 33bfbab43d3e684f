"""Delete the members of generations that no header names any more (SAFETY 51).

Deleting, expiring, evicting or overwriting a collection changes only its header, which takes constant time. The primary
deletes the members afterwards, a slice in each step, and the anchor last, so that a new primary can continue.
"""

from __future__ import annotations

from itertools import islice
from math import inf
from typing import Final

from zkv.core.keys import member_prefix, split_member
from zkv.core.node.collections.registry import Key
from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.entries import ABSENT, unpack_entry
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of

AT_ONCE: Final = 256
"""Maximum number of members deleted, and of collections checked, in one step."""
PENDING_BATCHES: Final = 2
"""No slice is deleted while its group has this many uncommitted batches, so that clients' writes queue behind few."""
PAUSE_MS: Final = 2.0


class GarbageCollector:
    """Collects the garbage in the shards of which this node is the primary."""

    def __init__(self, primary: Primary) -> None:
        self.state = primary.state
        self.primary = primary
        self._due_ms = -inf

    def tick(self) -> float:
        """Check some suspects and delete some of their garbage, if that is due. Return the time of the next tick."""
        suspects, now_ms = self.state.storage.store.collections.suspects, self.state.now_ms
        if not suspects or not (shards := sorted(suspects.keys() & self.primary.active)):
            return inf
        if now_ms >= self._due_ms and not self.primary.is_out_of_versions:
            self._due_ms = now_ms + PAUSE_MS
            rows: list[tuple[int, Key]] = []
            names = ((shard, name) for shard in filter(self._may_write, shards) for name in suspects[shard])
            for shard, name in list(islice(names, AT_ONCE)):
                if len(rows) < AT_ONCE:
                    rows += [(shard, key) for key in self._garbage(shard, name, AT_ONCE - len(rows))]
            if rows:
                self.state.counters["members collected"] += len(rows)
                self.primary.remove(rows, wire.DELETE_EVENT)
        return inf if suspects.keys().isdisjoint(shards) else now_ms + PAUSE_MS

    def _may_write(self, shard: int) -> bool:
        group = self.primary.group_of[shard]
        return group is not None and len(group.pending) < PENDING_BATCHES and not self.primary.has_full_stream(group)

    def _garbage(self, shard: int, name: Key, limit: int) -> list[bytes]:
        """Return up to `limit` keys of garbage under a suspect, or acquit it if there are none."""
        store = self.state.storage.store
        header = header_of(unpack_entry(store.tables[shard].get(name, ABSENT))[1])
        for anchor in store.collections.anchors[shard][name]:
            generation = split_member(anchor)[0]
            if header is None or header.generation != generation:
                end = member_prefix(shard, generation + 1)
                return store.collections.members.select(shard, anchor, end, limit, reverse=True)
        store.collections.acquit(shard, name)
        return []
