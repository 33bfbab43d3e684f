"""Keeps a node within its memory limit: refuses writes, or evicts entries to make room for them.

If values may leave memory (`overflow`), that comes first, and all this happens only when the keys alone take too much.
The limit binds a node as a primary. Backups refuse nothing, so a tenth of the limit is left for the writes of other
primaries. Beyond nine tenths, a write that needs memory is refused (`eviction` none), or entries of this node's own
shards are evicted. Evictions are replicated like deletes, and their tombstones are dropped as soon as they are
committed. Until then the tombstones take memory. They count as free when the node decides how much more to evict, but a
write that has to wait for them is answered BUSY. At the end of turns some entries are evicted in advance.

*lru* is second chance (CLOCK; Corbató, 1968) with two generations: a hand passes over the shards one after the other,
and evicts the keys that no operation has named since the round before. Named keys are kept in two filters, of the
present round and of the former one (`keyfilter`), so an access writes nothing into the tables. Only the primary knows
them: after a failover they are empty. If the hand finds only named keys, a write that needs room evicts these, the
least recently named first. *ttl* evicts the entries that expire soonest, in the order of the timing wheel's slots, and
no entry without an expiry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from typing import Any, Final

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
)
from zkv.core.node.storage.key_filter import KeyFilter
from zkv.core.node.storage.overflow import spillable_bytes_in
from zkv.core.node.storage.sizes import ENTRY_BYTES, EXPIRY_BYTES, size_of
from zkv.core.node.storage.timing_wheel import Key
from zkv.core.node.storage.tombstones import REMOVED_MS
from zkv.core.operations import Outcome
from zkv.core.protocol import wire

WRITE_THRESHOLD: Final = 0.9
"""Part of the limit that a primary's own writes may use up."""
EVICT_AHEAD_THRESHOLD: Final = 0.88
"""Beyond this part of the limit, room is made in advance."""
TRACK_ACCESS_THRESHOLD: Final = 0.7
"""Beyond this part of the limit, the keys that operations name are noted. Below it no eviction is near."""
EVICTED_AT_ONCE: Final = 4096
"""Maximum entries evicted for one request. For each, up to `LOOKS` entries are examined."""
CANDIDATES_PER_VICTIM: Final = 8
MIN_GENERATION_KEYS: Final = 1024
TOMBSTONE_LIFETIME_MS: Final = 2 * REMOVED_MS
"""After this time the tombstones of evicted entries should be gone."""


