"""Hold the state that the components of a storage node share: identity, time, map, data, streams and output.

The roles (`Primary`, `Backup` and `Takeovers`) make the decisions, and read and modify `NodeState` during a step. The
methods here that change replicated data, such as `apply`, also queue the matching WAL record in `wal_records`, and WAL
recovery replays the records through the same methods.

This module reads no clock: `now_ms` is the time that the runtime read after draining its sockets (SAFETY 11).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Any

from zkv.core.node.cluster_clock import ClusterClock
from zkv.core.node.latency_stats import LatencyStats
from zkv.core.node.replication.backfill_reuse import ReusableValues
from zkv.core.node.replication.leases import LeaseGrants, Leases
from zkv.core.node.replication.streams import InStream, OutStream
from zkv.core.node.replication.tails import ADOPTED, Tails
from zkv.core.node.serving.replies import MAX_STEP_REPLY_BYTES, Reply
from zkv.core.node.serving.sessions import SessionPart, Sessions
from zkv.core.node.serving.watch_history import SYSTEM, History
from zkv.core.node.storage.overflow import Overflow
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.tombstones import Tombstones
from zkv.core.node.storage.wal_records import Entries, Positions, ShardsCleared, WalRecord
from zkv.core.protocol import wire
from zkv.core.protocol.access import Rejections
from zkv.core.protocol.addresses import PUBLISH, Address
from zkv.core.protocol.messages import (
    KIND_OF,
    AdoptPart,
    BackfillPart,
    Load,
    MissingRows,
    NoOpResultsPart,
    Row,
    SessionsPart,
    WritesPart,
    packed,
)
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


class NodeState:
    """The shared state of one node."""

    def __init__(
        self,
        name: str,
        boot: int,
        settings: ClusterSettings,
        shard_map: ShardMap,
        limit_bytes: int | None = None,
        *,
        has_wal: bool = False,
    ) -> None:
        self.name = name
        self.boot = boot
        self.has_wal = has_wal
        self.settings = settings
        self.map = shard_map
        self.now_ms = 0.0
        self.manager_boot = 0
        """Boot id of the current manager. Frames to the manager carry it, so that a successor can detect stale ones."""
        self.store = Store(settings.shards)
        self.sessions = Sessions(settings.session_ttl_ms)
        self.tails = Tails()
        self.reusable = ReusableValues()
        self.tombstones = Tombstones(settings.tombstone_ms)
        self.clock = ClusterClock(settings.drift_margin)
        self.history = History(settings.history_bytes)
        self.limit_bytes = 0
        """Memory limit for entries, or 0 for none. It restricts this node only as a primary; a backup accepts
        everything that it is sent.
        """
        self.overflow = Overflow(self.store)
        self.set_limit(limit_bytes)
        self.disk_full = False
        """Whether the WAL's disk is nearly full, in which case writes are refused as at the memory limit. Set by
        `Node.report_disk`.
        """
        self.disk_trouble = ""
        """The health of the WAL: "" (healthy), "full" (writes are refused for lack of space), "failed" (appends fail,
        so data is in memory only) or "rewriting". Set by `Node.report_disk`.
        """
        self.refuses_writes = False
        """Whether writes must not be acknowledged, because this node cannot provide the promised durability."""
        self.leases = Leases(settings.lease_ms)
        self.grants = LeaseGrants()
        self.outgoing: dict[int, OutStream] = {}
        self.incoming: dict[int, InStream] = {}
        self.out: list[tuple[Address, bytes]] = []
        """Frames to send at the end of the step, in order."""
        self.reply_bytes = 0
        """Total size of the large replies in `out`."""
        self.tick_due = True
        """Whether to run a tick at the end of this step or the next, ahead of its timer. A component sets this when it
        has new work, or when the next frame may give it some.
        """
        self.wal_records: list[WalRecord] | None = [] if has_wal else None
        """The records to append to the WAL before this step's frames are sent (SAFETY 34). None if there is no WAL."""
        self.wal_appends = 0
        """Number of WAL appends so far. Each step that produces records makes one append."""
        self.wal_synced = 0
        """Number of WAL appends that have been synced to disk. Set by the runtime."""
        self.must_sync = False
        """Whether a peer is waiting for this step's WAL records to be synced. Reset by the runtime."""
        self.latency = LatencyStats()
        self.rejections = Rejections()
        self.secrets = 0
        """The value of `Load.secrets`. Set by the runtime."""
        self.usage = Load()
        """The load figures that only the runtime can measure. It sets them before a step."""
        self.operations = 0
        self.busy_until_ms = float("-inf")
        """Backfills are throttled until this time, because clients were recently active."""
        self.fill_keys = self.fill_bytes = self.fill_left_keys = 0
        self.expired = self.evicted = self.refused = self.lag_us = 0
        """Counts of expired entries, evicted entries and writes refused for lack of memory, and the expiration lag."""
        self.counters: Counter[str] = Counter()
        """How often each of the protocol's less common paths has run. Used by status and the simulator's summary."""

    def set_limit(self, limit_bytes: int | None) -> None:
        """Set the memory limit. If `limit_bytes` is None, use the limit in the cluster settings."""
        self.limit_bytes = self.settings.memory_limit_bytes if limit_bytes is None else limit_bytes
        self.overflow.set_limit(self.limit_bytes if self.settings.overflow == "disk" and self.has_wal else 0)

    @property
    def cluster_ms(self) -> int:
        """The cluster time of this step, or 0 if it is not known yet."""
        return self.clock.at(self.now_ms)

    @property
    def used_bytes(self) -> int:
        """The memory that counts against the limit."""
        return self.store.bytes + self.overflow.overhead_bytes

    def load(self) -> Load:
        """Return the load that this node reports in its heartbeat."""
        return self.usage._replace(
            keys=self.store.count(),
            bytes=self.used_bytes,
            operations=self.operations,
            fill_keys=self.fill_keys,
            fill_bytes=self.fill_bytes,
            fill_left_keys=self.fill_left_keys,
            expiring_keys=self.store.expiry.count,
            expired=self.expired,
            evicted=self.evicted,
            refused=self.refused,
            lag_us=self.lag_us,
            limit_bytes=self.limit_bytes,
            cluster_ms=self.cluster_ms,
            away_bytes=self.store.spilled_bytes,
            loose_bytes=self.overflow.spillable_bytes,
            fetched=self.overflow.fetched,
            secrets=self.secrets,
            rejected=dict(self.rejections.counts) or None,
        )

    def apply(self, part: WritesPart) -> None:
        """Apply writes to the store, the sessions and the watch history, and queue their WAL record. Used by all
        roles.
        """
        store = self.store
        if self.wal_records is not None:
            self.wal_records.append(part)
        self.history.prepare_append(store.positions)
        size = store.apply(part.shards, part.keys, part.versions, part.values, part.expiries)
        if None in part.values:
            self._track_deletes(part)
        if part.client != SYSTEM:
            self.sessions.remember(
                part.client,
                part.batch,
                part.watermark,
                part.indices,
                part.shards,
                part.versions,
                self.now_ms,
                part.results,
            )
        self.history.add(part, size)

    def restore(self, record: Entries) -> None:
        """Load entries from the WAL into the store."""
        self.store.replace(record.shards, record.keys, record.versions, record.values, record.expiries)
        if None in record.values:
            deletes = [row[:3] for row in zip(*record[:4], strict=True) if row[3] is None]
            self.tombstones.add_deleted(self.now_ms, *zip(*deletes, strict=True))

    def _track_deletes(self, part: WritesPart) -> None:
        if part.client == SYSTEM:
            ours = self.map.shards[part.shards[0]].primary == self.boot
            self.tombstones.add_removed(self.now_ms, part, here=ours)
            return
        deletes = [position for position, value in enumerate(part.values) if value is None]
        deleted = part if len(deletes) == len(part.values) else part.pick(deletes)
        self.tombstones.add_deleted(self.now_ms, deleted.shards, deleted.versions, deleted.keys)

    def adopt(self, shard: int, rows: Iterable[Row]) -> None:
        """Apply the rows of a tail received during a takeover, skipping those that are already here (SAFETY 16)."""
        self.history.prepare_append(self.store.positions)
        fresh = self.store.adopt(shard, rows)
        if fresh and self.wal_records is not None:
            self.wal_records.append(AdoptPart([MissingRows(shard, self.map.shards[shard].epoch, fresh)]))
        self._add_tombstones(shard, [(row.version, row.key) for row in fresh if row.value is None])
        for row in fresh:
            if row.client != SYSTEM:
                self._remember_adopted(shard, row)
        for part in self.keep_rows({shard: fresh}):
            self.history.add(part, 0)

    def apply_chunk(self, part: BackfillPart) -> None:
        """Apply a chunk of a backfill (SAFETY 21)."""
        if self.wal_records is not None:
            self.wal_records.append(part)
        taken = self.store.apply_chunk(part.shard, part.keys, part.versions, part.values, part.expiries)
        self._add_tombstones(
            part.shard, [(part.versions[at], part.keys[at]) for at in taken if part.values[at] is None]
        )

    def _add_tombstones(self, shard: int, deletes: list[tuple[int, Any]]) -> None:
        if deletes:
            self.tombstones.add_deleted(self.now_ms, [shard] * len(deletes), *zip(*deletes, strict=True))

    def seal_backfill(self, stream: InStream) -> None:
        """Mark the end of a backfill and request a WAL sync, which the primary is waiting for (SAFETY 34)."""
        stream.seal = stream.received, self.wal_appends + 1
        self.must_sync = True

    def synced_seq_of(self, stream: InStream | None) -> int:
        """Return the sequence number of the batch that ended the stream's last backfill, or 0 until it is synced."""
        if stream is None or (self.wal_records is not None and stream.seal[1] > self.wal_synced):
            return 0
        return stream.seal[0]

    def clear_shards(self, shards: AbstractSet[int]) -> None:
        """Clear the copies of `shards`: their entries, tombstones, session results and tails (SAFETY 20)."""
        if self.wal_records is not None:
            self.wal_records.append(ShardsCleared(sorted(shards)))
        for shard in shards:
            self.store.clear(shard)
            self.history.begin(shard, self.incarnation_floor(shard))
        self.sessions.forget(shards)
        self.tails.forget(shards)

    def advance_position(self, shard: int, position: int) -> None:
        """Raise a shard's position to the point from which a new copy continues its history (SAFETY 21)."""
        if self.wal_records is not None:
            self.wal_records.append(Positions([shard], [position]))
        self.store.positions[shard] = max(self.store.positions[shard], position)

    def record_results(self, part: NoOpResultsPart) -> None:
        """Store the results of operations that changed nothing, for their retries. Used by all roles."""
        if self.wal_records is not None:
            self.wal_records.append(part)
        self.sessions.record_results(part, self.now_ms)

    def import_sessions(self, part: SessionsPart, ours: AbstractSet[int]) -> None:
        """Import the parts of another replica's sessions that concern the shards `ours` (SAFETY 23)."""
        if self.wal_records is not None:
            self.wal_records.append(part._replace(shards=sorted(ours), epochs=[0] * len(ours)))
        for client, watermark, records in part.clients:
            session = self.sessions.open(client, watermark, self.now_ms)
            for batch, indices, shards, versions, results, told in records:
                rows = SessionPart(indices, shards, versions, results or None).rows()
                kept = [row for row in rows if row[1] in ours]
                if kept and batch >= session.watermark:
                    columns = SessionPart.of_rows(kept)
                    self.sessions.remember(client, batch, watermark, *columns[:3], self.now_ms, columns.results)
                    record = session.record(batch)
                    record.results_dropped |= results is False
                    record.noop_results.update((one.index, one) for one in told if one.shard in ours)

    def incarnation_floor(self, shard: int) -> int:
        """Return a version above all of the shard's earlier incarnations and below its current one (SAFETY 33)."""
        born = self.map.shards[shard].created_epoch
        return born << wire.COUNTER_BITS if born > 1 else 0

    def _remember_adopted(self, shard: int, row: Row) -> None:
        """Record the write behind an adopted entry in its client's session, to deduplicate retries (SAFETY 24)."""
        results = None if row.result is None else (row.result,)
        self.sessions.remember(row.client, row.batch, 0, (row.place,), (shard,), (row.version,), self.now_ms, results)
        if row.no_op_results and (session := self.sessions.find(row.client)) is not None:
            session.record(row.batch).noop_results.update((told.index, told) for told in row.no_op_results)

    def send(self, to: Address, message: tuple[Any, ...]) -> None:
        """Queue a message (see `messages`) to a boot id, MANAGER, PUBLISH or a route. `to` also sets the target."""
        self.send_packed(to, KIND_OF[type(message)], packed(message))

    def send_packed(self, to: Address, kind: int, packed: bytes) -> None:
        """Queue a message whose body is already packed."""
        target = 0 if isinstance(to, bytes) else to if to > PUBLISH else self.manager_boot
        header = wire.encode_header(kind, self.map.cluster, self.boot, target, self.map.version)
        self.out.append((to, header + packed))

    def send_reply(self, reply: Reply) -> None:
        """Queue a REPLY with as many of its values as the size limits allow."""
        if self.refuses_writes and reply.writes and (reply.statuses is None or wire.OK in reply.statuses):
            return  # executed before the WAL failed; the client retries or reports an unknown outcome (SAFETY 34)
        if self.reply_bytes > MAX_STEP_REPLY_BYTES and (reply.values or reply.entries):
            reply.withhold()
        reply.truncate()
        body = reply.body(self.now_ms)
        if len(body) > wire.SMALL_BYTES:
            self.reply_bytes += len(body)
        self.send_packed(reply.route, wire.REPLY, body)
        if reply.timing is not None:
            op, key, executed_ms, request_id = reply.timing
            arrived_ms = self.latency.arrivals.pop(request_id, executed_ms)
            self.latency.replied.append((op, len(reply.shards), key, arrived_ms, executed_ms, reply.statuses))

    def stream_to(self, peer: int) -> OutStream:
        """Return the outgoing stream to `peer`, creating it if necessary."""
        stream = self.outgoing.get(peer)
        if stream is None:
            stream = self.outgoing[peer] = OutStream()
        return stream

    def send_batch(self, peer: int, packed: bytes, *, commits: bool = True) -> int:
        """Send `packed` parts as the next batch of the stream to `peer`, and return its sequence number.

        `commits` means that the stream's commit point must wait for this batch. It is false for entries that are
        committed by a commit position instead, such as those that a takeover re-sends.
        """
        stream = self.stream_to(peer)
        seq = stream.next_seq()
        shard_map = self.map
        frame = b"".join(
            (
                wire.encode_header(wire.BATCH, shard_map.cluster, self.boot, peer, shard_map.version),
                wire.STREAM.pack(seq, stream.committed),
                packed,
            )
        )
        if stream.push(frame, self.now_ms):
            self.out.append((peer, frame))
        if commits:
            stream.uncommitted.append(seq)
        elif not stream.uncommitted:
            stream.committed = seq
        return seq

    def orphan_tails(self, shards: Iterable[int]) -> None:
        """Detach the tails of `shards` from the batches in which they arrived.

        A batch is normally released when its sender reports it committed. That report is not valid for a shard whose
        epoch has changed, or is about to change as a refusal shows: an entry that one replica applied and another
        refused would be dropped from the tail although no commit position covers it (SAFETY 6, 17). An orphaned tail is
        released only by a commit position.
        """
        chosen = set(shards)
        tails = self.tails.collect(chosen, self.store.committed.__getitem__)
        self.keep_rows({shard: rows for shard, rows in tails.items() if rows})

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

    def keep_rows(self, tails: dict[int, list[Any]]) -> list[WritesPart]:
        """Keep rows as adopted entries until a commit position covers them, and return them as parts."""
        parts = [
            WritesPart(
                row.client,
                row.batch,
                0,
                (row.place,),
                (shard,),
                (row.version,),
                (row.key,),
                (row.value,),
                None if row.result is None else (row.result,),
                (row.expires_ms,) if row.expires_ms else None,
            )
            for shard, rows in tails.items()
            for row in rows
        ]
        if parts:
            self.tails.keep(ADOPTED, 0, parts)
        return parts

    def prune_tails(self) -> None:
        """Drop the batches in which every entry is covered by a commit position or belongs to a shard no longer
        held.
        """
        committed = self.store.committed
        shards, boot = self.map.shards, self.boot

        def settled(shard: int, version: int) -> bool:
            entry = shards[shard]
            return version <= committed[shard] or (boot not in entry.replicas and boot not in entry.learners)

        self.tails.prune(self.tails.sources(), settled)
