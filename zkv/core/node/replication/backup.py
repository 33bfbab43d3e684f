"""The backup role: apply and acknowledge batches, and send tails to new primaries (SAFETY 3, 6, 7, 16, 17).

The entries of a batch that was created under this node's current map need no check, because both sides know the same
epochs. In any other batch, each entry's epoch is compared with that of its shard, and stale entries are refused
(fencing). This requires that a batch carry the version of the map it was created under: a primary flushes before it
installs a new map, and a retransmitted batch keeps its header.

Learners receive their backfill through this module as well.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import repeat
from typing import Final, NamedTuple

from zkv.core.columns import rows_where
from zkv.core.node.entries.stored import StoredEntry
from zkv.core.node.peers.streams import InStream
from zkv.core.node.replication.catch_up import CatchUp
from zkv.core.node.replication.pins import apply_watches, inherit_pins
from zkv.core.node.replication.promises import Promises
from zkv.core.node.state import NodeState
from zkv.core.node.storage.store import FEW_ROWS
from zkv.core.node.storage.suffixes import Name, expand, stored_bases
from zkv.core.node.storage.watch_pins import Event
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import (
    PARTS_OFFSET,
    SYSTEM,
    Ack,
    ActivePart,
    AdoptPart,
    BackfillPart,
    DropPart,
    Fence,
    Fenced,
    HistoryPart,
    NoOpResultsPart,
    Part,
    PinsPart,
    Refusal,
    SessionsPart,
    SuffixesPart,
    Tail,
    TailPull,
    Tails,
    UnwantedPart,
    WatchesPart,
    WritesPart,
    pack_plain_ack,
    read_parts,
)
from zkv.core.protocol.wire import Malformed

LONG_TAIL_ROWS: Final = 1000
"""The number of rows from which a reply with tails is too expensive to send again for every repeated request."""
TAIL_PAUSE_MS_PER_ROW: Final = 0.05
"""The pause before such a reply is sent a second time. It is about ten times the work of building the reply."""
MAX_TAIL_PAUSE_MS: Final = 4000.0
"""The pause doubles with each repetition up to this length, because the machine may be much slower than usual."""


class _SentTail(NamedTuple):
    """A shard's tail that has been sent in a long reply."""

    epoch: int
    sent_ms: float
    pause_ms: float


class _BaseUnavailable(Exception):
    """A batch cannot be applied, because a value that it extends is not in memory."""


