"""The replicated data of a node, and the only methods that change it.

A change must reach the store, the sessions, the watch history and the WAL together. Each method here does that, and
queues the matching WAL record. WAL recovery replays the records through the same methods.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import compress, repeat
from math import inf
from operator import is_
from typing import Any, Final

from zkv.core.columns import has_none, is_all_none
from zkv.core.keys import INTERNAL_PREFIXES, any_special
from zkv.core.node.entries.stored import StoredEntry, is_tombstone, version_of
from zkv.core.node.environment.context import NodeContext
from zkv.core.node.environment.tick_timer import TickTimer
from zkv.core.node.storage.debts import Debts
from zkv.core.node.storage.followed_streams import FollowedStreams
from zkv.core.node.storage.kept_entries import KeptEntries
from zkv.core.node.storage.member_ranges import bounds_of, find_ranges
from zkv.core.node.storage.overflow import Overflow
from zkv.core.node.storage.recent_pops import RecentPops
from zkv.core.node.storage.renewals import Renewals
from zkv.core.node.storage.sessions import SessionPart, Sessions
from zkv.core.node.storage.stale_copies import MemoryCopy, StaleCopies, StaleCopy
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.suffixes import Chains
from zkv.core.node.storage.tails import ADOPTED, Tails, parts_of
from zkv.core.node.storage.tombstones import PRESSURE_MS, PRESSURE_THRESHOLD, Tombstones
from zkv.core.node.storage.wal_buffer import WalBuffer
from zkv.core.node.storage.wal_records import Entries, EntriesRemoved, Positions, ShardsCleared, ShardsKept
from zkv.core.node.storage.watch_history import History
from zkv.core.operations import RENEWED
from zkv.core.protocol import wire
from zkv.core.protocol.messages import (
    SYSTEM,
    AdoptPart,
    BackfillPart,
    MissingRows,
    NoOpResultsPart,
    Row,
    SessionsPart,
    SuffixesPart,
    WritesPart,
)

LISTS_THRESHOLD: Final = 0.9
"""The fraction of the memory limit that the data and the optional lists of the `ledger` may use together."""
SMALL_LISTS: Final = 0.01
"""The fraction of the limit that these lists may always use, so that a small namespace in a full cache keeps them."""
SPLIT_CHECK_MS: Final = 200.0
"""Interval at which the node looks for tables that must be split."""


def _pick(positions: Sequence[int], *columns: Sequence[Any]) -> list[Sequence[Any]]:
    """Return the items of each column at `positions`, which must be increasing."""
    return [column if len(positions) == len(column) else [column[at] for at in positions] for column in columns]


class Storage:
    """The entries of all shards on one node, and the metadata that is replicated with them."""

    def __init__(self, context: NodeContext, wal: WalBuffer, timer: TickTimer, limit_bytes: int | None) -> None:
        self._context = context
        self._wal = wal
        self._timer = timer
        settings = context.settings
        self.store = Store(settings.shards, context.key_rules)
        self.sessions = Sessions(settings.session_ttl_ms)
        self.recent_pops = RecentPops()
        self.renewals = Renewals(context)
        self.tails = Tails()
        self.stale = StaleCopies()
        self._to_fill: dict[int, MemoryCopy] = {}
        """Shard -> the stale copy that receives its entries when it is cleared."""
        self.kept: dict[int, KeptEntries] = {}
        """The shards whose tables may have entries that their primaries lack."""
        self.tombstones = Tombstones(settings.tombstone_ms)
        self.debts = Debts(timer)
        self.followed_streams = FollowedStreams()
        self.history = History(settings.history_bytes)
        self.overflow = Overflow(self.store)
        self.chains = Chains(self.store)
        self.own_limit_bytes = limit_bytes
        """The memory limit with which this node was started, or None if it uses the cluster's."""
        self.has_seen_eviction = False
        """Whether another primary has evicted entries of this node's backups since `Share` last looked."""
        self.wanted_bytes = 0
        """The growth of the largest write that waits for room. `MemoryLimit` sets it."""
        self.tick_above_bytes = inf
        """A write that leaves the store larger than this requests a tick, which may evict. `MemoryLimit` sets it."""
        self.limit_bytes = 0
        """Memory limit for entries, or 0 for none. It restricts this node only as a primary; a backup accepts
        everything that it is sent.
        """
        self._split_ms = -inf
        self.update_limit()

    def update_limit(self) -> None:
        """Apply `final_limit_bytes`. Values overflow to disk only under a limit that was chosen."""
        self.limit_bytes = self.final_limit_bytes
        may_spill = self._context.settings.overflow == "disk" and self._wal.exists and self.chosen_limit_bytes > 0
        self.overflow.set_limit(self.limit_bytes if may_spill else 0)

    @property
    def chosen_limit_bytes(self) -> int:
        """This node's own memory limit, or else that of the cluster settings. 0 means none."""
        own_bytes = self.own_limit_bytes
        return self._context.settings.memory_limit_bytes if own_bytes is None else own_bytes

    @property
    def final_limit_bytes(self) -> int:
        """The chosen limit or the container's ceiling, whichever is lower. A cache approaches it gradually."""
        limits = (self.chosen_limit_bytes, self._context.ceiling_bytes)
        return min((limit for limit in limits if limit), default=0)

    @property
    def has_only_ceiling(self) -> bool:
        """Whether the limit comes from the container alone. Nobody has chosen it, so it evicts nothing."""
        return self._context.ceiling_bytes > 0 and not self.chosen_limit_bytes

    @property
    def used_bytes(self) -> int:
        """The memory that counts against the limit."""
        store = self.store
        return store.bytes - store.ledger.optional_bytes + self.overflow.overhead_bytes + self.sessions.excess_bytes

    def fit_lists(self) -> None:
        """Keep the optional lists of the `ledger` within the memory that the data leaves free."""
        free_bytes = LISTS_THRESHOLD * self.limit_bytes - self.used_bytes + self.overflow.spillable_bytes
        room_bytes = max(free_bytes, SMALL_LISTS * self.limit_bytes) if self.limit_bytes else inf
        self.store.ledger.fit_into(room_bytes)

    @property
    def is_under_pressure(self) -> bool:
        """Whether memory or disk space is so short that tombstones are dropped as soon as they are committed."""
        if self._wal.disk.is_short:
            return True
        threshold_bytes = PRESSURE_THRESHOLD * self.limit_bytes  # 0 without a limit
        return 0 < threshold_bytes < self.used_bytes + self.wanted_bytes

    def may_be_written_after(self, shard: int, key: str | bytes, position: int) -> bool:
        """Return False only if a key has certainly not been written since its shard had this position (SAFETY 10)."""
        store = self.store
        if position == store.positions[shard]:
            return False
        entry = store.entry(shard, key)
        forgotten = 0
        if is_tombstone(entry):  # the key may have had a tombstone that this node has dropped or has never seen
            forgotten = max(store.dropped.newest(shard, key), self.history.start(shard))
        return max(version_of(entry), forgotten) > position

    def apply(self, part: WritesPart) -> None:
        """Apply writes to the store, the sessions and the watch history, and queue their WAL record. Used by all
        roles.
        """
        store = self.store
        self._wal.add(part)
        self.history.prepare_append(store.positions)
        has_client = part.client != SYSTEM
        is_garbage = not has_client and part.is_garbage
        # Garbage is removed without leaving tombstones (SAFETY 51).
        if is_garbage and (self._erase_ranges(part) or store.try_erase(part.shards, part.keys)):
            store.positions.update(zip(part.shards, part.versions, strict=True))
            self.history.add(part, sum(map(len, part.keys)))
            return
        members = store.collections.created
        size = store.apply(part.shards, part.keys, part.versions, part.values, part.expiries)
        # If cleanup is behind, new members and expiries add to the work that it owes (see `debts`).
        if store.collections.created != members:
            self.debts.charge_members(store.collections.created - members)
        if part.expiries:
            self.debts.expiry.charge(len(part.expiries) - part.expiries.count(0))
            if part.results and RENEWED in part.results:
                self.renewals.record_writes(part)
        if has_none(part.values):
            if not has_client:
                self._track_removals(part.shards, part.versions, part.keys)
                if part.is_eviction_for_memory:
                    if not self._is_primary_of(part.shards[0]):
                        self.has_seen_eviction = True
                    self._timer.request()
            else:
                self._track_deletes(part.shards, part.versions, part.keys, part.values)
        if has_client:
            self.sessions.remember(
                part.client,
                part.batch,
                part.watermark,
                part.indices,
                part.shards,
                part.versions,
                self._context.now_ms,
                part.results,
            )
        self.history.add(part, size)
        if store.bytes > self.tick_above_bytes:
            self._timer.request()  # the tick may evict
        elif self.kept and 0 < self.limit_bytes < store.bytes:
            self._timer.request()  # the tick may give up kept entries

    def _erase_ranges(self, writes: WritesPart | Entries) -> bool:
        """Remove the members of the ranges that some writes delete. Return whether they delete any (SAFETY 51)."""
        rows = find_ranges(writes.keys)
        if not rows:
            return False
        shards, versions, keys = _pick(rows, writes.shards, writes.versions, writes.keys)
        self.store.drop_tombstones(shards, versions, keys)  # no table may keep the tombstone of a range key
        for shard, key in zip(shards, keys, strict=True):
            members = self.store.erase_range(shard, *bounds_of(key))
            self.overflow.forget_cleared(shard, members)
        return True

    def apply_appends(self, part: WritesPart, short: SuffixesPart) -> None:
        """Do what `apply` does, but log `short`, the short form of `part`, if the WAL allows it (SAFETY 41)."""
        self.apply(part)
        # A value can be spilled only if the WAL holds it in one piece.
        if self._wal.is_recording and not self.overflow.was_on:
            self._wal.replace_last(short)
            self.chains.record(short)
            self._context.counters["suffixes logged"] += 1

    def restore_appends(self, part: WritesPart, short: SuffixesPart, lacking: Sequence[int]) -> None:
        """Load `part`, which replay has rebuilt from `short`, except for the values of the rows `lacking`.

        Those writes still count for the positions, because compaction has logged their outcome later.
        """
        skipped = set(lacking)
        rows = [row for row in range(len(part.keys)) if row not in skipped]
        if rows:
            kept = part.pick(rows)
            self.restore(Entries(kept.shards, kept.versions, kept.keys, kept.values, kept.expiries))
        self.chains.record(short, skipped)
        if self.overflow.was_on:
            self.overflow.lacks_locations = True
        self.store.positions.update(zip(part.shards, part.versions, strict=True))

    def restore(self, record: Entries) -> None:
        """Load entries from the WAL into the store, without logging them or changing the positions."""
        self.store.replace(record.shards, record.keys, record.versions, record.values, record.expiries)
        if None in record.values:
            self._erase_ranges(record)
            self._track_deletes(record.shards, record.versions, record.keys, record.values)

    def _track_deletes(
        self, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any], values: Sequence[Any]
    ) -> None:
        """Queue the tombstones among these entries. Those of all but internal keys count as deletes by clients."""
        if is_all_none(values) and not any_special(keys):
            self.tombstones.add_deleted(self._context.now_ms, shards, versions, keys)
            self._schedule_drop(len(keys))
            return
        deletes: list[tuple[int, int, Any]] = []
        internal: list[tuple[int, int, Any]] = []
        for row in compress(zip(shards, versions, keys, strict=True), map(is_, values, repeat(None))):
            _, _, key = row
            if type(key) is bytes and key.startswith(INTERNAL_PREFIXES):
                internal.append(row)
            else:
                deletes.append(row)
        if internal:  # no condition can refer to their tombstones
            self._track_removals(*zip(*internal, strict=True))
        if deletes:
            self.tombstones.add_deleted(self._context.now_ms, *zip(*deletes, strict=True))
            self._schedule_drop(len(deletes))

    def _track_removals(self, shards: Sequence[int], versions: Sequence[int], keys: Sequence[Any]) -> None:
        """Queue tombstones to which no condition can refer, such as those of expired and evicted entries."""
        self.tombstones.add_removed(self._context.now_ms, shards, versions, keys, here=self._is_primary_of(shards[0]))
        self._schedule_drop(len(keys))

    def _is_primary_of(self, shard: int) -> bool:
        entries = self._context.map.shards  # empty while replay has not reached a map
        return bool(entries) and entries[shard].primary == self._context.boot

    def _schedule_drop(self, count: int) -> None:
        """Charge for the tombstones that were just queued. Under memory pressure, make sure that a tick checks them."""
        self.debts.tombstones.charge(count)
        if self.is_under_pressure:
            self._timer.advance(self._context.now_ms + PRESSURE_MS)

    def adopt(self, shard: int, rows: Iterable[Row]) -> None:
        """Apply the rows of a tail received during a takeover, skipping those that are already here (SAFETY 16)."""
        self.history.prepare_append(self.store.positions)
        fresh = self.store.adopt(shard, rows)
        if not fresh:
            return
        self._wal.add(AdoptPart([MissingRows(shard, self._context.map.shards[shard].epoch, fresh)]))
        deletes = [row for row in fresh if row.value is None]
        if deletes:
            versions = [row.version for row in deletes]
            keys = [row.key for row in deletes]
            self._track_deletes([shard] * len(keys), versions, keys, [None] * len(keys))
        parts = parts_of(shard, fresh)
        self._remember_adopted(parts, fresh)
        self.tails.keep(ADOPTED, 0, parts)
        for part in parts:
            self._erase_ranges(part)
            self.history.add(part, 0)

    def apply_chunk(self, part: BackfillPart) -> None:
        """Apply a chunk of a backfill (SAFETY 21)."""
        self._wal.add(part)
        taken = self.store.apply_chunk(part.shard, part.keys, part.versions, part.values, part.expiries)
        if None in part.values:
            self._track_deletes([part.shard] * len(taken), *_pick(taken, part.versions, part.keys, part.values))
        if not part.keys:  # an empty chunk ends the backfill, which replaces the stale copy (SAFETY 67)
            self.stale.sealed[part.shard] = part.epoch
            self.drop_stale(part.shard)

    def set_aside(self, copy: StaleCopy) -> None:
        """Keep the present contents of a shard as a stale copy. The caller must log a header and clear the shard."""
        self.stale.add(copy)
        if copy.memory is not None:
            self._to_fill[copy.report.shard] = copy.memory

    def drop_stale(self, shard: int) -> None:
        """Discard the stale copy of a shard, if there is one (SAFETY 67)."""
        self.stale.loading.discard(shard)
        copy = self.stale.copies.pop(shard, None)
        if copy is not None and copy.memory is not None:
            self.store.chores.free_all(column for portion in copy.memory.portions for column in portion)

    def load(self, record: Entries) -> None:
        """Store and log entries of a stale copy. Like a replay, this needs no tombstones (SAFETY 10)."""
        if not any(record.expiries or ()):
            record = record._replace(expiries=None)
        self._wal.add(record)
        self.store.replace(record.shards, record.keys, record.versions, record.values, record.expiries)
        if has_none(record.values):
            self._erase_ranges(record)
            self.store.drop_tombstones(record.shards, record.versions, record.keys)

    def clear_shards(self, shards: AbstractSet[int]) -> None:
        """Clear the copies of `shards`: their entries, tombstones, session results and tails (SAFETY 20)."""
        self._wal.add(ShardsCleared(sorted(shards)))
        for shard in shards:
            self.store.clear(shard, partial(self._on_freed, shard, self._to_fill.pop(shard, None)))
            self._end_keeping(shard)
        self.chains.forget(shards)
        self._forget_past(shards)

    def can_keep_entries(self, shard: int) -> bool:
        """Return whether a shard has entries, and a stale copy in the WAL that does not depend on them."""
        copy = self.stale.copies.get(shard)
        return copy is not None and copy.memory is None and self.store.count_in(shard) > 0

    def keep_entries(self, shards: AbstractSet[int]) -> None:
        """Do what `clear_shards` does, but leave the entries in the tables for a backfill to correct (SAFETY 20)."""
        ordered = sorted(shards)
        self._wal.add(ShardsKept(ordered))
        for shard in ordered:
            self._end_keeping(shard)
            self.kept[shard] = KeptEntries(self.store, shard)
            self.store.positions[shard] = self.store.committed[shard] = 0
            self.store.collections.unfinished.drop_shard(shard)
        self._forget_past(shards)

    def remove_kept(self, record: EntriesRemoved) -> None:
        """Remove kept entries. They leave no tombstones, because the primary may send older versions of their keys."""
        self._wal.add(record)
        shard, keys, is_last = record
        if keys:
            shards = [shard] * len(keys)
            versions = [1] * len(keys)  # any version will do, because the tombstones are dropped at once
            self.store.replace(shards, keys, versions, [None] * len(keys), None)
            self.store.drop_tombstones(shards, versions, keys)
            self.overflow.forget_cleared(shard, keys)
            self.chains.forget_keys(shard, keys)
        if is_last:
            self.store.locks.finished.clear(shard)  # the deleted intents may have been outdated or uncommitted
            self._end_keeping(shard)

    def _end_keeping(self, shard: int) -> None:
        kept = self.kept.pop(shard, None)
        if kept is not None:
            self.store.chores.free(kept.offered, kept.offered.pop)

    def count_keys(self) -> int:
        """Return `Store.count_keys` without the shards that have kept entries."""
        return self.store.count_keys() - sum(map(self.store.count_keys_in, self.kept))

    def _forget_past(self, shards: AbstractSet[int]) -> None:
        """Forget everything about the former copies of shards, except for their entries."""
        for shard in shards:
            self.stale.sealed.pop(shard, None)
            self.history.begin(shard, self.incarnation_floor(shard))
        self._timer.request()  # chores free the entries
        self.sessions.forget(shards)
        self.tails.forget(shards)
        self.tombstones.forget(shards)

    def _on_freed(
        self, shard: int, copy: MemoryCopy | None, keys: Sequence[Any], entries: Sequence[StoredEntry], size: int
    ) -> None:
        """Take a portion of a cleared table, and add it to the stale copy in memory if there is one."""
        self.overflow.forget_cleared(shard, keys)
        if copy is not None:
            copy.add(keys, entries, size)

    def do_chores(self) -> float:
        """Advance the work that is spread over many steps. Return the time of the next tick."""
        if self._context.now_ms >= self._split_ms:
            self._split_ms = self._context.now_ms + SPLIT_CHECK_MS
            self.store.copier.split_large()
            self.fit_lists()
        self.store.chores.advance()
        if self.overflow.is_behind:
            self.overflow.spill()
        return self._context.now_ms if self.store.chores or self.overflow.is_behind else inf

    def advance_position(self, shard: int, position: int) -> None:
        """Raise a shard's position to the point from which a new copy continues its history (SAFETY 21)."""
        self._wal.add(Positions([shard], [position]))
        self.store.positions[shard] = max(self.store.positions[shard], position)

    def record_results(self, part: NoOpResultsPart) -> None:
        """Store the results of operations that changed nothing, for their retries. Used by all roles."""
        self._wal.add(part)
        self.sessions.record_results(part, self._context.now_ms)

    def release_results(self, part: NoOpResultsPart) -> None:
        """Apply a release, which is a part without rows, if its client has a session here. Used by all roles."""
        session = self.sessions.find(part.client)
        if session is not None and part.watermark > session.watermark:
            self._wal.add(part)
            self.sessions.record_results(part, self._context.now_ms)

    def import_sessions(self, part: SessionsPart, ours: AbstractSet[int]) -> None:
        """Import the parts of another replica's sessions that concern the shards `ours` (SAFETY 23)."""
        self._wal.add(part._replace(shards=sorted(ours), epochs=[0] * len(ours)))
        for client, watermark, records in part.clients:
            session = self.sessions.open(client, watermark, self._context.now_ms)
            for batch, indices, shards, versions, results, told in records:
                rows = SessionPart(indices, shards, versions, results or None).rows()
                kept = [row for row in rows if row[1] in ours]  # by each row's shard
                if kept and batch >= session.watermark:
                    columns = SessionPart.of_rows(kept)
                    self.sessions.remember(
                        client, batch, watermark, *columns[:3], self._context.now_ms, columns.results
                    )
                    record = session.record(batch)
                    if results is False:  # see `BatchRecord.export`
                        record.results_dropped = True
                    record.noop_results.update((result.index, result) for result in told if result.shard in ours)

    def incarnation_floor(self, shard: int) -> int:
        """Return a version that separates the shard's writes before its last reset from those after it (SAFETY 33).

        Return 0 if the shard has never been reset.
        """
        born = self._context.map.shards[shard].created_epoch
        return born << wire.COUNTER_BITS if born > 1 else 0

    def _remember_adopted(self, parts: Iterable[WritesPart], rows: Iterable[Row]) -> None:
        """Record the writes behind adopted entries in their clients' sessions, to deduplicate retries (SAFETY 24)."""
        now_ms = self._context.now_ms
        for part in parts:
            if part.client != SYSTEM:
                self.sessions.remember(
                    part.client, part.batch, 0, part.indices, part.shards, part.versions, now_ms, part.results
                )
        for row in rows:
            if not row.no_op_results:
                continue
            session = self.sessions.find(row.client)
            if session is not None:
                session.record(row.batch).noop_results.update((told.index, told) for told in row.no_op_results)

    def orphan_tails(self, shards: Iterable[int]) -> None:
        """Detach the tails of `shards` from the batches in which they arrived.

        A batch is normally released when its sender reports it committed. That report is not valid for a shard whose
        epoch has changed, or is about to change as a refusal shows: an entry that one replica applied and another
        refused would be dropped from the tail although no commit position covers it (SAFETY 6, 17). An orphaned tail is
        released only by a commit position.
        """
        self.tails.orphan(set(shards), self.store.committed.__getitem__)

    def tails_of(self, shards: Iterable[int]) -> dict[int, list[Row]]:
        """Return the entries of `shards` that are not known to be committed, in the form sent to other replicas."""
        tails = self.tails.collect(set(shards), self.store.committed.__getitem__)
        for shard, rows in tails.items():
            batches = set()
            for index, row in enumerate(rows):
                if (row.client, row.batch) not in batches:
                    batches.add((row.client, row.batch))
                    rows[index] = row._replace(
                        no_op_results=self.sessions.noop_results_of(row.client, row.batch, shard)
                    )
        return tails

    def prune_tails(self) -> None:
        """Drop the batches in which every entry is covered by a commit position or belongs to a shard no longer
        held.
        """
        committed = self.store.committed
        shards = self._context.map.shards
        boot = self._context.boot

        def settled(shard: int, version: int) -> bool:
            entry = shards[shard]
            return version <= committed[shard] or (boot not in entry.replicas and boot not in entry.learners)

        self.tails.prune(self.tails.sources(), settled)
