"""Delete the members of generations that no header names any more (SAFETY 51).

Deleting, expiring, evicting or overwriting a collection changes only its header, which takes constant time. The primary
deletes the members afterwards, a slice in each step, and the anchor last, so that a new primary can continue.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import filterfalse
from math import inf
from typing import Final

from zkv.core.keys import anchor_of, ended_streams_key, member_prefix, split_member
from zkv.core.node.collections import ended_streams
from zkv.core.node.collections.collection import leading_page
from zkv.core.node.collections.slices import SliceTimer, accepts_writes
from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.watch_history import SYSTEM
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.streams import STATE

AT_ONCE: Final = 256
"""Maximum number of members deleted in one step."""


class GarbageCollector:
    """Collects the garbage in the shards of which this node is the primary."""

    def __init__(self, primary: Primary) -> None:
        self.state = primary.state
        self.primary = primary
        self._debt = self.state.storage.debts.garbage
        self._slices = SliceTimer(primary, self._debt)

    def tick(self) -> float:
        """Delete some garbage, if that is due. Return the time of the next tick."""
        garbage = self.state.storage.store.collections.garbage
        if unfinished := self.state.storage.store.collections.unfinished:
            unfinished.drop_stale(self.state.map, self.state.now_ms)
        if not garbage or not (shards := sorted(garbage.keys() & self.primary.active)):
            self._debt.cancel()
            return inf
        if self._slices.is_due:
            rows = self._next_slice(shards)
            self._slices.begin({shard for shard, _ in rows})
            if rows:
                self.state.counters["members collected"] += len(rows)
                self._record_ended_streams(rows)
                self.primary.remove(rows, wire.DELETE_EVENT)
            self._debt.pay(len(rows), is_behind=bool(rows) and not garbage.keys().isdisjoint(shards))
        return inf if garbage.keys().isdisjoint(shards) else self._slices.due_ms

    def _next_slice(self, shards: Sequence[int]) -> list[tuple[int, bytes]]:
        """Return (shard, key) of the members to delete now."""
        rows: list[tuple[int, bytes]] = []
        for shard, anchor in ((at, anchor) for at in filter(self._may_write, shards) for anchor in self._unused(at)):
            rows += [(shard, key) for key in self._last_members(shard, anchor, AT_ONCE - len(rows))]
            if len(rows) >= AT_ONCE:
                break
        return rows[: len(leading_page(key for _, key in rows))]  # members can be long

    def _unused(self, shard: int) -> Iterator[bytes]:
        """Return the anchors of a shard's garbage, except for the generations that may yet get their header."""
        store = self.state.storage.store
        awaited = store.locks.anchors_in(shard) | store.collections.unfinished.anchors_in(shard)
        return filterfalse(awaited.__contains__, store.collections.garbage[shard])

    def _may_write(self, shard: int) -> bool:
        return accepts_writes(self.primary, shard) and not self.primary.is_out_of_versions

    def _record_ended_streams(self, rows: Sequence[tuple[int, bytes]]) -> None:
        """Note the streams whose states are among these members, before the states are deleted (SAFETY 54)."""
        anchors: dict[int, list[bytes]] = {}
        for shard, key in rows:
            if key == anchor_of(key) + STATE:
                anchors.setdefault(shard, []).append(anchor_of(key))
        if shards := list(anchors):
            values = [ended_streams.record_with(self.state, shard, anchors[shard]) for shard in shards]
            keys, versions = list(map(ended_streams_key, shards)), self.primary.next_versions(shards)
            self.primary.write({}, WritesPart(SYSTEM, wire.DELETE_EVENT, 0, None, shards, versions, keys, values))

    def _last_members(self, shard: int, anchor: bytes, limit: int) -> list[bytes]:
        """Return the last `limit` members of a generation, in descending order."""
        end = member_prefix(shard, split_member(anchor)[0] + 1)
        return self.state.storage.store.collections.members.select(shard, anchor, end, limit, reverse=True)