class Backup:
    """The backup and learner role of one node."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        self._storage = state.storage
        self._store = state.storage.store
        self._history = state.storage.history
        self._tails = state.storage.tails
        self.catch_up = CatchUp(state)
        self.promises = Promises(state.wal)
        self._acks_due: dict[int, Address] = {}
        """Sender -> route, for the acknowledgements to send at the end of this step."""
        self._sent_tails: dict[int, _SentTail] = {}
        """Shard -> the last long reply that has contained its tail."""
        self.distrusted: set[int] = set()
        """Primaries that have sent an impossible commit position, or a suffix of a value that this node lacks. It stops
        replying to them, so that they report it as silent and the manager changes the replicas of their shards.
        """

    # --- streams ---------------------------------------------------------------------------------------------------

    def on_batch(self, route: Address, header: wire.Header, frame: bytes) -> None:
        """Handle a batch from a primary's stream."""
        state = self.state
        # This node's WAL has no room, so further records would only pile up in memory.
        if state.wal.disk.holds_commits:
            return  # the primary resends the batch (SAFETY 34)
        if len(frame) < wire.HEADER.size + wire.STREAM.size:
            raise Malformed("invalid batch: the stream header is missing")
        seq, committed = wire.STREAM.unpack_from(frame, wire.HEADER.size)
        stream = state.peers.incoming.get(header.sender)
        if stream is None:
            stream = state.peers.incoming[header.sender] = InStream()
        self._acks_due[header.sender] = route  # also for a duplicate or a gap, which the acknowledgement reports
        if not self._in_order(stream, seq):
            state.counters["batches out of order"] += 1
            return
        try:
            self._apply_batch(stream, header, seq, frame)
        except _BaseUnavailable:
            stream.received = seq - 1  # the primary resends the batch
            return
        except wire.UNPARSABLE:
            stream.received = seq - 1  # do not acknowledge the batch
            raise
        # Drop the batches that were kept for a takeover, up to the sender's commit point.
        self.release(header, committed)

    def apply_single_write(
        self, route: Address, sender: int, seq: int, committed: int, part: WritesPart, frame: bytes
    ) -> None:
        """Apply a stream's next batch for the fast path. It holds one part and was created under the current map."""
        state = self.state
        self._acks_due[sender] = route
        self._storage.apply(part)
        state.wal.share_packed((part,), frame[PARTS_OFFSET:])
        # A client waits for this backup, so background work must slow down. Longer parts may be those of a flush, and
        # the primary's own removals have no client.
        if len(part.keys) <= FEW_ROWS and part.client != SYSTEM:  # as in `_apply_writes`
            state.client_load.requests += 1
        # A takeover may need the batch until the primary reports it as committed (SAFETY 17).
        self._tails.keep(sender, seq, [part])
        self._tails.release(sender, committed)

    def _apply_batch(self, stream: InStream, header: wire.Header, seq: int, frame: bytes) -> None:
        """Apply the parts of a stream's next batch, and keep its accepted writes for a takeover (SAFETY 17)."""
        state = self.state
        self.forget_refusals(stream, header.map_version)
        kept: list[WritesPart] = []
        parts = read_parts(frame)
        # Rebuild the appended values first, so that nothing is applied if a base is unavailable (SAFETY 41).
        expanded = self._expand(header, parts) if SuffixesPart in map(type, parts) else []
        for part in parts:
            if type(part) is WritesPart:
                writes = self._apply_writes(stream, header, seq, part)
                if writes is not None:
                    kept.append(writes)
                continue
            if type(part) is not DropPart:  # drops follow every transaction, and leave nothing to do
                state.timer.request()
            match part:
                case SuffixesPart():
                    writes = self._apply_appends(stream, header, seq, expanded.pop(), part)
                    if writes is not None:
                        kept.append(writes)
                case AdoptPart():
                    self._adopt(stream, header, seq, part)
                case ActivePart():
                    self._apply_activation(header.sender, part)
                case DropPart():
                    self._drop_tombstones(header, part)
                case BackfillPart():
                    self._apply_chunk(stream, header.sender, seq, part)
                case UnwantedPart():
                    self._apply_unwanted(stream, header.sender, seq, part)
                case HistoryPart():
                    self._apply_history(stream, header.sender, seq, part)
                case WatchesPart():
                    apply_watches(state, header.sender, part)
                case PinsPart():
                    self._apply_pins(stream, header.sender, seq, part)
                case SessionsPart():
                    self._apply_sessions(stream, header.sender, seq, part)
                case NoOpResultsPart():
                    self._apply_results(stream, part)
        if kept:
            self._tails.keep(header.sender, seq, kept)
            state.wal.share_packed(parts, frame[PARTS_OFFSET:])

    def _in_order(self, stream: InStream, seq: int) -> bool:
        """Accept batch `seq` if it is the next one. Return False for a gap or a duplicate (SAFETY 7)."""
        return stream.accept(seq)

    def forget_refusals(self, stream: InStream, map_version: int) -> None:
        """Drop the refusals that the sender knows of, given that it has sent a batch under `map_version` (SAFETY 6)."""
        if stream.refused:
            shards = self.state.map.shards
            stream.refused = {
                shard: refusal for shard, refusal in stream.refused.items() if shards[shard].changed > map_version
            }

    def release(self, header: wire.Header, committed: int) -> None:
        """Release the tails up to the sender's commit point, unless the sender has a newer map.

        Under a newer map the sender may have lost shards, whose uncommitted entries must first be orphaned here.
        """
        if header.map_version <= self.state.map.version:
            self._tails.release(header.sender, committed)

    def _apply_writes(self, stream: InStream, header: wire.Header, seq: int, part: WritesPart) -> WritesPart | None:
        """Apply the writes that pass the epoch check. Return them, or None if all were refused."""
        state = self.state
        if header.map_version != state.map.version:  # under the same map, both nodes know the same epochs (SAFETY 3)
            accepted = self._filter_by_epoch(stream, header.sender, seq, part.shards, part.versions)
            if not accepted:
                return None
            if len(accepted) < len(part.shards):
                part = part.pick(accepted)
        self._storage.apply(part)
        # A client waits for this backup. Longer parts may be those of a flush, which must not slow itself down.
        if len(part.keys) <= FEW_ROWS and part.client != SYSTEM:
            state.client_load.requests += 1
        return part

    def _expand(self, header: wire.Header, parts: Sequence[Part]) -> list[WritesPart]:
        """Return each `SuffixesPart` of a batch with whole values, last first, without applying anything (SAFETY 41).

        Raises `_BaseUnavailable` unless all rows that will pass the epoch check have their bases.

        A *base* is the value to which a suffix is appended.
        """
        state = self.state
        stored = dict[Name, StoredEntry]()
        for part in parts:
            if isinstance(part, SuffixesPart):
                stored |= stored_bases(self._store, part)
        loaded = self._storage.overflow.load_values(list(stored.values()))
        if loaded is None:  # the values were spilled before overflow was turned off, and are being read now
            raise _BaseUnavailable
        known = dict(zip(stored, loaded, strict=True))
        expanded = []
        for part in parts:
            if isinstance(part, WritesPart):  # a later suffix in this batch may extend one of these values
                for shard, key, version, value in zip(part.shards, part.keys, part.versions, part.values, strict=True):
                    known[shard, key] = version, value, 0
            elif isinstance(part, SuffixesPart):
                whole, lacking = expand(part, known)
                if any(
                    header.map_version == state.map.version
                    or self._is_current_primary(header.sender, part.shards[row], wire.epoch_of(part.versions[row]))
                    for row in lacking
                ):
                    state.counters["suffixes without a base"] += 1
                    self.distrusted.add(header.sender)  # it gets no more leases, so the manager changes the replicas
                    raise _BaseUnavailable
                expanded.append(whole)
        return expanded[::-1]

    def _apply_appends(
        self, stream: InStream, header: wire.Header, seq: int, part: WritesPart, short: SuffixesPart
    ) -> WritesPart | None:
        """Do what `_apply_writes` does for appends. `part` has their whole values, and `short` their suffixes."""
        if header.map_version != self.state.map.version:
            accepted = self._filter_by_epoch(stream, header.sender, seq, part.shards, part.versions)
            if not accepted:
                return None
            part = part.pick(accepted)
            short = short.pick(accepted)
        self._storage.apply_appends(part, short)
        self.state.counters["suffixes applied"] += 1
        return part

    def _apply_results(self, stream: InStream, part: NoOpResultsPart) -> None:
        """Store results for retries, except on shards whose entries were refused. A part without rows is a release.

        These are the results of operations that changed nothing. A release only raises the client's watermark, below
        which its results are forgotten (SAFETY 24).
        """
        if not part.shards:
            self._storage.release_results(part)
        kept = [index for index, shard in enumerate(part.shards) if shard not in stream.refused]
        if kept:
            self._storage.record_results(part.pick(kept))

    def _filter_by_epoch(
        self, stream: InStream, sender: int, seq: int, shards: Sequence[int], versions: Sequence[int]
    ) -> list[int]:
        """Return the indices of the entries that are in their shard's current epoch; refuse the rest (SAFETY 3, 6)."""
        accepted = []
        for position, (shard, version) in enumerate(zip(shards, versions, strict=True)):
            if self._is_current_primary(sender, shard, wire.epoch_of(version)):
                accepted.append(position)
            else:
                self._refuse(stream, shard, seq)
        return accepted

    def _is_current_primary(self, sender: int, shard: int, epoch: int) -> bool:
        """Return whether `epoch` is current for `shard`, `sender` is its primary, and this node a replica or
        learner.
        """
        entry = self.state.map.shards[shard]
        boot = self.state.boot
        if entry.epoch != epoch or entry.primary != sender:
            return False
        return boot in entry.replicas or boot in entry.learners

    def _refuse(self, stream: InStream, shard: int, seq: int) -> None:
        """Record a refusal of the shard's entries from batch `seq` on, which the acknowledgements report (SAFETY 6)."""
        self.state.counters["fenced entries"] += 1
        stream.refuse(shard, seq, self.state.map.shards[shard].epoch)

    def _adopt(self, stream: InStream, header: wire.Header, seq: int, part: AdoptPart) -> None:
        """Apply the entries that a takeover found missing here, with their original versions (SAFETY 16)."""
        for shard, epoch, rows in part.missing:
            if self._is_current_primary(header.sender, shard, epoch):
                self._storage.adopt(shard, rows)
            else:
                self._refuse(stream, shard, seq)

    def _apply_activation(self, sender: int, part: ActivePart) -> None:
        """Record the commit positions of shards whose takeover has finished (SAFETY 17).

        For a learner this starts the subscription: later batches continue from this position.
        """
        store = self._store
        shard_map = self.state.map
        for shard, epoch, position in zip(*part, strict=True):
            if self._is_current_primary(sender, shard, epoch):
                if self.state.boot in shard_map.shards[shard].learners:
                    self._storage.advance_position(shard, position)
                    self._history.begin(shard, max(position, self._storage.incarnation_floor(shard)))
                if store.positions[shard] < position:
                    # A correct primary never sends this. Accepting it would lose entries, and crashing would lose all
                    # of this node's data.
                    self.distrusted.add(sender)
                    raise Malformed(f"commit position {position} of shard {shard} is beyond this replica's position")
                store.committed[shard] = max(store.committed[shard], position)
        self._storage.prune_tails()

    def _drop_tombstones(self, header: wire.Header, part: DropPart) -> None:
        """Drop the tombstones that their primary has dropped (SAFETY 10). `tombstone_gc` drops any that remain.

        While a shard has learners, its primary drops only the tombstones of expired and evicted entries (SAFETY 20).
        """
        entries = self.state.map.shards
        theirs = {shard for shard in set(part.shards) if entries[shard].primary == header.sender}
        self._store.drop_tombstones(*rows_where(list(map(theirs.__contains__, part.shards)), *part))

    # --- backfill -----------------------------------------------------------------------------------------------------

    def _apply_chunk(self, stream: InStream, sender: int, seq: int, part: BackfillPart) -> None:
        """Apply a backfill chunk (SAFETY 21)."""
        shard = part.shard
        state = self.state
        if self._is_current_primary(sender, shard, part.epoch):
            self.catch_up.before_chunk(shard)  # removes the old entries that the primary has not compared
            self._storage.apply_chunk(part)
            if not part.keys:  # an empty chunk marks the end of the shard's backfill
                state.peers.seal_backfill(stream)
            state.counters["chunks received"] += 1
        else:
            self._refuse(stream, shard, seq)

    def _apply_unwanted(self, stream: InStream, sender: int, seq: int, part: UnwantedPart) -> None:
        """Remove the entries of this node's former copy that the primary says it does not have (SAFETY 20)."""
        if self._is_current_primary(sender, part.shard, part.epoch):
            self.catch_up.on_unwanted(part)
        else:
            self._refuse(stream, part.shard, seq)

    def _apply_history(self, stream: InStream, sender: int, seq: int, part: HistoryPart) -> None:
        """Import the watch history of shards from before their backfill started."""
        shards, epochs, floors, of, *columns = part  # `of` has the shard of each event
        events: dict[int, list[Event]] = defaultdict(list)
        for shard, event in zip(of, map(wire.new_tuple, repeat(Event), zip(*columns, strict=True)), strict=True):
            events[shard].append(event)
        for shard, epoch, floor in zip(shards, epochs, floors, strict=True):
            if not self._is_current_primary(sender, shard, epoch):
                self._refuse(stream, shard, seq)
            elif self.state.boot in self.state.map.shards[shard].learners:
                self._history.inherit(shard, max(floor, self._storage.incarnation_floor(shard)), events[shard])
                self._history.pin_older(shard, events[shard])

    def _apply_pins(self, stream: InStream, sender: int, seq: int, part: PinsPart) -> None:
        """Import the pins of the watches that were open before a backfill started."""
        if any(len(pin.floors) != len(part.shards) or str in map(type, pin.masks) for pin in part.pins):
            raise Malformed("a pin needs a floor for each shard, and a mask for each watch")
        ours = set()
        for shard, epoch in zip(part.shards, part.epochs, strict=True):
            if not self._is_current_primary(sender, shard, epoch):
                self._refuse(stream, shard, seq)
            elif self.state.boot in self.state.map.shards[shard].learners:
                ours.add(shard)
        inherit_pins(self.state, part, ours)

    def _apply_sessions(self, stream: InStream, sender: int, seq: int, part: SessionsPart) -> None:
        """Import the primary's client sessions for the shards that are being backfilled (SAFETY 23)."""
        ours = set()
        for shard, epoch in zip(part.shards, part.epochs, strict=True):
            if self._is_current_primary(sender, shard, epoch):
                ours.add(shard)
            else:
                self._refuse(stream, shard, seq)
        if ours:
            self._storage.import_sessions(part, ours)

    def send_acks(self) -> None:
        """Acknowledge each stream that had a batch in this step, as soon as the WAL allows it (SAFETY 34)."""
        incoming = self.state.peers.incoming
        for sender, route in self._acks_due.items():
            stream = incoming.get(sender)
            if stream is not None:  # otherwise the sender has left the cluster during this step
                self.promises.make(sender, partial(self._send_ack, route, stream, stream.received))
        self._acks_due.clear()

    def _send_ack(self, route: Address, stream: InStream, seq: int) -> None:
        """Send a cumulative acknowledgement of the batches up to `seq`, with all refusals."""
        outbox = self.state.outbox
        if stream.gap or stream.refused:
            outbox.send(route, Ack(seq, stream.gap, self.refusals(stream)))
        else:
            outbox.send_packed(route, wire.ACK, pack_plain_ack(seq))

    def refusals(self, stream: InStream) -> list[Refusal]:
        """Return the refusals that every acknowledgement repeats until the sender has the new map (SAFETY 6)."""
        return [Refusal(shard, first, epoch) for shard, (first, epoch) in stream.refused.items()]

    # --- requests from a new primary ----------------------------------------------------------------------------------

    def on_tail_pull(self, route: Address, header: wire.Header, request: TailPull) -> None:
        """Send positions and tails to the primary of a new epoch. Knowing that epoch, this node refuses older ones.

        The primary repeats its request until it has the reply. If a reply took longer to build than that interval, and
        each request got one, both nodes would fall ever further behind. A long reply is therefore followed by a pause.
        """
        state = self.state
        mine = [
            shard
            for shard, epoch in zip(*request, strict=True)
            if self._is_current_primary(header.sender, shard, epoch) and self._is_tail_due(shard, epoch)
        ]
        if not mine or state.wal.disk.holds_commits:
            return
        tails = self._storage.tails_of(mine)
        entries = state.map.shards
        positions = self._store.positions
        reply = Tails([Tail(shard, entries[shard].epoch, positions[shard], tails[shard]) for shard in mine])
        self.promises.make((header.sender, *mine), partial(state.outbox.send, route, reply))
        rows = sum(map(len, tails.values()))
        if rows >= LONG_TAIL_ROWS:
            for shard in mine:
                self._pause_tail(shard, entries[shard].epoch, rows * TAIL_PAUSE_MS_PER_ROW)

    def _is_tail_due(self, shard: int, epoch: int) -> bool:
        """Return False during the pause that follows a long reply with this shard's tail in this epoch."""
        sent = self._sent_tails.get(shard)
        return sent is None or sent.epoch != epoch or self.state.now_ms >= sent.sent_ms + sent.pause_ms

    def _pause_tail(self, shard: int, epoch: int, first_pause_ms: float) -> None:
        """Start the pause after a long reply. It doubles with each repetition in the same epoch."""
        sent = self._sent_tails.get(shard)
        pause_ms = 2 * sent.pause_ms if sent is not None and sent.epoch == epoch else first_pause_ms
        self._sent_tails[shard] = _SentTail(epoch, self.state.now_ms, min(pause_ms, MAX_TAIL_PAUSE_MS))

    def on_fence(self, route: Address, request: Fence) -> None:
        """Confirm the epochs that this node knows, so that the new primary need not wait for leases to expire."""
        entries = self.state.map.shards
        known = [(shard, epoch) for shard, epoch in zip(*request, strict=True) if entries[shard].epoch >= epoch]
        if known:
            self.state.outbox.send(route, Fenced(*zip(*known, strict=True)))
