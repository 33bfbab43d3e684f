"""Makes new copies: a primary fills the learners of its shards while it serves them (SAFETY 20-23).

Theory of operation. The map names a shard's learners under an epoch. When the primary has activated the shard under
that epoch, nothing in it is uncommitted. From then on a learner is sent all that the backups are sent, in its numbered
stream (*subscribe first*). The following is sent in the same stream, and so in order with the writes:

1. *Sessions*: what this primary remembers of its clients, watermarks included; and the shard's *history*, so that
   watches can go on at the new copy.
2. *Chunks*: the entries, tombstones included, as they are when the chunk is made. A key that is written between two
   chunks comes by the subscription; the learner keeps whatever is newer.
3. *Join*: every chunk is acknowledged and the learner grants leases. From here on its acknowledgements are required, so
   the commit point cannot run away from a slightly slower learner, and the fill ends even under steady load.
4. *Report*: the learner has acknowledged everything up to the commit point. The primary reports this until the manager
   answers. The manager makes the learner a member of the set with the next epoch. The report is never taken back.

Any change of the shard's epoch ends the fill; the next one starts from empty.

Fills are throttled: a few chunks to one learner may be in flight, and all together keep to `fill_bytes_per_s`. While
clients keep the node busy, fills use only what is left (like LEDBAT, RFC 6817): chunks are small, each late
acknowledgement lowers the rate, down to a minimum, and each one in time raises it. Shards of a learner are filled one
after the other, learners side by side.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from itertools import islice
from typing import Any, Final

from zkv.core.node.replication.backfill_reuse import replace_with_digests
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.watch_history import Event
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import StoredEntry, columns_of, size_of_stored, spilled_length
from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import (
    BackfillPart,
    BatchRecord,
    Filled,
    HistoryPart,
    Offer,
    Session,
    SessionsPart,
    packed_parts,
)

CHUNK_BYTES: Final = 64 * 1024
"""Keys and values of a chunk, unless one entry alone is longer."""
CHUNK_ENTRIES: Final = 512
"""Entries of a chunk, or remembered operations examined for one."""
BUSY_CHUNK_DIVISOR: Final = 4
"""While clients keep the node busy, chunks are this many times smaller: clients wait while one is made or applied."""
WINDOW_CHUNKS: Final = 4
"""Chunks to one learner that may be unacknowledged, besides those that a long round trip needs."""
ENTRY_BYTES: Final = 16
"""What an entry costs beside its key and value."""
MIN_RATE_DIVISOR: Final = 32
"""However busy the nodes are, fills get at least `fill_bytes_per_s / FLOOR_PART`, so that every copy is completed."""
DELAY_MS: Final = 4.0
"""A chunk is late if its acknowledgement takes longer than this and a round trip."""
BACK_OFF: Final = 0.8
SPEED_UP: Final = 1.03
"""The rate is multiplied by `BACK_OFF` for each late chunk, and by `SPEED_UP` for any other. It settles where about one
in eight is late."""
BURST_MS: Final = 20.0
"""Unused bandwidth is saved up for this long."""
REPORT_LIMIT: Final = 8192
REPORT_MS: Final = 200.0
"""Interval at which reports are repeated until the manager has acknowledged them."""


class Backfill:
    """One learner of one group, on its way to being in sync."""

    __slots__ = (
        "all_sent",
        "group",
        "history_batches",
        "in_flight",
        "joined",
        "keys",
        "last_seq",
        "learner",
        "pending_keys",
        "remaining_keys",
        "reported",
        "sealed",
        "sent",
        "session_rows",
        "shard",
        "shards",
    )

    def __init__(self, group: Group, learner: int) -> None:
        self.group = group
        self.learner = learner
        self.sent: set[int] = set()
        """Shards that are sent, or being sent."""
        self.shards: deque[int] = deque()
        """Shards of this round still to be sent."""
        self.session_rows: Iterator[tuple[Session, int]] = iter(())
        """What is still to be sent of sessions, for the shards of this round; see `_pieces`."""
        self.history_batches: Iterator[bytes] = iter(())
        """What is still to be sent of the history of these shards; see `_past`."""
        self.shard = -1
        """The shard being sent, with its remaining `keys`."""
        self.keys: Iterator[Any] = iter(())
        self.pending_keys: list[Any] = []
        """Keys of the next chunk, while some of their values are being read."""
        self.remaining_keys = 0
        """About how many entries of this round are still to be sent."""
        self.sealed = True
        """Whether the learner was asked to have all of this round on its disk before it answers (SAFETY 34)."""
        self.all_sent = False
        """Whether nothing was left to send when a chunk was last made."""
        self.in_flight: deque[tuple[int, float]] = deque()
        """(sequence number, when it was sent) of chunks under way."""
        self.last_seq = 0
        """The newest batch that the learner must have: the last chunk, or the batch with the shards' activation."""
        self.joined = False
        self.reported = False

    def remove_shards(self, shards: AbstractSet[int]) -> None:
        """Forget that these were sent. If they come back they are sent again, from the start."""
        self.sent -= shards
        self.shards = deque(shard for shard in self.shards if shard not in shards)
        if self.shard in shards:
            self.shard, self.keys, self.pending_keys = -1, iter(()), []
        self.sealed = False  # the end may have been refused with them