class MemoryLimit:
    """The memory of one node."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self.policy = state.settings.eviction
        self._recent = KeyFilter()
        self._former = KeyFilter()
        self.is_evicting = False
        """Whether the last `make` evicted entries, or tombstones of evictions will soon go: more room will come."""
        self._tombstone_bytes: deque[tuple[float, int]] = deque()
        """(when, bytes) of tombstones that evictions left."""
        self._hand: Iterator[tuple[int, Key]] = iter(())

    @property
    def limited(self) -> bool:
        """Whether writes may find no room."""
        return self.state.limit_bytes > 0 or self.state.disk_full

    @property
    def limit_details(self) -> list[int]:
        """[bytes used, limit]; nothing if it is the disk that is full."""
        return [] if self.state.disk_full else [self.state.used_bytes, self.state.limit_bytes]

    @property
    def max_bytes(self) -> float:
        """Bytes of all entries beyond which writes are refused, or cause evictions."""
        return WRITE_THRESHOLD * self.state.limit_bytes

    def fits(self, more_bytes: int) -> bool:
        """Whether a write may take `more_bytes` more."""
        if not self.limited or more_bytes <= 0:
            return True
        return not self.state.disk_full and self._bytes_over(self.max_bytes - more_bytes) <= 0

    def _bytes_over(self, max_bytes: float) -> float:
        """By how much the entries exceed this, without values that may leave memory, now or in a moment."""
        state, overflow = self.state, self.state.overflow
        excess = state.used_bytes - max_bytes
        if excess <= 0 or not overflow.max_bytes:
            return excess
        if overflow.lacks_locations:
            return 0
        excess -= overflow.spillable_bytes + overflow.overhead_bytes
        return excess if excess <= 0 else excess - spillable_bytes_in(state.wal_records or ())

    def size_of_new(self, key: Key, value: Any, expires_ms: int) -> int:
        """Memory that an entry would take for good."""
        leaves = value is SPILLED or (self.state.overflow.max_bytes and is_large(value))
        size = (
            ENTRY_BYTES
            + size_of(key)
            + (SPILLED_ENTRY_BYTES if leaves else size_of_stored(pack_entry(0, value, expires_ms)))
        )
        return size + EXPIRY_BYTES if expires_ms else size

    def growth(self, key: Key, entry: Entry, outcome: Outcome) -> int:
        """How much more room a new entry needs than the old one."""
        size = self.size_of_new(key, outcome.value, outcome.expires_ms)
        if entry[0] and not self.state.disk_full:  # on the disk the old one stays for a while
            return size - self.size_of_new(key, *entry[1:])
        return 0 if outcome.value is None else size

    def record_access(self, shards: Iterable[int], keys: Sequence[Key]) -> None:
        """Note keys that operations name."""
        state = self.state
        if state.overflow.max_bytes:
            state.overflow.record_access(zip(shards, keys, strict=False))
        if self.policy == "lru" and state.used_bytes > TRACK_ACCESS_THRESHOLD * state.limit_bytes > 0:
            entries = state.store.count()
            self._recent.update(keys, entries)
            if len(self._recent) > max(MIN_GENERATION_KEYS, 2 * entries) or self._recent.is_full:
                self._rotate_filters()  # more than there are entries: some named keys are gone

    def make_room(self, sizes: Sequence[int], keys: Collection[Key]) -> bool:
        """Make room for writes of `sizes` bytes to `keys` by evicting other entries. Return whether all writes fit."""
        self.is_evicting = False
        need, max_bytes = sum(sizes), self.max_bytes
        if self.fits(need) or self.policy == "none" or self.state.disk_full:
            return self.fits(need)
        possible = [size for size in sizes if size <= max_bytes]
        if possible:
            # One request must not evict everything. Its remaining writes are tried again.
            need = min(sum(possible), max(*possible, int(max_bytes / 4)))
            excess = self._excess(need, max_bytes)
            self.is_evicting = excess <= 0 or self._evict(excess, EVICTED_AT_ONCE, set(keys), include_recent=True) > 0
        return self.fits(sum(sizes))

    def _excess(self, more_bytes: int, max_bytes: float) -> float:
        """Bytes still to be evicted, besides tombstones that will soon go."""
        leaving = self._tombstone_bytes
        while leaving and leaving[0][0] <= self.state.now_ms - TOMBSTONE_LIFETIME_MS:
            leaving.popleft()
        return self._bytes_over(max_bytes - more_bytes) - sum(size for _, size in leaving)

    def tick(self) -> float:
        """Evict entries in advance. Return when this must run next."""
        state = self.state
        if not state.limit_bytes or self.policy == "none":
            return inf
        state.tick_due = True  # any write may need room
        excess = self._excess(0, EVICT_AHEAD_THRESHOLD * state.limit_bytes)
        return state.now_ms if excess > 0 and self._evict(excess, EVICTED_AT_ONCE // 8) else inf

    def _evict(
        self, excess_bytes: float, limit: int, spared: Container[Key] = (), *, include_recent: bool = False
    ) -> int:
        """Evict entries until `excess_bytes` are free, at most `most`, and none of `spared`. Return their number.
        `all_named`: if there are no others, also keys that were named lately."""
        state, tables = self.state, self.state.store.tables
        victims: dict[tuple[int, Key], None] = {}
        freed = tombstones = 0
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
            if (shard, key) in victims:
                continue
            victims[shard, key] = None
            freed += state.store.size_of_entry(key, entry)
            tombstones += state.store.size_of_entry(key, ABSENT)
            if freed >= excess_bytes or len(victims) >= limit:
                break
        if victims:
            self.primary.remove(list(victims), wire.EVICT_EVENT)
            self._tombstone_bytes.append((state.now_ms, tombstones))
            state.evicted += len(victims)
            state.counters["entries evicted"] += len(victims)
        return len(victims)

    def _open_shards(self) -> set[int]:
        """This primary's shards whose backups' streams are not full."""
        outgoing = self.state.outgoing
        full = {peer for peer, stream in outgoing.items() if stream.full}
        if not full:
            return self.primary.active
        groups = [group for group in self.primary.groups if full.isdisjoint(group.receivers)]
        return {shard for group in groups for shard in group.shards} & self.primary.active

    def _ttl_candidates(self, limit: int) -> Iterator[tuple[int, Key]]:
        """This primary's entries with an expiry, soonest first."""
        active = self.primary.active
        ours = ((shard, key) for shard, key in self.state.store.expiry.soonest() if shard in active)
        return islice(ours, limit)

    def _lru_candidates(self, limit: int, include_recent: bool) -> Iterator[tuple[int, Key]]:
        """This primary's entries that no operation has named for a round, in the hand's order. With `all_named`, the
        others follow."""
        accessed: list[tuple[int, Key]] = []
        for _ in range(limit):
            under_hand = next(self._hand, None)
            if under_hand is None:  # the round is over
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
        """Begin a new generation of named keys."""
        self._former, self._recent = self._recent, KeyFilter()

    def _sweep(self) -> Iterator[tuple[int, Key]]:
        """All entries of the shards that this node serves."""
        tables, active = self.state.store.tables, self.primary.active
        for shard in sorted(active):
            for key in list(tables[shard]):
                if shard not in active:
                    break
                yield shard, key
