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

from zkv.core.node.replication.backfill_reuse import abridged
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.watch_history import Event
from zkv.core.node.state import Local
from zkv.core.node.storage.entries import StoredEntry, away_bytes, columns_of, size_of_stored
from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import (
    Filled,
    FillPart,
    HistoryPart,
    Offer,
    Remembered,
    Session,
    SessionsPart,
    packed_parts,
)

CHUNK_BYTES: Final = 64 * 1024
"""Keys and values of a chunk, unless one entry alone is longer."""
CHUNK_ENTRIES: Final = 512
"""Entries of a chunk, or remembered operations examined for one."""
BUSY_CHUNK_PART: Final = 4
"""While clients keep the node busy, chunks are this many times smaller: clients wait while one is made or applied."""
WINDOW_CHUNKS: Final = 4
"""Chunks to one learner that may be unacknowledged, besides those that a long round trip needs."""
ENTRY_BYTES: Final = 16
"""What an entry costs beside its key and value."""
FLOOR_PART: Final = 32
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


class Fill:
    """One learner of one group, on its way to being in sync."""

    __slots__ = (
        "all_sent",
        "chosen",
        "group",
        "joined",
        "keys",
        "last_seq",
        "learner",
        "left_keys",
        "outstanding",
        "past",
        "pieces",
        "reported",
        "sealed",
        "sent",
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
        self.pieces: Iterator[tuple[Session, int]] = iter(())
        """What is still to be sent of sessions, for the shards of this round; see `_pieces`."""
        self.past: Iterator[bytes] = iter(())
        """What is still to be sent of the history of these shards; see `_past`."""
        self.shard = -1
        """The shard being sent, with its remaining `keys`."""
        self.keys: Iterator[Any] = iter(())
        self.chosen: list[Any] = []
        """Keys of the next chunk, while some of their values are being read."""
        self.left_keys = 0
        """About how many entries of this round are still to be sent."""
        self.sealed = True
        """Whether the learner was asked to have all of this round on its disk before it answers (SAFETY 34)."""
        self.all_sent = False
        """Whether nothing was left to send when a chunk was last made."""
        self.outstanding: deque[tuple[int, float]] = deque()
        """(sequence number, when it was sent) of chunks under way."""
        self.last_seq = 0
        """The newest batch that the learner must have: the last chunk, or the batch with the shards' activation."""
        self.joined = False
        self.reported = False

    def leave(self, shards: AbstractSet[int]) -> None:
        """Forget that these were sent. If they come back they are sent again, from the start."""
        self.sent -= shards
        self.shards = deque(shard for shard in self.shards if shard not in shards)
        if self.shard in shards:
            self.shard, self.keys, self.chosen = -1, iter(()), []
        self.sealed = False  # the end may have been refused with them


class Fills:
    """All fills of one node, as a primary."""

    def __init__(self, local: Local, primary: Primary) -> None:
        self.local = local
        self.primary = primary
        self.running: dict[tuple[Group, int], Fill] = {}
        self._budget_bytes = 0.0
        self._paid_ms = 0.0
        self._yielding = 1 / FLOOR_PART
        """Part of `fill_bytes_per_s` that is used while clients keep the node busy."""
        self._unreported: dict[int, dict[int, int]] = defaultdict(dict)
        """learner -> shard -> epoch of reports that the manager has not acknowledged."""
        self._reported_ms = float("-inf")
        self._offers: dict[int, dict[int, set[int]]] = {}
        """shard -> learner -> digests of the values that it has (`remnants`), under the present epoch."""

    def offered(self, learner: int, offer: Offer) -> None:
        """Note values that need not be sent."""
        entry = self.local.map.shards[offer.shard]
        if entry.epoch == offer.epoch and entry.primary == self.local.boot and learner in entry.learners:
            self._offers.setdefault(offer.shard, {})[learner] = set(offer.digests)

    # --- a turn ----------------------------------------------------------------------------------------------------

    def tend(self) -> float:
        """Advance every fill, after all batches of the turn were sent, and report filled learners to the manager.
        Return when this must run next."""
        due_ms = self._advance()
        self._announce()
        return min(due_ms, self._reported_ms + REPORT_MS) if self._unreported else due_ms

    def _advance(self) -> float:
        if not self.running and not any(group.learners for group in self.primary.groups):
            return float("inf")
        self.local.must_tend = True  # an acknowledgement makes room for the next chunk
        self._follow_groups()
        self._earn()
        learners: dict[int, list[Fill]] = defaultdict(list)
        for fill in self.running.values():
            learners[fill.learner].append(fill)
        for fills in learners.values():
            self._pump(fills)
        for fill in self.running.values():
            self._promote(fill)
        self.local.fill_left_keys = sum(fill.left_keys for fill in self.running.values())
        if self._budget_bytes > 0:
            return float("inf")
        return self.local.now_ms + 1.0 - self._budget_bytes / self._rate()

    def _follow_groups(self) -> None:
        """Begin fills for new groups, forget those whose groups are gone."""
        groups = self.primary.groups
        for key in [key for key in self.running if key[0] not in groups]:
            del self.running[key]
        for group in groups:
            for learner in group.learners:
                if (group, learner) not in self.running:
                    self.running[group, learner] = Fill(group, learner)
                    self.local.fired["fills begun"] += 1

    def _earn(self) -> None:
        """Add the bandwidth since the last turn to the budget, which is negative after too much was sent."""
        local = self.local
        rate = self._rate()
        earned = rate * (local.now_ms - self._paid_ms)
        self._paid_ms = local.now_ms
        self._budget_bytes = min(self._budget_bytes + earned, rate * BURST_MS)

    def _rate(self) -> float:
        """Bytes per millisecond that may be sent now."""
        return self.local.settings.fill_bytes_per_s / 1000 * (self._yielding if self._is_busy else 1.0)

    @property
    def _is_busy(self) -> bool:
        return self.local.now_ms < self.local.busy_until_ms

    def _learn(self, delay_ms: float) -> None:
        """Adapt the rate for busy times to a chunk that was acknowledged after `delay_ms`."""
        if delay_ms > DELAY_MS:
            self._yielding = max(1 / FLOOR_PART, self._yielding * BACK_OFF)
        else:
            self._yielding = min(1.0, self._yielding * SPEED_UP)

    def _pump(self, fills: Iterable[Fill]) -> None:
        """Send the learner of these fills as many chunks as it may get now, one fill after the other."""
        now_ms, way_ms = self.local.now_ms, 0.0
        for fill in fills:
            stream = self.local.stream_to(fill.learner)
            way_ms = stream.round_trip.least_ms
            while fill.outstanding and fill.outstanding[0][0] <= stream.acked:
                self._learn(now_ms - fill.outstanding.popleft()[1] - way_ms)
        under_way = sum(len(fill.outstanding) for fill in fills)
        window = WINDOW_CHUNKS + int(self._rate() * way_ms / CHUNK_BYTES)
        for fill in fills:
            while under_way < window and self._budget_bytes > 0 and (packed := self._next_chunk(fill)):
                fill.last_seq = self.local.send_batch(fill.learner, packed, commits=False)
                fill.outstanding.append((fill.last_seq, now_ms))
                under_way += 1
                self._budget_bytes -= len(packed)
                self.local.fill_bytes += len(packed)
                self.local.fired["chunks sent"] += 1

    # --- what is sent ----------------------------------------------------------------------------------------------

    def _next_chunk(self, fill: Fill) -> bytes | None:
        """The next batch of a fill, or None if all of it was sent; empty: it cannot be sent yet."""
        while True:
            if sessions := self._session_rows(fill):
                return sessions
            if past := next(fill.past, None):
                return past
            if fill.shard in fill.group.shards and (chunk := self._entries(fill)) is not None:
                return chunk
            if not self._next_shard(fill):
                fill.left_keys, fill.all_sent = 0, True
                return None if fill.sealed else self._seal(fill)

    def _seal(self, fill: Fill) -> bytes:
        """The end of a round: a chunk without entries."""
        fill.sealed = True
        shard = min(fill.group.shards)
        return packed_parts([FillPart(shard, self.local.map.shards[shard].epoch, (), (), (), ())])

    def _next_shard(self, fill: Fill) -> bool:
        """Go on to the next shard of the round, or begin a round with new shards. Return False if there are none."""
        if not fill.shards:
            fresh = sorted(fill.group.shards - fill.sent)
            if not fresh:
                return False
            # The batch with the activation, where the subscription begins, has left: activations go before fills.
            fill.last_seq = self.local.stream_to(fill.learner).last_seq
            fill.all_sent = fill.sealed = False
            fill.sent.update(fresh)
            fill.shards.extend(fresh)
            fill.pieces = self._pieces(fill)
            # With the present epochs: if a shard leaves the fill before this is sent, the learner refuses it.
            fill.past = self._past(fresh, [self.local.map.shards[shard].epoch for shard in fresh])
            fill.shard = -1
            fill.left_keys = sum(len(self.local.store.tables[shard]) for shard in fresh)
            return True
        fill.shard = fill.shards.popleft()
        fill.keys = iter(list(self.local.store.tables[fill.shard]))
        return True

    def _session_rows(self, fill: Fill) -> bytes | None:
        """Return a batch of sessions as they are now: in each row, watermark and records are of the same moment."""
        rows = []
        looked, part = 0, BUSY_CHUNK_PART if self._is_busy else 1
        for row, cost in fill.pieces:
            rows.append(row)
            looked += cost
            if looked * part >= CHUNK_ENTRIES:
                break
        if not rows:
            return None
        shards = sorted(fill.group.shards)
        epochs = [self.local.map.shards[shard].epoch for shard in shards]
        return packed_parts([SessionsPart(shards, epochs, rows)])

    def _pieces(self, fill: Fill) -> Iterator[tuple[Session, int]]:
        """Yield each client's session in pieces, each as it is when taken, and how many operations were examined. One
        client may have many thousands: a piece ends with the record in which `CHUNK_ENTRIES` are reached. Records made
        meanwhile reach the learner by its subscription."""
        for client in self.local.sessions.clients():
            session = self.local.sessions.find(client)
            if session is None:
                continue
            records: list[Remembered] = []
            looked = 1
            for batch in list(session.records):
                record = session.records.get(batch)
                if record is None:
                    continue  # below the watermark by now
                looked += len(record)
                part = record.of_shards(fill.group.shards)
                if part is not None:
                    results = False if record.forgetful else part.results
                    told = [told for told in record.told.values() if told.shard in fill.group.shards]
                    records.append(Remembered(batch, part.indices or (), part.shards, part.versions, results, told))
                if looked >= CHUNK_ENTRIES:
                    yield Session(client, session.watermark, records), looked
                    records, looked = [], 1
            yield Session(client, session.watermark, records), looked

    def _past(self, shards: list[int], epochs: list[int]) -> Iterator[bytes]:
        """Yield batches with the history of these shards from before the learner subscribed under these epochs."""
        history = self.local.history
        head = shards, epochs, list(map(history.floor, shards))
        upto = self.local.store.committed
        rows: list[tuple[int, Event]] = []
        looked = size = 0
        for some, cost in history.past(shards):
            rows += [(shard, event) for shard, event in some if event.version <= upto[shard]]
            looked += cost
            size += sum(size_of(event.key) + size_of(event.value) + ENTRY_BYTES for _, event in some)
            if looked >= CHUNK_ENTRIES or size >= CHUNK_BYTES:
                if rows:
                    yield _history_part(head, rows)
                rows, looked, size = [], 0, 0
        yield _history_part(head, rows)

    def _entries(self, fill: Fill) -> bytes | None:
        """The next entries of the shard that is being sent, as they are now. Empty: some values are being read."""
        table = self.local.store.tables[fill.shard]
        chosen = fill.chosen or self._choose(fill, table)
        found = {key: entry for key in chosen if (entry := table.get(key)) is not None}
        entries = self.local.overflow.whole(list(found.values()))
        if entries is None:
            fill.chosen = chosen
            return b""
        fill.chosen, keys = [], list(found)
        if not keys:
            return None
        self.local.fill_keys += len(keys)
        epoch = self.local.map.shards[fill.shard].epoch
        versions, values, expiries = columns_of(entries)
        if offered := self._offers.get(fill.shard, {}).get(fill.learner):
            values = abridged(versions, values, offered)
        return packed_parts([FillPart(fill.shard, epoch, keys, versions, values, expiries)])

    def _choose(self, fill: Fill, table: dict[str | bytes, StoredEntry]) -> list[Any]:
        """The next keys, as many as fit into a chunk."""
        keys: list[Any] = []
        size, part = 0, BUSY_CHUNK_PART if self._is_busy else 1
        for key in fill.keys:
            fill.left_keys -= 1
            entry = table.get(key)
            if entry is None:
                continue
            keys.append(key)
            size += size_of(key) + size_of_stored(entry) + away_bytes(entry)
            if size * part >= CHUNK_BYTES or len(keys) * part >= CHUNK_ENTRIES:
                break
        return keys

    # --- from learner to member ------------------------------------------------------------------------------------

    def _promote(self, fill: Fill) -> None:
        """Let a learner join once it has every chunk, and report it once it has all that is committed (SAFETY 22)."""
        local, group = self.local, fill.group
        acked = local.stream_to(fill.learner).acked
        complete = fill.all_sent and group.shards <= fill.sent and acked >= fill.last_seq
        leased = local.leases.until_ms((fill.learner,), group.changed) > local.now_ms
        if complete and leased and not fill.joined:
            fill.joined = True
            self.primary.join(group, fill.learner)
        if fill.joined and not fill.reported and self.has_all(fill, acked) and self.is_kept(fill):
            fill.reported = True
            local.fired["fills reported"] += 1
            self._report(fill)

    def has_all(self, fill: Fill, acked: int) -> bool:
        """Whether the learner acknowledged every batch up to the commit point."""
        return acked >= max(fill.last_seq, fill.group.mark[fill.group.receivers.index(fill.learner)])

    def is_kept(self, fill: Fill) -> bool:
        """Whether the learner has all that it was filled with on its disk, if it has one (SAFETY 34)."""
        return self.local.stream_to(fill.learner).kept >= fill.last_seq

    def waits_for(self, learner: int) -> bool:
        """Whether only that is missing."""
        waiting = (fill for fill in self.running.values() if fill.learner == learner and not fill.reported)
        return any(fill.joined and not self.is_kept(fill) for fill in waiting)

    # --- reports ---------------------------------------------------------------------------------------------------

    def _report(self, fill: Fill) -> None:
        shards = self.local.map.shards
        self._unreported[fill.learner].update((shard, shards[shard].epoch) for shard in sorted(fill.group.shards))
        self._reported_ms = float("-inf")

    def _announce(self) -> None:
        """Report filled learners to the manager until it answers."""
        local = self.local
        if self._unreported and local.now_ms - self._reported_ms >= REPORT_MS:
            self._reported_ms = local.now_ms
            for learner, reports in self._unreported.items():
                shards = list(islice(reports, REPORT_LIMIT))
                local.send(MANAGER, Filled(learner, shards, [reports[shard] for shard in shards]))

    def reported(self, learner: int, shards: Iterable[int], epochs: Iterable[int]) -> None:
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
        for fill in self.running.values():
            if fill.reported:
                self._report(fill)

    def abandon(self, shards: Iterable[int]) -> None:
        """Forget what was sent and reported of these shards, because their epoch has changed.

        A shard may come back to a group that exists for other shards, after its learner has cleared it (SAFETY 20).
        """
        gone = set(shards)
        for shard in gone:
            self._offers.pop(shard, None)
        for fill in self.running.values():
            fill.leave(gone)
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