class Backfills:
    """All fills of one node, as a primary."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self.running: dict[tuple[Group, int], Backfill] = {}
        self._budget_bytes = 0.0
        self._refilled_ms = 0.0
        self._busy_rate_fraction = 1 / MIN_RATE_DIVISOR
        """Part of `fill_bytes_per_s` that is used while clients keep the node busy."""
        self._unreported: dict[int, dict[int, int]] = defaultdict(dict)
        """learner -> shard -> epoch of reports that the manager has not acknowledged."""
        self._reported_ms = float("-inf")
        self._offers: dict[int, dict[int, set[int]]] = {}
        """shard -> learner -> digests of the values that it has (`remnants`), under the present epoch."""

    def on_offer(self, learner: int, offer: Offer) -> None:
        """Note values that need not be sent."""
        entry = self.state.map.shards[offer.shard]
        if entry.epoch == offer.epoch and entry.primary == self.state.boot and learner in entry.learners:
            self._offers.setdefault(offer.shard, {})[learner] = set(offer.digests)

    # --- a turn ----------------------------------------------------------------------------------------------------

    def tick(self) -> float:
        """Advance every fill, after all batches of the turn were sent, and report filled learners to the manager.
        Return when this must run next."""
        due_ms = self._advance()
        self._send_reports()
        return min(due_ms, self._reported_ms + REPORT_MS) if self._unreported else due_ms

    def _advance(self) -> float:
        if not self.running and not any(group.learners for group in self.primary.groups):
            return float("inf")
        self.state.tick_due = True  # an acknowledgement makes room for the next chunk
        self._sync_with_groups()
        self._refill_budget()
        learners: dict[int, list[Backfill]] = defaultdict(list)
        for backfill in self.running.values():
            learners[backfill.learner].append(backfill)
        for backfills in learners.values():
            self._send_chunks(backfills)
        for backfill in self.running.values():
            self._promote(backfill)
        self.state.fill_left_keys = sum(backfill.remaining_keys for backfill in self.running.values())
        if self._budget_bytes > 0:
            return float("inf")
        return self.state.now_ms + 1.0 - self._budget_bytes / self._rate()

    def _sync_with_groups(self) -> None:
        """Begin fills for new groups, forget those whose groups are gone."""
        groups = self.primary.groups
        for key in [key for key in self.running if key[0] not in groups]:
            del self.running[key]
        for group in groups:
            for learner in group.learners:
                if (group, learner) not in self.running:
                    self.running[group, learner] = Backfill(group, learner)
                    self.state.counters["fills begun"] += 1

    def _refill_budget(self) -> None:
        """Add the bandwidth since the last turn to the budget, which is negative after too much was sent."""
        state = self.state
        rate = self._rate()
        earned = rate * (state.now_ms - self._refilled_ms)
        self._refilled_ms = state.now_ms
        self._budget_bytes = min(self._budget_bytes + earned, rate * BURST_MS)

    def _rate(self) -> float:
        """Bytes per millisecond that may be sent now."""
        return self.state.settings.fill_bytes_per_s / 1000 * (self._busy_rate_fraction if self._is_busy else 1.0)

    @property
    def _is_busy(self) -> bool:
        return self.state.now_ms < self.state.busy_until_ms

    def _adapt_rate(self, delay_ms: float) -> None:
        """Adapt the rate for busy times to a chunk that was acknowledged after `delay_ms`."""
        if delay_ms > DELAY_MS:
            self._busy_rate_fraction = max(1 / MIN_RATE_DIVISOR, self._busy_rate_fraction * BACK_OFF)
        else:
            self._busy_rate_fraction = min(1.0, self._busy_rate_fraction * SPEED_UP)

    def _send_chunks(self, backfills: Iterable[Backfill]) -> None:
        """Send the learner of these fills as many chunks as it may get now, one fill after the other."""
        now_ms, rtt_ms = self.state.now_ms, 0.0
        for backfill in backfills:
            stream = self.state.stream_to(backfill.learner)
            rtt_ms = stream.round_trip.estimate_ms
            while backfill.in_flight and backfill.in_flight[0][0] <= stream.acked:
                self._adapt_rate(now_ms - backfill.in_flight.popleft()[1] - rtt_ms)
        in_flight = sum(len(backfill.in_flight) for backfill in backfills)
        window = WINDOW_CHUNKS + int(self._rate() * rtt_ms / CHUNK_BYTES)
        for backfill in backfills:
            while in_flight < window and self._budget_bytes > 0 and (packed := self._next_chunk(backfill)):
                backfill.last_seq = self.state.send_batch(backfill.learner, packed, commits=False)
                backfill.in_flight.append((backfill.last_seq, now_ms))
                in_flight += 1
                self._budget_bytes -= len(packed)
                self.state.fill_bytes += len(packed)
                self.state.counters["chunks sent"] += 1

    # --- what is sent ----------------------------------------------------------------------------------------------

    def _next_chunk(self, backfill: Backfill) -> bytes | None:
        """The next batch of a fill, or None if all of it was sent; empty: it cannot be sent yet."""
        while True:
            if sessions := self._next_sessions_batch(backfill):
                return sessions
            if past := next(backfill.history_batches, None):
                return past
            if backfill.shard in backfill.group.shards and (chunk := self._next_entries_batch(backfill)) is not None:
                return chunk
            if not self._next_shard(backfill):
                backfill.remaining_keys, backfill.all_sent = 0, True
                return None if backfill.sealed else self._seal(backfill)

    def _seal(self, backfill: Backfill) -> bytes:
        """The end of a round: a chunk without entries."""
        backfill.sealed = True
        shard = min(backfill.group.shards)
        return packed_parts([BackfillPart(shard, self.state.map.shards[shard].epoch, (), (), (), ())])

    def _next_shard(self, backfill: Backfill) -> bool:
        """Go on to the next shard of the round, or begin a round with new shards. Return False if there are none."""
        if not backfill.shards:
            fresh = sorted(backfill.group.shards - backfill.sent)
            if not fresh:
                return False
            # The batch with the activation, where the subscription begins, has left: activations go before fills.
            backfill.last_seq = self.state.stream_to(backfill.learner).last_seq
            backfill.all_sent = backfill.sealed = False
            backfill.sent.update(fresh)
            backfill.shards.extend(fresh)
            backfill.session_rows = self._iter_sessions(backfill)
            # With the present epochs: if a shard leaves the fill before this is sent, the learner refuses it.
            backfill.history_batches = self._iter_history(
                fresh, [self.state.map.shards[shard].epoch for shard in fresh]
            )
            backfill.shard = -1
            backfill.remaining_keys = sum(len(self.state.store.tables[shard]) for shard in fresh)
            return True
        backfill.shard = backfill.shards.popleft()
        backfill.keys = iter(list(self.state.store.tables[backfill.shard]))
        return True

    def _next_sessions_batch(self, backfill: Backfill) -> bytes | None:
        """Return a batch of sessions as they are now: in each row, watermark and records are of the same moment."""
        rows = []
        examined, part = 0, BUSY_CHUNK_DIVISOR if self._is_busy else 1
        for row, cost in backfill.session_rows:
            rows.append(row)
            examined += cost
            if examined * part >= CHUNK_ENTRIES:
                break
        if not rows:
            return None
        shards = sorted(backfill.group.shards)
        epochs = [self.state.map.shards[shard].epoch for shard in shards]
        return packed_parts([SessionsPart(shards, epochs, rows)])

    def _iter_sessions(self, backfill: Backfill) -> Iterator[tuple[Session, int]]:
        """Yield each client's session in pieces, each as it is when taken, and how many operations were examined. One
        client may have many thousands: a piece ends with the record in which `CHUNK_ENTRIES` are reached. Records made
        meanwhile reach the learner by its subscription."""
        for client in self.state.sessions.clients():
            session = self.state.sessions.find(client)
            if session is None:
                continue
            records: list[BatchRecord] = []
            examined = 1
            for batch in list(session.records):
                record = session.records.get(batch)
                if record is None:
                    continue  # below the watermark by now
                examined += len(record)
                part = record.of_shards(backfill.group.shards)
                if part is not None:
                    results = False if record.results_dropped else part.results
                    told = [told for told in record.noop_results.values() if told.shard in backfill.group.shards]
                    records.append(BatchRecord(batch, part.indices or (), part.shards, part.versions, results, told))
                if examined >= CHUNK_ENTRIES:
                    yield Session(client, session.watermark, records), examined
                    records, examined = [], 1
            yield Session(client, session.watermark, records), examined

    def _iter_history(self, shards: list[int], epochs: list[int]) -> Iterator[bytes]:
        """Yield batches with the history of these shards from before the learner subscribed under these epochs."""
        history = self.state.history
        head = shards, epochs, list(map(history.floor, shards))
        upto = self.state.store.committed
        rows: list[tuple[int, Event]] = []
        examined = size = 0
        for some, cost in history.export(shards):
            rows += [(shard, event) for shard, event in some if event.version <= upto[shard]]
            examined += cost
            size += sum(size_of(event.key) + size_of(event.value) + ENTRY_BYTES for _, event in some)
            if examined >= CHUNK_ENTRIES or size >= CHUNK_BYTES:
                if rows:
                    yield _history_part(head, rows)
                rows, examined, size = [], 0, 0
        yield _history_part(head, rows)

    def _next_entries_batch(self, backfill: Backfill) -> bytes | None:
        """The next entries of the shard that is being sent, as they are now. Empty: some values are being read."""
        table = self.state.store.tables[backfill.shard]
        chosen = backfill.pending_keys or self._choose_keys(backfill, table)
        found = {key: entry for key in chosen if (entry := table.get(key)) is not None}
        entries = self.state.overflow.load_values(list(found.values()))
        if entries is None:
            backfill.pending_keys = chosen
            return b""
        backfill.pending_keys, keys = [], list(found)
        if not keys:
            return None
        self.state.fill_keys += len(keys)
        epoch = self.state.map.shards[backfill.shard].epoch
        versions, values, expiries = columns_of(entries)
        if offered := self._offers.get(backfill.shard, {}).get(backfill.learner):
            values = replace_with_digests(versions, values, offered)
        return packed_parts([BackfillPart(backfill.shard, epoch, keys, versions, values, expiries)])

    def _choose_keys(self, backfill: Backfill, table: dict[str | bytes, StoredEntry]) -> list[Any]:
        """The next keys, as many as fit into a chunk."""
        keys: list[Any] = []
        size, part = 0, BUSY_CHUNK_DIVISOR if self._is_busy else 1
        for key in backfill.keys:
            backfill.remaining_keys -= 1
            entry = table.get(key)
            if entry is None:
                continue
            keys.append(key)
            size += size_of(key) + size_of_stored(entry) + spilled_length(entry)
            if size * part >= CHUNK_BYTES or len(keys) * part >= CHUNK_ENTRIES:
                break
        return keys

    # --- from learner to member ------------------------------------------------------------------------------------

    def _promote(self, backfill: Backfill) -> None:
        """Let a learner join once it has every chunk, and report it once it has all that is committed (SAFETY 22)."""
        state, group = self.state, backfill.group
        acked = state.stream_to(backfill.learner).acked
        complete = backfill.all_sent and group.shards <= backfill.sent and acked >= backfill.last_seq
        leased = state.leases.until_ms((backfill.learner,), group.changed) > state.now_ms
        if complete and leased and not backfill.joined:
            backfill.joined = True
            self.primary.join(group, backfill.learner)
        if (
            backfill.joined
            and not backfill.reported
            and self.is_caught_up(backfill, acked)
            and self.is_durable(backfill)
        ):
            backfill.reported = True
            state.counters["fills reported"] += 1
            self._report(backfill)

    def is_caught_up(self, backfill: Backfill, acked: int) -> bool:
        """Whether the learner acknowledged every batch up to the commit point."""
        return acked >= max(
            backfill.last_seq, backfill.group.committed_seqs[backfill.group.receivers.index(backfill.learner)]
        )

    def is_durable(self, backfill: Backfill) -> bool:
        """Whether the learner has all that it was filled with on its disk, if it has one (SAFETY 34)."""
        return self.state.stream_to(backfill.learner).synced_seq >= backfill.last_seq

    def awaits_sync(self, learner: int) -> bool:
        """Whether only that is missing."""
        waiting = (
            backfill for backfill in self.running.values() if backfill.learner == learner and not backfill.reported
        )
        return any(backfill.joined and not self.is_durable(backfill) for backfill in waiting)

    # --- reports ---------------------------------------------------------------------------------------------------

    def _report(self, backfill: Backfill) -> None:
        shards = self.state.map.shards
        self._unreported[backfill.learner].update(
            (shard, shards[shard].epoch) for shard in sorted(backfill.group.shards)
        )
        self._reported_ms = float("-inf")

    def _send_reports(self) -> None:
        """Report filled learners to the manager until it answers."""
        state = self.state
        if self._unreported and state.now_ms - self._reported_ms >= REPORT_MS:
            self._reported_ms = state.now_ms
            for learner, reports in self._unreported.items():
                shards = list(islice(reports, REPORT_LIMIT))
                state.send(MANAGER, Filled(learner, shards, [reports[shard] for shard in shards]))

    def on_report_acked(self, learner: int, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Drop acknowledged reports."""
        reports = self._unreported.get(learner, {})
        for shard, epoch in zip(shards, epochs, strict=True):
            if reports.get(shard) == epoch:
                del reports[shard]
        if not reports:
            self._unreported.pop(learner, None)
        else:
            self._reported_ms = float("-inf")  # one report did not hold all

    def report_again(self) -> None:
        """Repeat all reports to a manager that has started anew."""
        for backfill in self.running.values():
            if backfill.reported:
                self._report(backfill)

    def abandon(self, shards: Iterable[int]) -> None:
        """Forget what was sent and reported of these shards, because their epoch has changed.

        A shard may come back to a group that exists for other shards, after its learner has cleared it (SAFETY 20).
        """
        gone = set(shards)
        for shard in gone:
            self._offers.pop(shard, None)
        for backfill in self.running.values():
            backfill.remove_shards(gone)
        for learner, reports in list(self._unreported.items()):
            for shard in gone.intersection(reports):
                del reports[shard]
            if not reports:
                del self._unreported[learner]


def _history_part(head: tuple[list[int], list[int], list[int]], rows: list[tuple[int, Event]]) -> bytes:
    events = [event for _, event in rows]
    return packed_parts(
        [
            HistoryPart(
                *head,
                [shard for shard, _ in rows],
                [event.version for event in events],
                bytes(event.kind for event in events),
                [event.key for event in events],
                [event.value for event in events],
                [event.expires_ms for event in events],
            )
        ]
    )
