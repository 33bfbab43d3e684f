"""Holds what the roles of one storage node share: identity, clock, map, data, streams, and frames to send.

`NodeState` makes no decisions. The roles (`Primary`, `Backup`, and `Takeovers` in between) read and write it during a turn
of the node. Nothing in it outlives the process, and it reads no clock: `now_ms` is what the host read after it had
drained its sockets (SAFETY 11).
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
        """Boot id of the manager that was heard last. Frames to it name it, so that its successor recognises old
        ones."""
        self.store = Store(settings.shards)
        self.sessions = Sessions(settings.session_ttl_ms)
        self.tails = Tails()
        self.reusable = ReusableValues()
        self.tombstones = Tombstones(settings.tombstone_ms)
        self.clock = ClusterClock(settings.drift_margin)
        self.history = History(settings.history_bytes)
        self.limit_bytes = 0
        """Memory limit of the entries held here; 0: no limit. It binds this node as a primary: as a backup it takes all
        it is sent."""
        self.overflow = Overflow(self.store)
        self.set_limit(limit_bytes)
        self.disk_full = False
        """Whether the disk of the log is nearly full. Then writes are refused here, like those without memory. The host
        sets it."""
        self.disk_trouble = ""
        """The state of the WAL: "" (fine), "full" (writes are refused for lack of space), "failed" (it cannot be
        written, so data is in memory only) or "rewriting". Set by `Node.report_disk`."""
        self.refuses_writes = False
        """Whether no write may be acknowledged here: that would promise a disk which the node does not have."""
        self.leases = Leases(settings.lease_ms)
        self.grants = LeaseGrants()
        self.outgoing: dict[int, OutStream] = {}
        self.incoming: dict[int, InStream] = {}
        self.out: list[tuple[Address, bytes]] = []
        """Frames to send at the end of the step, in order."""
        self.reply_bytes = 0
        """Of the long replies in it."""
        self.tick_due = True
        """Whether the end of this turn, or of the next, must run the `tend` of all roles before it is due: something
        has happened, or may happen with the next frame."""
        self.wal_records: list[WalRecord] | None = [] if has_wal else None
        """What has to be written down before the frames of this turn leave (SAFETY 34); None: there is no log."""
        self.wal_appends = 0
        """How many turns have had notes."""
        self.wal_synced = 0
        """The notes of so many turns are on the disk. The host sets it."""
        self.must_sync = False
        """Whether somebody waits for the notes of this turn to be there. The host resets it."""
        self.latency = LatencyStats()
        self.rejections = Rejections()
        self.secrets = 0
        """As in `Load`. The host sets it."""
        self.usage = Load()
        """What only the host can measure. It sets this before a turn."""
        self.operations = 0
        self.busy_until_ms = float("-inf")
        """Fills are throttled until this time: clients have kept this node busy a moment ago."""
        self.fill_keys = self.fill_bytes = self.fill_left_keys = 0
        self.expired = self.evicted = self.refused = self.lag_us = 0
        """Entries expired and evicted here, writes refused for want of memory, and how late expiries are."""
        self.counters: Counter[str] = Counter()
        """How often each of the protocol's rarer paths ran; for status, and for the simulator's summary."""

    def set_limit(self, limit_bytes: int | None) -> None:
        """Set the memory limit; None: that of the settings."""
        self.limit_bytes = self.settings.memory_limit_bytes if limit_bytes is None else limit_bytes
        self.overflow.set_limit(self.limit_bytes if self.settings.overflow == "disk" and self.has_wal else 0)

    @property
    def cluster_ms(self) -> int:
        """Cluster time of this turn; 0: not known yet."""
        return self.clock.at(self.now_ms)

    @property
    def used_bytes(self) -> int:
        """What counts against the memory limit."""
        return self.store.bytes + self.overflow.overhead_bytes

    def load(self) -> Load:
        """The load that this node reports in its heartbeat."""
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
        """Apply outcomes, on any replica, to the store, the sessions, and the history."""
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
        """Take entries from the log."""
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
        """Apply rows of a tail that a takeover re-sends, if they are new here (SAFETY 16)."""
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
        """Take a chunk of a copy that is being made (SAFETY 21)."""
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
        """A fill has ended: its primary asks when all of it is on the disk (SAFETY 34)."""
        stream.seal = stream.received, self.wal_appends + 1
        self.must_sync = True

    def synced_seq_of(self, stream: InStream | None) -> int:
        """The last end of a fill in this stream that is on the disk with all before it; 0: none."""
        if stream is None or (self.wal_records is not None and stream.seal[1] > self.wal_synced):
            return 0
        return stream.seal[0]

    def clear_shards(self, shards: AbstractSet[int]) -> None:
        """Clear the copies of `shards`: entries, tombstones, what sessions say of them, and tails (SAFETY 20)."""
        if self.wal_records is not None:
            self.wal_records.append(ShardsCleared(sorted(shards)))
        for shard in shards:
            self.store.clear(shard)
            self.history.begin(shard, self.incarnation_floor(shard))
        self.sessions.forget(shards)
        self.tails.forget(shards)

    def advance_position(self, shard: int, position: int) -> None:
        """Begin a copy at this position: the history goes on from there (SAFETY 21)."""
        if self.wal_records is not None:
            self.wal_records.append(Positions([shard], [position]))
        self.store.positions[shard] = max(self.store.positions[shard], position)

    def record_results(self, part: NoOpResultsPart) -> None:
        """Remember the answers of operations that changed nothing, on any replica."""
        if self.wal_records is not None:
            self.wal_records.append(part)
        self.sessions.record_results(part, self.now_ms)

    def import_sessions(self, part: SessionsPart, ours: AbstractSet[int]) -> None:
        """Take the sessions of another replica, as far as they concern the shards `ours` (SAFETY 23)."""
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
        """A version above all that the shard had before it was last created empty, and below all since (SAFETY 33)."""
        born = self.map.shards[shard].created_epoch
        return born << wire.COUNTER_BITS if born > 1 else 0

    def _remember_adopted(self, shard: int, row: Row) -> None:
        """Remember the write that made an adopted entry (SAFETY 24)."""
        results = None if row.result is None else (row.result,)
        self.sessions.remember(row.client, row.batch, 0, (row.place,), (shard,), (row.version,), self.now_ms, results)
        if row.no_op_results and (session := self.sessions.find(row.client)) is not None:
            session.record(row.batch).noop_results.update((told.index, told) for told in row.no_op_results)

    def send(self, to: Address, message: tuple[Any, ...]) -> None:
        """Queue one message (`messages`). `to` is a boot id, MANAGER, PUBLISH or a route; the header's target follows
        from it."""
        self.send_packed(to, KIND_OF[type(message)], packed(message))

    def send_packed(self, to: Address, kind: int, packed: bytes) -> None:
        """Queue one message whose body is packed already."""
        target = 0 if isinstance(to, bytes) else to if to > PUBLISH else self.manager_boot
        header = wire.encode_header(kind, self.map.cluster, self.boot, target, self.map.version)
        self.out.append((to, header + packed))

    def send_reply(self, reply: Reply) -> None:
        """Queue a REPLY, with as many of its values as there is room for."""
        if self.refuses_writes and reply.writes and (reply.statuses is None or wire.OK in reply.statuses):
            return  # executed before the disk failed: the client retries, or reports an unknown outcome (SAFETY 34)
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
        """The outgoing stream to `peer`."""
        stream = self.outgoing.get(peer)
        if stream is None:
            stream = self.outgoing[peer] = OutStream()
        return stream

    def send_batch(self, peer: int, packed: bytes, *, commits: bool = True) -> int:
        """Send `packed` parts as the next batch of the stream to `peer`; returns its sequence number.

        `commits`: the batch holds entries that the stream's commit point has to wait for. (Entries that a takeover
        re-sends are committed by a commit position instead.)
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
        """Keep the tails of `shards` apart from the batches in which they came.

        A batch is released when its sender says that it is committed. For a shard whose epoch has changed (or is about
        to, as a refusal shows) this no longer counts: an entry that one member applied and another refused would be
        forgotten here, although no commit position covers it (SAFETY 6, 17). Stranded entries are released only by a
        commit position.
        """
        chosen = set(shards)
        tails = self.tails.collect(chosen, self.store.committed.__getitem__)
        self.keep_rows({shard: rows for shard, rows in tails.items() if rows})

    def tails_of(self, shards: Iterable[int]) -> dict[int, list[Row]]:
        """Return the entries of `shards` that are not known to be committed, for other members of their sets."""
        tails = self.tails.collect(set(shards), self.store.committed.__getitem__)
        for shard, rows in tails.items():
            batches = set()
            for place, row in enumerate(rows):
                if (row.client, row.batch) not in batches:
                    batches.add((row.client, row.batch))
                    rows[place] = row._replace(
                        no_op_results=self.sessions.noop_results_of(row.client, row.batch, shard)
                    )
        return tails

    def keep_rows(self, tails: dict[int, list[Any]]) -> list[WritesPart]:
        """Keep rows as adopted entries until a commit position covers them. Returns them as parts."""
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
        """Drop batches whose every entry is covered by a commit position, or of a shard no longer held here."""
        committed = self.store.committed
        shards, boot = self.map.shards, self.boot

        def settled(shard: int, version: int) -> bool:
            entry = shards[shard]
            return version <= committed[shard] or (boot not in entry.replicas and boot not in entry.learners)

        self.tails.prune(self.tails.sources(), settled)
