"""Keep a node within its memory limit, by refusing writes or by evicting entries.

If values may be spilled to disk (see `overflow`), spilling comes first, and this module acts only when the data that
cannot be spilled exceeds the limit.

The limit restricts a node only as a primary. Backups refuse nothing, so a tenth of the limit is reserved for the writes
of other primaries. Above nine tenths, a write that needs memory is refused (policy *none*), or entries of this node's
own shards are evicted. Some entries are also evicted ahead of need at the end of a step.

Evictions are replicated like deletes, and their tombstones are dropped as soon as they commit. Until then the
tombstones use memory. They count as free when the node decides how much more to evict, but a write that needs their
space is refused as BUSY.

Policy *lru* is the second-chance algorithm (CLOCK; Corbató, 1968) with two generations. A hand sweeps the shards in
order and evicts the keys that no operation has accessed since the previous sweep. Accessed keys are recorded in one
filter for the current sweep and one for the previous sweep (see `key_filter`), so an access does not modify the tables.
Only the primary has these filters, and they are empty after a failover. If the hand finds only accessed keys, a write
that needs room evicts those, the older generation first.

Policy *ttl* evicts the entries that expire soonest, in the order of the timing wheel's slots. It never evicts an entry
without a TTL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from itertools import filterfalse, islice
from math import inf
from typing import Any, Final

from zkv.core.keys import is_internal
from zkv.core.node.replication.primary import Primary
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import (
    ABSENT,
    SPILLED,
    SPILLED_ENTRY_BYTES,
    Entry,
    is_large,
    is_tombstone,
    pack_entry,
    size_of_stored,
    unpack_entry,
)
from zkv.core.node.storage.key_filter import KeyFilter
from zkv.core.node.storage.overflow import spillable_bytes_in
from zkv.core.node.storage.sizes import ENTRY_BYTES, EXPIRY_BYTES, size_of
from zkv.core.node.storage.timing_wheel import Key
from zkv.core.node.storage.tombstone_gc import REMOVED_MS
from zkv.core.operations import Outcome
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of

WRITE_THRESHOLD: Final = 0.9
"""The fraction of the limit that a primary's own writes may use."""
EVICT_AHEAD_THRESHOLD: Final = 0.88
"""Above this fraction of the limit, entries are evicted ahead of need."""
TRACK_ACCESS_THRESHOLD: Final = 0.7
"""Above this fraction of the limit, key accesses are recorded. Below it, no eviction is imminent."""
EVICTED_AT_ONCE: Final = 4096
"""Maximum number of entries evicted for one request. For each, up to `CANDIDATES_PER_VICTIM` entries are examined."""
CANDIDATES_PER_VICTIM: Final = 8
MAX_NEW_SWEEPS: Final = 2
"""Sweeps that one search for victims may begin. The second finds both filters empty, so it offers every key."""
MIN_GENERATION_KEYS: Final = 1024
ITEM_BYTES: Final = 200
"""Approximate memory of an item of a collection that has a small value."""
TOMBSTONE_LIFETIME_MS: Final = 2 * REMOVED_MS
"""The time after which the tombstones of evicted entries are assumed to have been dropped."""


