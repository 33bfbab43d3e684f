"""The backup's role: applies batches, acknowledges them, and sends tails to new primaries (SAFETY 3, 6, 7, 16, 17).

If a batch was made under this node's present map, its entries need no check: both sides know the same epochs. Otherwise
each entry is compared with its shard's epoch. For this a batch must leave under the map under which it was made: a node
flushes before it takes a new map, and a batch that is sent again keeps its header.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from zkv.core.node.replication.streams import InStream
from zkv.core.node.serving.watch_history import Event
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import (
    Ack,
    ActivePart,
    AdoptPart,
    BackfillPart,
    DropPart,
    Fence,
    Fenced,
    HistoryPart,
    NoOpResultsPart,
    Refusal,
    SessionsPart,
    Tail,
    TailPull,
    Tails,
    WritesPart,
    pack_plain_ack,
    read_parts,
)
from zkv.core.protocol.wire import Malformed


class Backup:
    """The backup's role of one node."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        self._acks_due: dict[int, Address] = {}
        """sender -> route of an acknowledgement that is due at the end of this turn."""
        self.distrusted: set[int] = set()
        """Primaries that have sent an impossible commit position. They get no answers, so that the manager separates
        them from this node."""

    # --- streams ---------------------------------------------------------------------------------------------------

    def on_batch(self, route: Address, header: wire.Header, frame: bytes) -> None:
        """Handle a batch of a primary's stream."""
        state = self.state
        if len(frame) < wire.HEADER.size + wire.STREAM.size:
            raise Malformed("a batch without its stream header")
        seq, committed = wire.STREAM.unpack_from(frame, wire.HEADER.size)
        stream = state.incoming.get(header.sender)
        if stream is None:
            stream = state.incoming[header.sender] = InStream()
        self._acks_due[header.sender] = route
        if not self._in_order(stream, seq):
            state.counters["batches out of order"] += 1
            return
        try:
            self._apply_batch(stream, header, seq, frame)
        except wire.UNPARSABLE:
            stream.received = seq - 1  # so the batch is not acknowledged
            raise
        self.release(header, committed)

    def apply_single_write(self, route: Address, sender: int, seq: int, committed: int, part: WritesPart) -> None:
        """Handle the next batch of a stream, made under the present map: a single write that is not refused."""
        state = self.state
        self._acks_due[sender] = route
        state.apply(part)
        state.tails.keep(sender, seq, [part])
        state.tails.release(sender, committed)

    def _apply_batch(self, stream: InStream, header: wire.Header, seq: int, frame: bytes) -> None:
        """Apply the parts of a stream's next batch."""
        state = self.state
        self.forget_refusals(stream, header.map_version)
        kept: list[WritesPart] = []
        for part in read_parts(frame):
            if type(part) is WritesPart:
                if (writes := self._apply_writes(stream, header, seq, part)) is not None:
                    kept.append(writes)
                continue
            state.tick_due = True
            match part:
                case AdoptPart():
                    self._adopt(stream, header, seq, part)
                case ActivePart():
                    self._apply_activation(header.sender, part)
                case DropPart():
                    self._drop_tombstones(header, part)
                case BackfillPart():
                    self._apply_chunk(stream, header.sender, seq, part)
                case HistoryPart():
                    self._apply_history(stream, header.sender, seq, part)
                case SessionsPart():
                    self._apply_sessions(stream, header.sender, seq, part)
                case NoOpResultsPart():
                    self._apply_results(stream, part)
        if kept:
            state.tails.keep(header.sender, seq, kept)

    def _in_order(self, stream: InStream, seq: int) -> bool:
        """Refuse gaps and duplicates (SAFETY 7)."""
        return stream.accept(seq)

    def forget_refusals(self, stream: InStream, map_version: int) -> None:
        """Drop refusals that the sender knows: it has made a batch under map `map_version` (SAFETY 6)."""
        if stream.refused:
            shards = self.state.map.shards
            stream.refused = {
                shard: refusal for shard, refusal in stream.refused.items() if shards[shard].changed > map_version
            }

    def release(self, header: wire.Header, committed: int) -> None:
        """Take the sender's commit point, unless the sender has a newer map: under that it may have lost shards, whose
        uncommitted entries must be stranded here first."""
        if header.map_version <= self.state.map.version:
            self.state.tails.release(header.sender, committed)

    def _apply_writes(self, stream: InStream, header: wire.Header, seq: int, part: WritesPart) -> WritesPart | None:
        """Apply the outcomes that are not refused. Return them, or None."""
        state = self.state
        if header.map_version != state.map.version:
            accepted = self._filter_by_epoch(stream, header.sender, seq, part.shards, part.versions)
            if not accepted:
                return None
            if len(accepted) < len(part.shards):
                part = part.pick(accepted)
        state.apply(part)
        return part

    def _apply_results(self, stream: InStream, part: NoOpResultsPart) -> None:
        """Remember answers for retries, except on shards whose entries were refused."""
        kept = [place for place, shard in enumerate(part.shards) if shard not in stream.refused]
        if kept:
            self.state.record_results(part.pick(kept))

    def _filter_by_epoch(
        self, stream: InStream, sender: int, seq: int, shards: Sequence[int], versions: Sequence[int]
    ) -> list[int]:
        """Return the positions of entries whose epoch is the present one, and refuse the others (SAFETY 3, 6)."""
        accepted = []
        for position, (shard, version) in enumerate(zip(shards, versions, strict=True)):
            if self._is_current_primary(sender, shard, wire.epoch_of(version)):
                accepted.append(position)
            else:
                self._refuse(stream, shard, seq)
        return accepted

    def _is_current_primary(self, sender: int, shard: int, epoch: int) -> bool:
        """Whether `sender` is the primary of `shard` under this very epoch, and this node is a member or learner."""
        entry, boot = self.state.map.shards[shard], self.state.boot
        return entry.epoch == epoch and entry.primary == sender and (boot in entry.replicas or boot in entry.learners)

    def _refuse(self, stream: InStream, shard: int, seq: int) -> None:
        self.state.counters["fenced entries"] += 1
        stream.refuse(shard, seq, self.state.map.shards[shard].epoch)

    def _adopt(self, stream: InStream, header: wire.Header, seq: int, part: AdoptPart) -> None:
        """Take entries that a takeover found missing here, with their original versions (SAFETY 16)."""
        for shard, epoch, rows in part.missing:
            if self._is_current_primary(header.sender, shard, epoch):
                self.state.adopt(shard, rows)
            else:
                self._refuse(stream, shard, seq)

    def _apply_activation(self, sender: int, part: ActivePart) -> None:
        """Note the commit positions of shards whose takeover is over (SAFETY 17).

        For a learner this begins the subscription: its copy is empty, and later batches continue the history from here.
        """
        store, shard_map = self.state.store, self.state.map
        for shard, epoch, position in zip(*part, strict=True):
            if self._is_current_primary(sender, shard, epoch):
                if self.state.boot in shard_map.shards[shard].learners:
                    self.state.advance_position(shard, position)
                    self.state.history.begin(shard, max(position, self.state.incarnation_floor(shard)))
                if store.positions[shard] < position:
                    # No correct primary sends this. To accept it would lose entries, and to stop here would lose all
                    # data.
                    self.distrusted.add(sender)
                    raise Malformed(f"shard {shard} is said to be committed beyond what is held here")
                store.committed[shard] = max(store.committed[shard], position)
        self.state.prune_tails()

    def _drop_tombstones(self, header: wire.Header, part: DropPart) -> None:
        """Drop tombstones that every member has passed. Under another map they are kept, which is always right.

        (If a shard has learners, its primary drops only tombstones of expired and evicted entries, SAFETY 20.)
        """
        if header.map_version == self.state.map.version:
            for shard, version, key in zip(*part, strict=True):
                self.state.store.drop_tombstone(shard, key, version)

    # --- being filled ----------------------------------------------------------------------------------------------

    def _apply_chunk(self, stream: InStream, sender: int, seq: int, part: BackfillPart) -> None:
        """Take a chunk of a shard that is filled here (SAFETY 21)."""
        shard, state = part.shard, self.state
        if self._is_current_primary(sender, shard, part.epoch):
            whole = state.reusable.resolve_digests(part)
            state.counters["chunks made of remnants"] += whole is not part
            state.apply_chunk(whole)
            if not part.keys:
                state.seal_backfill(stream)
            state.counters["chunks taken"] += 1
        else:
            self._refuse(stream, shard, seq)

    def _apply_history(self, stream: InStream, sender: int, seq: int, part: HistoryPart) -> None:
        """Take the history of shards from before their fill began here."""
        shards, epochs, floors, of, *columns = part
        events: dict[int, list[Event]] = defaultdict(list)
        for shard, *event in zip(of, *columns, strict=True):
            events[shard].append(Event(*event))
        for shard, epoch, floor in zip(shards, epochs, floors, strict=True):
            if not self._is_current_primary(sender, shard, epoch):
                self._refuse(stream, shard, seq)
            elif self.state.boot in self.state.map.shards[shard].learners:
                self.state.history.inherit(shard, max(floor, self.state.incarnation_floor(shard)), events[shard])

    def _apply_sessions(self, stream: InStream, sender: int, seq: int, part: SessionsPart) -> None:
        """Take the primary's client sessions, as far as they concern shards that are filled here (SAFETY 23)."""
        ours = set()
        for shard, epoch in zip(part.shards, part.epochs, strict=True):
            if self._is_current_primary(sender, shard, epoch):
                ours.add(shard)
            else:
                self._refuse(stream, shard, seq)
        if ours:
            self.state.import_sessions(part, ours)

    def send_acks(self) -> None:
        """End of the turn: send one cumulative acknowledgement for each stream, with all its refusals."""
        state = self.state
        for sender, route in self._acks_due.items():
            stream = state.incoming.get(sender)
            if stream is None:
                continue
            if stream.gap or stream.refused:
                state.send(route, Ack(stream.received, stream.gap, self.refusals(stream)))
            else:
                state.send_packed(route, wire.ACK, pack_plain_ack(stream.received))
        self._acks_due.clear()

    def refusals(self, stream: InStream) -> list[Refusal]:
        """Return all refusals. *Every* acknowledgement repeats them until the sender shows that it knows (SAFETY 6)."""
        return [Refusal(shard, first, epoch) for shard, (first, epoch) in stream.refused.items()]

    # --- a successor's questions -----------------------------------------------------------------------------------

    def on_tail_pull(self, route: Address, header: wire.Header, request: TailPull) -> None:
        """Send positions and tails to the primary of a new epoch. This node knows that epoch, so it refuses older
        ones."""
        state = self.state
        mine = [
            shard
            for shard, epoch in zip(*request, strict=True)
            if self._is_current_primary(header.sender, shard, epoch)
        ]
        tails = state.tails_of(mine)
        entries, positions = state.map.shards, state.store.positions
        if mine:
            state.send(route, Tails([Tail(one, entries[one].epoch, positions[one], tails[one]) for one in mine]))

    def on_fence(self, route: Address, request: Fence) -> None:
        """Tell a new primary which of its epochs this node knows, so that it need not wait for leases to run out."""
        entries = self.state.map.shards
        known = [(shard, epoch) for shard, epoch in zip(*request, strict=True) if entries[shard].epoch >= epoch]
        if known:
            self.state.send(route, Fenced(*zip(*known, strict=True)))
