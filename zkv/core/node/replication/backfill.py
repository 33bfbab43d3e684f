"""Create new replicas: a primary copies its shards to their learners while it serves them (SAFETY 20-23).

The map lists a shard's learners under an epoch. When the primary activates the shard under that epoch, all of its
entries are committed. From then on the learner is *subscribed*: its stream carries every batch that the backups
receive. The backfill uses the same stream, so it is ordered with the writes. It has four phases:

1. *Sessions*: the primary sends its client sessions, including watermarks, and then the shard's watch history, so that
   watches can continue at the new replica.
2. *Chunks*: the primary sends the entries, including tombstones, as they are when each chunk is built. A key that is
   written between two chunks arrives through the subscription, and the learner keeps the newer version. Entries that a
   returning node still has are left out (`catch_up`).
3. *Join*: the learner has acknowledged every chunk and grants leases. Its acknowledgements are now required for
   commits, so the commit point cannot outrun a slightly slower learner and the backfill finishes even under load.
4. *Report*: the learner has acknowledged everything up to the commit point. The primary reports this until the manager
   replies, and never retracts the report. The manager makes the learner an in-sync replica in the next epoch.

Any change of the shard's epoch aborts the backfill, and the next one starts from the beginning.

Backfills are throttled. Only a few chunks per learner may be in flight, and the total rate is limited to
`fill_bytes_per_s`. While clients keep the node busy, backfills follow `pacing` like all background work. The shards of
one learner are sent sequentially, and different learners take turns. A learner whose disk is filling up limits in each
grant what it is sent, and the backfill waits while that limit is 0.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, count, islice, repeat
from math import inf
from typing import Any, Final

from zkv.core import features
from zkv.core.columns import rows_where
from zkv.core.node.entries import ABSENT, columns_of
from zkv.core.node.pacing import Pace
from zkv.core.node.replication.backfill_reports import BackfillReports
from zkv.core.node.replication.difference import Difference, Offers, count_within
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.pins import PinExport
from zkv.core.node.replication.primary import Primary
from zkv.core.node.sizes import size_of_all
from zkv.core.node.state import NodeState
from zkv.core.node.storage.contents import TableView
from zkv.core.node.storage.copies import TableCopy
from zkv.core.node.storage.watch_pins import Event
from zkv.core.protocol.messages import (
    BackfillPart,
    BatchRecord,
    Digests,
    HistoryPart,
    Session,
    SessionsPart,
    UnwantedPart,
    packed_parts,
)

CHUNK_BYTES: Final = 256 * 1024
"""The most memory that the keys and values of a chunk take. A single entry may exceed it."""
CHUNK_ENTRIES: Final = 1024
"""Maximum number of entries in a chunk, or of session results examined for one batch."""
SLICE_COST: Final = 2560
"""The work in a full slice (see `pacing`). Sending an entry costs 1. Chunks shrink in proportion to the slices."""
BATCH_COST: Final = 32
BYTES_PER_COST: Final = 512
"""Each batch adds `BATCH_COST`, and 1 for this many bytes."""
WINDOW_CHUNKS: Final = 4
"""Unacknowledged chunks allowed per learner, besides those that cover the round trip. A busy node allows one."""
BURST_MS: Final = 20.0
"""Unused bandwidth accumulates for at most this long."""


class Backfill:
    """The backfill of one group's shards to one learner. Shards that joined the group together form a *round*."""

    __slots__ = (
        "all_sent",
        "copy",
        "difference",
        "group",
        "history_batches",
        "in_flight",
        "joined",
        "keys",
        "last_seq",
        "learner",
        "next_keys",
        "offers",
        "pending_keys",
        "remaining_keys",
        "reported",
        "sealed",
        "sent",
        "session_rows",
        "shard",
        "shards",
    )

    def __init__(self, group: ReplicaGroup, learner: int, offers: Offers) -> None:
        self.group = group
        self.offers = offers
        self.learner = learner
        self.sent: set[int] = set()
        """The shards that have been sent or are part of the current round."""
        self.shards: deque[int] = deque()
        """The shards of this round that remain to be sent."""
        self.session_rows: Iterator[tuple[Session, int]] = iter(())
        """The sessions that remain to be sent in this round; see `Backfills._iter_sessions`."""
        self.history_batches: Iterator[bytes] = iter(())
        """The watch history that remains to be sent in this round; see `Backfills._iter_history`."""
        self.shard = -1
        """The shard that is being sent, or -1. `keys` yields its remaining keys."""
        self.keys: Iterator[Any] = iter(())
        self.copy: TableCopy | None = None
        """The copy from which `keys` reads, which is not possible before it is complete."""
        self.difference: Difference | None = None
        """The comparison of that shard with the learner's offer, until all unwanted entries have been named."""
        self.next_keys: list[Any] = []
        """Keys that were taken from `keys`, but did not fit into the last chunk."""
        self.pending_keys: list[Any] = []
        """The keys of the next chunk, while some of their values are being read from disk."""
        self.remaining_keys = 0
        """Approximate number of entries that remain to be sent in this round."""
        self.sealed = True
        """Whether the batch that ends this round was sent. It makes the learner sync its WAL (SAFETY 34)."""
        self.all_sent = False
        """Whether the last attempt to build a chunk found nothing left to send."""
        self.in_flight: deque[int] = deque()
        """The sequence numbers of the unacknowledged chunks."""
        self.last_seq = 0
        """The newest batch that the learner must have: the last chunk, or the batch with the shards' activation."""
        self.joined = False
        """Whether commits require the learner's acknowledgements (phase 3)."""
        self.reported = False
        """Whether the backfill is complete and its report to the manager has been queued (phase 4)."""

    def remove_shards(self, shards: AbstractSet[int]) -> None:
        """Forget that `shards` were sent. If they return to the group, they are sent again from the start."""
        self.sent -= shards
        self.shards = deque(shard for shard in self.shards if shard not in shards)
        if self.shard in shards:
            self.shard = -1
            self.copy = None
            self.keys = iter(())
            self.pending_keys = []
            self.difference = None
            self.next_keys = []
        self.offers.forget(shards)
        self.sealed = False  # the final chunk may have been refused along with these shards