class MemoryLimit:
    """Enforces the memory limit of one node."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self.policy = state.settings.eviction
        self._recent = KeyFilter()
        self._former = KeyFilter()
        """The keys accessed during the previous sweep. `_recent` holds those of the current sweep."""
        self.is_evicting = False
        """Whether more room is expected, because the last `make_room` evicted entries or tombstones will soon be
        dropped.
        """
        self._tombstone_bytes: deque[tuple[float, int]] = deque()
        """(time, bytes) of the tombstones left by recent evictions."""
        self._hand: Iterator[tuple[int, Key]] = iter(())
        """The (shard, key) of the entries that the current LRU sweep has not visited yet."""

    @property
    def limited(self) -> bool:
        """Whether writes may be refused for lack of room."""
        return self.state.storage.limit_bytes > 0 or self.state.wal.disk.is_full

    @property
    def limit_details(self) -> list[int]:
        """[bytes used, limit] for a NO_ROOM reply, or an empty list if the cause is a full disk."""
        return [] if self.state.wal.disk.is_full else [self.state.storage.used_bytes, self.state.storage.limit_bytes]

    @property
    def max_bytes(self) -> float:
        """The memory use above which writes are refused or cause evictions."""
        return WRITE_THRESHOLD * self.state.storage.limit_bytes

    def fits(self, more_bytes: int) -> bool:
        """Return whether a write may use an additional `more_bytes`."""
        if not self.limited or more_bytes <= 0:
            return True
        return not self.state.wal.disk.is_full and self._bytes_over(self.max_bytes - more_bytes) <= 0

    def refusal(self, growth: int) -> int:
        """Return the status of a write that needs `growth` more bytes, which do not fit."""
        if self.is_evicting and growth <= self.max_bytes:
            return wire.BUSY  # eviction is incremental, so the next attempt finds more room
        self.state.stats.refused += 1
        return wire.NO_ROOM

    def _bytes_over(self, max_bytes: float) -> float:
        """Return by how much memory use exceeds `max_bytes`, not counting values that can be spilled now or shortly."""
        state, overflow = self.state, self.state.storage.overflow
        excess = state.storage.used_bytes - max_bytes
        if excess <= 0 or not overflow.max_bytes:
            return excess
        if overflow.lacks_locations:
            return 0
        excess -= overflow.spillable_bytes + overflow.overhead_bytes
        return excess if excess <= 0 else excess - spillable_bytes_in(state.wal.records)

    def size_of_new(self, key: Key, value: Any, expires_ms: int) -> int:
        """Return the memory that a new entry would still use after its value has been spilled, if it can be."""
        leaves = value is SPILLED or (self.state.storage.overflow.max_bytes and is_large(value))
        size = (
            ENTRY_BYTES
            + size_of(key)
            + (SPILLED_ENTRY_BYTES if leaves else size_of_stored(pack_entry(0, value, expires_ms)))
        )
        return size + EXPIRY_BYTES if expires_ms else size

    def growth(self, key: Key, entry: Entry, outcome: Outcome) -> int:
        """Return how much more room the new entry in `outcome` needs than the old `entry`."""
        size = self.size_of_new(key, outcome.value, outcome.expires_ms)
        if entry[0] and not self.state.wal.disk.is_full:  # on disk, the old entry remains until compaction
            return size - self.size_of_new(key, *entry[1:])
        return 0 if outcome.value is None else size

    def record_access(self, shards: Iterable[int], keys: Sequence[Key]) -> None:
        """Record that operations have accessed `keys`."""
        state = self.state
        if state.storage.overflow.max_bytes:
            state.storage.overflow.record_access(zip(shards, keys, strict=False))
        if self.policy == "lru" and state.storage.used_bytes > TRACK_ACCESS_THRESHOLD * state.storage.limit_bytes > 0:
            entries = state.storage.store.count()
            self._recent.update(keys, entries)
            if len(self._recent) > max(MIN_GENERATION_KEYS, 2 * entries) or self._recent.is_full:
                self._rotate_filters()  # the filter is saturated, or lists many keys that no longer exist

    def make_room(self, sizes: Sequence[int], keys: Collection[Key]) -> bool:
        """Evict other entries to make room for writes of `sizes` bytes to `keys`. Return whether all the writes fit."""
        self.is_evicting = False
        need, max_bytes = sum(sizes), self.max_bytes
        if self.fits(need) or self.policy == "none" or self.state.wal.disk.is_full:
            return self.fits(need)
        possible = [size for size in sizes if size <= max_bytes]
        if possible:
            # One request must not evict everything. The client retries the writes that do not fit.
            need = min(sum(possible), max(*possible, int(max_bytes / 4)))
            excess = self._excess(need, max_bytes)
            self.is_evicting = excess <= 0 or self._evict(excess, EVICTED_AT_ONCE, set(keys), include_recent=True) > 0
        return self.fits(sum(sizes))

    def _excess(self, more_bytes: int, max_bytes: float) -> float:
        """Return the bytes that remain to be evicted, counting the tombstones of recent evictions as free."""
        leaving = self._tombstone_bytes
        while leaving and leaving[0][0] <= self.state.now_ms - TOMBSTONE_LIFETIME_MS:
            leaving.popleft()
        return self._bytes_over(max_bytes - more_bytes) - sum(size for _, size in leaving)

    def tick(self) -> float:
        """Evict entries ahead of need. Return the time of the next tick."""
        state = self.state
        if not state.storage.limit_bytes or self.policy == "none":
            return inf
        state.timer.request()  # any write may need room
        excess = self._excess(0, EVICT_AHEAD_THRESHOLD * state.storage.limit_bytes)
        return state.now_ms if excess > 0 and self._evict(excess, EVICTED_AT_ONCE // 8) else inf

    def _evict(
        self, excess_bytes: float, limit: int, spared: Container[Key] = (), *, include_recent: bool = False
    ) -> int:
        """Evict up to `limit` entries, other than `spared`, to free `excess_bytes`. Return the number evicted.

        If `include_recent` is true, recently accessed keys are evicted when there are no others.
        """
        state, tables = self.state, self.state.storage.store.tables
        victims: dict[tuple[int, Key], None] = {}
        freed = tombstones = 0
        anchors = state.storage.store.collections.anchors
        open_shards = self._open_shards()
        candidates = (
            self._lru_candidates(limit * CANDIDATES_PER_VICTIM, include_recent)
            if self.policy == "lru"
            else self._ttl_candidates(limit * CANDIDATES_PER_VICTIM)
        )
        for shard, key in candidates:
            entry = tables[shard].get(key)
            if entry is None or is_tombstone(entry) or shard not in open_shards or key in spared:
                continue
            if (shard, key) in victims or is_internal(key) or state.storage.store.locks.is_pinned(shard, key):
                continue
            victims[shard, key] = None
            freed += state.storage.store.size_of_entry(key, entry)
            tombstones += state.storage.store.size_of_entry(key, ABSENT)
            if key in anchors.get(shard, ()) and (header := header_of(unpack_entry(entry)[1])):
                freed += ITEM_BYTES * header.length  # the collector frees its members shortly
                tombstones += ITEM_BYTES * header.length
            if freed >= excess_bytes or len(victims) >= limit:
                break
        if victims:
            self.primary.remove(list(victims), wire.EVICT_EVENT)
            self._tombstone_bytes.append((state.now_ms, tombstones))
            state.stats.evicted += len(victims)
            state.counters["entries evicted"] += len(victims)
        return len(victims)

    def _open_shards(self) -> set[int]:
        """Return the active shards for which no receiver's stream is full."""
        outgoing = self.state.peers.outgoing
        full = {peer for peer, stream in outgoing.items() if stream.full}
        if not full:
            return self.primary.active
        groups = [group for group in self.primary.groups if full.isdisjoint(group.receivers)]
        return {shard for group in groups for shard in group.shards} & self.primary.active

    def _ttl_candidates(self, limit: int) -> Iterator[tuple[int, Key]]:
        """Return the entries of active shards that have a TTL, soonest expiry first."""
        active = self.primary.active
        ours = ((shard, key) for shard, key in self.state.storage.store.expiry.soonest() if shard in active)
        return islice(ours, limit)

    def _lru_candidates(self, limit: int, include_recent: bool) -> Iterator[tuple[int, Key]]:
        """Advance the hand and yield the entries not accessed in the last sweep, then the others if
        `include_recent`.
        """
        accessed: list[tuple[int, Key]] = []
        sweeps = 0
        for _ in range(limit):
            under_hand = next(self._hand, None)
            if under_hand is None:  # the sweep is complete
                if (sweeps := sweeps + 1) > MAX_NEW_SWEEPS:
                    break
                self._rotate_filters()
                self._hand = self._sweep()
                under_hand = next(self._hand, None)
                if under_hand is None:
                    return
            if under_hand[1] not in self._recent and under_hand[1] not in self._former:
                yield under_hand
            elif include_recent:
                accessed.append(under_hand)
        recent = self._recent
        yield from (name for name in accessed if name[1] not in recent)
        yield from (name for name in accessed if name[1] in recent)

    def _rotate_filters(self) -> None:
        """Start a new generation of accessed keys."""
        self._former, self._recent = self._recent, KeyFilter()

    def _sweep(self) -> Iterator[tuple[int, Key]]:
        """Yield all entries of the active shards."""
        tables, active = self.state.storage.store.tables, self.primary.active
        for shard in sorted(active):
            has_members = shard in self.state.storage.store.collections.anchors
            for key in list(filterfalse(is_internal, tables[shard]) if has_members else tables[shard]):
                if shard not in active:
                    break
                yield shard, key