class Backfills:
    """The backfills that one node runs as a primary."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self.running: dict[tuple[ReplicaGroup, int], Backfill] = {}
        self._budget_bytes = 0.0
        self._refilled_ms = 0.0
        self._pace = Pace(state, state.client_load)
        self._slice_cost = 0
        """The work since the last rest."""
        self._slices = 0
        self._due_ms = inf
        """When to continue with a backfill that this tick has left waiting for something other than a frame."""
        self._tokens = count(1)
        self.reports = BackfillReports(state)

    def on_digests(self, learner: int, reply: Digests) -> None:
        """Record which entries a learner already has."""
        for backfill in self.running.values():
            if backfill.learner == learner:
                backfill.offers.record(reply)

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def tick(self) -> float:
        """Advance every backfill and report the finished ones to the manager. Return the time of the next tick.

        Call this after the step's batches have been flushed.
        """
        return min(self._advance(), self.reports.tick())

    def _advance(self) -> float:
        if not self.running and not any(group.learners for group in self.primary.groups):
            return float("inf")
        self.state.timer.request()  # any acknowledgement may make room for the next chunk
        self._sync_with_groups()
        self._refill_budget()
        if self._pace.is_due:
            self._due_ms = inf
            self._run_slice()
        else:
            self._due_ms = self._pace.due_ms
        for backfill in self.running.values():
            self._promote(backfill)
        self.state.stats.fill_left_keys = sum(backfill.remaining_keys for backfill in self.running.values())
        if self._budget_bytes > 0:
            return self._due_ms
        return self.state.now_ms + 1.0 - self._budget_bytes / self._rate()

    def _run_slice(self) -> None:
        """Send chunks until the windows are full or the slice is over. Each slice begins with another learner."""
        learners: dict[int, list[Backfill]] = defaultdict(list)
        for backfill in self.running.values():
            learners[backfill.learner].append(backfill)
        turns = deque(learners.values())
        turns.rotate(self._slices)
        for backfills in turns:
            self._send_chunks(backfills)
        if not self._has_time:
            self._slices += 1
            self._slice_cost = 0
            self._pace.begin(writes=True)
            self._due_ms = self._pace.due_ms

    def _sync_with_groups(self) -> None:
        """Start a backfill for each learner of a new group, and drop the backfills of dissolved groups."""
        groups = self.primary.groups
        for key in [key for key in self.running if key[0] not in groups]:
            del self.running[key]
        for group in groups:
            for learner in group.learners:
                if (group, learner) not in self.running:
                    self.running[group, learner] = Backfill(group, learner, Offers(self.state, learner, self._tokens))
                    self.state.counters["backfills started"] += 1

    def _refill_budget(self) -> None:
        """Add the bandwidth accrued since the last call to the budget. The budget is negative after an overshoot."""
        state = self.state
        rate = self._rate()
        earned = rate * (state.now_ms - self._refilled_ms)
        self._refilled_ms = state.now_ms
        self._budget_bytes = min(self._budget_bytes + earned, rate * BURST_MS)

    def _rate(self) -> float:
        """Return the rate limit in bytes per millisecond."""
        return self.state.settings.fill_bytes_per_s / 1000

    @property
    def _has_time(self) -> bool:
        return self._slice_cost < self.state.client_load.slice_of(SLICE_COST)

    @property
    def _chunk_entries(self) -> int:
        return self.state.client_load.slice_of(CHUNK_ENTRIES)

    @property
    def _chunk_bytes(self) -> int:
        """The size of a chunk. A low rate limit suggests a slow link, on which writes would wait behind large ones."""
        return self.state.client_load.slice_of(min(CHUNK_BYTES, self.state.settings.fill_bytes_per_s // 4))

    def _send_chunks(self, backfills: Iterable[Backfill]) -> None:
        """Send as many chunks as the window and the budget allow. All `backfills` must have the same learner."""
        rtt_ms = 0.0
        for backfill in backfills:
            stream = self.state.peers.stream_to(backfill.learner)
            rtt_ms = stream.round_trip.estimate_ms
            while backfill.in_flight and backfill.in_flight[0] <= stream.acked:
                backfill.in_flight.popleft()
        in_flight = sum(len(backfill.in_flight) for backfill in backfills)
        least = WINDOW_CHUNKS
        if self.state.client_load.is_busy:
            # Writes wait behind the chunks in their stream. The measured time includes that queue and would enlarge it.
            least = 1
            rtt_ms = min(rtt_ms, self.state.settings.round_trip_ms)
        window = least + int(self._rate() * rtt_ms / CHUNK_BYTES)
        for backfill in backfills:
            stream = self.state.peers.stream_to(backfill.learner)
            while True:
                # If batches are waiting, the link is slower than the rate. Further chunks would only queue in the
                # stream, which has to deliver them even if the backfill is aborted.
                allowed = least if stream.waiting else window
                if in_flight >= allowed or self._budget_bytes <= 0:
                    break
                if not self.state.peers.has_disk_room(backfill.learner):
                    break
                packed = self._next_chunk(backfill)
                if not packed:
                    break
                backfill.last_seq = self.state.peers.send_batch(backfill.learner, packed, commits=False)
                backfill.in_flight.append(backfill.last_seq)
                self._slice_cost += BATCH_COST + len(packed) // BYTES_PER_COST
                in_flight += 1
                self._budget_bytes -= len(packed)
                self.state.peers.backfilled_bytes[backfill.learner] += len(packed)
                self.state.stats.fill_bytes += len(packed)
                self.state.counters["chunks sent"] += 1

    # --- building batches ---------------------------------------------------------------------------------------------

    def _next_chunk(self, backfill: Backfill) -> bytes | None:
        """Return the next batch of a backfill, empty bytes if it is not ready yet, or None if all have been sent."""
        while self._has_time:
            sessions = self._next_sessions_batch(backfill)
            if sessions:
                return sessions
            past = next(backfill.history_batches, None)
            if past:
                return past
            if past is not None:
                continue  # that part of the history has no events of these shards
            if backfill.shard in backfill.group.shards:
                chunk = self._next_of_shard(backfill)
                if chunk is not None:
                    return chunk
            if backfill.shards:
                if not self._begin_shard(backfill):
                    break
            elif not self._begin_round(backfill):
                backfill.remaining_keys = 0
                backfill.all_sent = True
                if backfill.sealed:
                    return None
                return self._seal(backfill)
        return b""

    def _seal(self, backfill: Backfill) -> bytes:
        """Return the batch that ends a round, in which a chunk without entries marks each copy as complete."""
        backfill.sealed = True
        return self._empty_chunks(sorted(backfill.group.shards))

    def _empty_chunks(self, shards: Iterable[int]) -> bytes:
        entries = self.state.map.shards
        return packed_parts([BackfillPart(shard, entries[shard].epoch, (), (), (), ()) for shard in shards])

    def _begin_round(self, backfill: Backfill) -> bool:
        """Start a round with the shards that have not been sent. Return False if there are none."""
        fresh = sorted(backfill.group.shards - backfill.sent)
        if not fresh:
            return False
        # The subscription starts at the activation batch, which is already sent: a tick flushes before backfills.
        backfill.last_seq = self.state.peers.stream_to(backfill.learner).last_seq
        backfill.all_sent = backfill.sealed = False
        backfill.sent.update(fresh)
        backfill.shards.extend(fresh)
        backfill.session_rows = self._iter_sessions(backfill)
        # Use the current epochs, so that the learner refuses the history of a shard that changes before it is sent.
        backfill.history_batches = self._iter_history(fresh, [self.state.map.shards[shard].epoch for shard in fresh])
        backfill.shard = -1
        backfill.remaining_keys = sum(self.state.storage.store.counts_in(fresh))
        return True

    def _begin_shard(self, backfill: Backfill) -> bool:
        """Move to the next shard of the round. Return False if the learner's offer for it has not arrived yet."""
        storage = self.state.storage
        offer: Sequence[int] | None = ()
        if features.CATCH_UP in self.state.used_features:
            offer = backfill.offers.take(backfill.shards)
        if offer is None:
            self._due_ms = min(self._due_ms, backfill.offers.due_ms)
            return False
        backfill.shard = backfill.shards.popleft()
        backfill.copy = storage.store.copier.copy_keys(backfill.shard)
        backfill.keys = backfill.copy.take_keys()
        backfill.next_keys = []
        backfill.difference = Difference(storage, backfill.shard, backfill.keys, offer) if offer else None
        return True

    def _next_of_shard(self, backfill: Backfill) -> bytes | None:
        """Return the next batch of the current shard, empty bytes if it is not ready yet, or None at the end."""
        assert backfill.copy is not None
        if not backfill.copy.is_complete:
            self._due_ms = self.state.now_ms
            return b""
        difference = backfill.difference
        if difference is None:
            return self._next_entries_batch(backfill)
        for cost in difference.work:
            self._slice_cost += cost
            if not self._has_time:
                return b""
        indices = difference.unwanted[-self._chunk_entries :]
        del difference.unwanted[-self._chunk_entries :]
        self._slice_cost += len(indices)
        is_last = not difference.unwanted
        if is_last:
            backfill.difference = None
            backfill.keys = iter(difference.lacking)
            backfill.remaining_keys -= backfill.copy.count - len(difference.lacking)
            self.state.counters["offers compared"] += 1
        epoch = self.state.map.shards[backfill.shard].epoch
        return packed_parts([UnwantedPart(backfill.shard, epoch, indices, is_last)])

    def _next_sessions_batch(self, backfill: Backfill) -> bytes | None:
        """Return the next batch of sessions, or None. The watermark and records of each row are read together."""
        rows = []
        examined = 0
        most = self._chunk_entries
        for row, cost in backfill.session_rows:
            rows.append(row)
            examined += cost
            if examined >= most:
                break
        self._slice_cost += examined
        if not rows:
            return None
        shards = sorted(backfill.group.shards)
        epochs = [self.state.map.shards[shard].epoch for shard in shards]
        return packed_parts([SessionsPart(shards, epochs, rows)])

    def _iter_sessions(self, backfill: Backfill) -> Iterator[tuple[Session, int]]:
        """Yield each client's session as one or more rows, each with the number of operations examined for it.

        A session may hold many thousands of operations, so a row ends with the record that reaches `CHUNK_ENTRIES`.
        Each row reflects the session at the time it is yielded. Records added in the meantime reach the learner through
        its subscription.
        """
        for client in self.state.storage.sessions.clients():
            session = self.state.storage.sessions.find(client)
            if session is None:
                continue
            records: list[BatchRecord] = []
            examined = 1
            for batch in list(session.records):
                record = session.records.get(batch)
                if record is None:
                    continue  # the watermark has passed this batch in the meantime
                examined += len(record)
                records += record.export(batch, backfill.group.shards)
                if examined >= CHUNK_ENTRIES:
                    yield Session(client, session.watermark, records), examined
                    records = []
                    examined = 1
            yield Session(client, session.watermark, records), examined

    def _iter_history(self, shards: list[int], epochs: list[int]) -> Iterator[bytes]:
        """Yield batches with the watch history of `shards` from before the learner subscribed under `epochs`.

        Empty bytes stand for a part of the history that has no events of these shards.
        """
        history = self.state.storage.history
        head = shards, epochs, list(map(history.floor, shards))
        store = self.state.storage.store
        snapshot = history.export(shards)
        if not history.pins.by_prefix:
            yield from self._iter_events(head, snapshot, store.committed)
            return
        pins = PinExport(self.state, shards, epochs)
        yield from (packed_parts([part]) for part in pins.parts())
        # The learner may have dropped the writes since its subscription before it had the pins.
        yield from self._iter_events(head, chain(pins.events(), snapshot), store.positions)
        yield packed_parts([pins.end()])

    def _iter_events(
        self, head: Sequence[list[int]], portions: Iterable[tuple[list[tuple[int, Event]], int]], upto: dict[int, int]
    ) -> Iterator[bytes]:
        """Yield batches with the events up to a version in each shard. `head` has the shards, epochs and floors."""
        shards = head[0]
        rows: list[tuple[int, Event]] = []
        examined = size = 0
        for some, cost in portions:
            rows += [(shard, event) for shard, event in some if event.version <= upto[shard]]
            examined += cost
            size += size_of_all([event.key for _, event in some]) + size_of_all([event.value for _, event in some])
            if examined >= self._chunk_entries or size >= self._chunk_bytes:
                self._slice_cost += examined
                are_named = list(map({shard for shard, _ in rows}.__contains__, shards))  # the last batch names all
                yield _history_part(rows_where(are_named, *head), rows) if rows else b""
                rows = []
                examined = 0
                size = 0
        yield _history_part(head, rows)

    def _next_entries_batch(self, backfill: Backfill) -> bytes | None:
        """Return the next chunk of the current shard, empty bytes if it is not ready yet, or None at the end."""
        table = self._present_entries(backfill)
        chosen = backfill.pending_keys or self._choose_keys(backfill, table)
        found = {}
        for key in chosen:
            entry = table.get(key)
            if entry is not None:
                found[key] = entry
        entries = self.state.storage.overflow.load_values(list(found.values()))
        if entries is None:
            backfill.pending_keys = chosen
            return b""
        backfill.pending_keys = []
        keys = list(found)
        if not chosen:
            return None
        if not keys:  # the chosen keys are gone, but others may follow
            self._due_ms = self.state.now_ms
            return b""
        self.state.stats.fill_keys += len(keys)
        epoch = self.state.map.shards[backfill.shard].epoch
        versions, values, expiries = columns_of(entries)
        return packed_parts([BackfillPart(backfill.shard, epoch, keys, versions, values, expiries)])

    def _present_entries(self, backfill: Backfill) -> TableView:
        """Return the entries of the current shard. A chunk has them as they are when it is built (SAFETY 21)."""
        return self.state.storage.store.view(backfill.shard)

    def _choose_keys(self, backfill: Backfill, table: TableView) -> list[Any]:
        """Return as many of the shard's remaining keys as fit into a chunk. The list is empty only at the end."""
        keys = backfill.next_keys or list(islice(backfill.keys, self._chunk_entries))
        entries = list(map(table.get, keys, repeat(ABSENT)))
        number, _ = count_within(self.state.storage, keys, entries, self._chunk_bytes)
        backfill.next_keys = keys[number:]
        backfill.remaining_keys -= number
        self._slice_cost += number
        return keys[:number]

    # --- promotion to replica -----------------------------------------------------------------------------------------

    def _promote(self, backfill: Backfill) -> None:
        """Move a backfill to the join phase and then to the report phase, if it is ready for them (SAFETY 22)."""
        state = self.state
        group = backfill.group
        acked = state.peers.stream_to(backfill.learner).acked
        complete = backfill.all_sent and group.shards <= backfill.sent and acked >= backfill.last_seq
        if complete and not backfill.joined and self.has_grant(backfill):
            backfill.joined = True
            self.primary.join(group, backfill.learner)
        if not backfill.joined or backfill.reported:
            return
        if self.is_caught_up(backfill, acked) and self.is_durable(backfill):
            backfill.reported = True
            state.counters["backfills reported"] += 1
            self.reports.add(backfill.learner, backfill.group.shards)

    def has_grant(self, backfill: Backfill) -> bool:
        """Return whether the learner has given a grant, and knows whether clients cache its shards (SAFETY 11, 65)."""
        peers = self.state.peers
        until_ms = peers.leases.until_ms((backfill.learner,), backfill.group.changed)
        notices = peers.cache_notices
        if notices.is_sending:
            return notices.is_confirmed(until_ms)
        return until_ms > self.state.now_ms

    def is_caught_up(self, backfill: Backfill, acked: int) -> bool:
        """Return whether the learner has acknowledged every batch up to the commit point."""
        group = backfill.group
        committed_seq = group.committed_seqs[group.receivers.index(backfill.learner)]
        return acked >= max(backfill.last_seq, committed_seq)

    def is_durable(self, backfill: Backfill) -> bool:
        """Return whether the learner has synced the whole backfill to its WAL, or has no WAL (SAFETY 34)."""
        return self.state.peers.stream_to(backfill.learner).synced_seq >= backfill.last_seq

    def awaits_sync(self, learner: int) -> bool:
        """Return whether a report is waiting for `learner` to sync its WAL."""
        waiting = (
            backfill for backfill in self.running.values() if backfill.learner == learner and not backfill.reported
        )
        return any(backfill.joined and not self.is_durable(backfill) for backfill in waiting)

    def report_again(self) -> None:
        """Repeat all reports, because the manager has restarted."""
        for backfill in self.running.values():
            if backfill.reported:
                self.reports.add(backfill.learner, backfill.group.shards)

    def abandon(self, shards: Iterable[int]) -> None:
        """Forget what was sent and reported for `shards`, because their epoch has changed.

        A shard may return to the same group after the learner has discarded its copy, and must then be sent again in
        full (SAFETY 20).
        """
        gone = set(shards)
        for backfill in self.running.values():
            backfill.remove_shards(gone)
        self.reports.forget(gone)


def _history_part(head: Sequence[Sequence[int]], rows: list[tuple[int, Event]]) -> bytes:
    shards, epochs, floors = head
    if not rows:
        return packed_parts([HistoryPart(shards, epochs, floors, (), (), b"", (), (), ())])
    of, events = zip(*rows, strict=True)
    versions, kinds, keys, values, expiries = zip(*events, strict=True)
    return packed_parts([HistoryPart(shards, epochs, floors, of, versions, bytes(kinds), keys, values, expiries)])
