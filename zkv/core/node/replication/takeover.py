"""Takes over shards after a change of their epoch: waits for old leases, reconciles tails, activates (SAFETY 15-17).

Theory of operation. A shard's epoch changes and this node is its primary, newly or still. Step 1 runs in parallel:

1. *Wait*: every member of the wait list is proven dead (the map says so), acknowledges the new epoch (this node asks),
   or can hold no lease any more (a lease plus the drift margin after this node's last grant to the former primary). A
   primary that was active and stays waits only for the read leases that it gave to dropped members.
2. *Collect*: every other member of the new set reports its position and its tail. By answering, it has learned the new
   epoch and refuses entries of older ones. The greatest position wins: entries of one shard travel in counter order
   through FIFO streams, so positions name prefixes of one history, and the longest holds all the others.
3. *Re-send*: each member is sent what it lacks, in its numbered stream, under the new epoch, with the original
   versions. Receivers skip what is at or below their position. No new entry is made before step 4.
4. *Activate*: all have acknowledged. Everything that was reconciled is committed now, whatever its version.

A further epoch change starts over. This is view change in the sense of Viewstamped Replication Revisited (Liskov &
Cowling, 2012), with the manager's map in the place of the vote.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final

from zkv.core.epochs import COUNTER_RENEW_AT
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.state import NodeState
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import (
    Active,
    ActivePart,
    AdoptPart,
    Fence,
    MissingRows,
    Renew,
    Row,
    Tail,
    TailPull,
    packed_parts,
)
from zkv.core.protocol.wire import COUNTER_BITS, Malformed
from zkv.core.shardmap import DEAD, Shard

RETRY_MS: Final = 50.0
"""Interval at which unanswered questions are repeated, plus a round trip."""
REPORT_LIMIT: Final = 8192
"""Maximum activations in one report, so that it is never cut."""
REPORT_MS: Final = 200.0
"""Interval at which activations are reported again until the manager has acknowledged them."""
RENEW_MS: Final = 1000.0
"""Interval at which new epochs are asked for until they come."""


class Takeover:
    """One shard that is being taken over."""

    __slots__ = ("epoch", "lacking", "positions", "resent", "rows", "shard", "wait", "wait_until_ms")

    def __init__(self, shard: int, entry: Shard, others: Iterable[int], wait: set[int], wait_until_ms: float) -> None:
        self.shard = shard
        self.epoch = entry.epoch
        self.lacking = set(others)
        """Members that have not reported their tail."""
        self.positions: dict[int, int] = {}
        self.rows: dict[int, Sequence[Row]] = {}
        """member -> its tail, until reconciled."""
        self.resent: dict[int, int] | None = None
        """member -> sequence number of the batch with what it lacked; None until all tails are in."""
        self.wait = wait
        """Members that may still hold a lease on this shard."""
        self.wait_until_ms = wait_until_ms


class Takeovers:
    """All takeovers of one node."""

    def __init__(self, state: NodeState, primary: Primary, read_leases: ReadLeases) -> None:
        self.state = state
        self.primary = primary
        self.read_leases = read_leases
        self.running: dict[int, Takeover] = {}
        self.activated: dict[int, int] = {}
        """shard -> epoch under which it was last active here."""
        self.unreported: dict[int, int] = {}
        """shard -> epoch of activations that the manager has not acknowledged."""
        self._retry_ms = float("-inf")
        """When questions are asked again."""
        self._reported_ms = float("-inf")
        self._renewed_ms = float("-inf")
        self._resend: dict[int, list[MissingRows]] = defaultdict(list)
        """member -> the entries that it lacks, sent in this turn."""
        self._notices: dict[int, int] = {}
        """shard -> position, activated in this turn."""

    # --- start and end ---------------------------------------------------------------------------------------------

    def begin(self, shard: int, entry: Shard, *, stays: bool) -> None:
        """Take over `shard`, whose epoch is new. `stays`: this node was active under the epoch just before."""
        state = self.state
        self.abandon(shard)
        others = [boot for boot in entry.replicas if boot != state.boot]
        wait = self.may_hold_lease(entry)
        until_ms = self.read_leases.granted_until_ms(wait)
        if not stays:
            until_ms = max(until_ms, self.wait_until_ms(shard))
        elif until_ms <= state.now_ms:
            wait = set()  # only its read leases to dropped members count, and they have ended
        self.running[shard] = Takeover(shard, entry, others, wait, until_ms)
        self._retry_ms = float("-inf")
        if not stays and entry.epoch > 1:
            state.counters["takeovers"] += 1

    def may_hold_lease(self, entry: Shard) -> set[int]:
        """Members of the wait list that are not proven dead (SAFETY 15)."""
        members = self.state.map.members
        return {
            boot
            for boot in entry.wait_list
            if boot != self.state.boot and not (boot in members and members[boot].state == DEAD)
        }

    def wait_until_ms(self, shard: int) -> float:
        """When no lease that needed this node's grant can be valid any more."""
        settings = self.state.settings
        return self.state.grants.wait_from_ms(shard) + settings.lease_ms * (1 + settings.drift_margin)

    def abandon(self, shard: int) -> None:
        """End a takeover: the epoch changed again, or the shard has another primary."""
        self.running.pop(shard, None)
        self.unreported.pop(shard, None)
        self._notices.pop(shard, None)

    def skip_dead_members(self) -> None:
        """Stop waiting for members that the new map proves dead."""
        for takeover in self.running.values():
            takeover.wait &= self.may_hold_lease(self.state.map.shards[takeover.shard])

    def tick(self) -> float:
        """Do what is due. Return when this must run next."""
        self.send_requests()
        self.advance()
        self.announce()
        self.request_new_epochs()
        due_ms = float("inf")
        if self.running:
            self.state.tick_due = True  # an acknowledgement may complete a takeover
            waits_ms = (one.wait_until_ms for one in self.running.values() if one.wait)
            due_ms = min((self._retry_ms, *(ms for ms in waits_ms if ms > self.state.now_ms)))
        if self.unreported:
            due_ms = min(due_ms, self._reported_ms + REPORT_MS)
        return due_ms

    # --- questions and answers -------------------------------------------------------------------------------------

    def send_requests(self) -> None:
        """Ask for tails and for acknowledgements of the new epoch, again and again until they come."""
        state = self.state
        if not self.running or state.now_ms < self._retry_ms:
            return
        rtt_ms = 0.0
        for message_type, field in ((TailPull, "lacking"), (Fence, "wait")):
            by_peer: dict[int, list[Takeover]] = defaultdict(list)
            for takeover in self.running.values():
                for peer in getattr(takeover, field):
                    by_peer[peer].append(takeover)
            for peer, takeovers in by_peer.items():
                if peer in state.map.members:
                    rtt_ms = max(rtt_ms, state.stream_to(peer).round_trip.bound_ms)
                    # Ask for a grant as well: it counts if the peer knows the change already.
                    state.leases.renew_soon(state.map.version)
                    columns = [takeover.shard for takeover in takeovers], [takeover.epoch for takeover in takeovers]
                    state.send(peer, message_type(*columns))
        self._retry_ms = state.now_ms + RETRY_MS + rtt_ms

    def on_fenced(self, sender: int, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Stop waiting for a member that acknowledged these epochs: it no longer serves under older ones."""
        for shard, epoch in zip(shards, epochs, strict=True):
            takeover = self.running.get(shard)
            if takeover is not None and takeover.epoch == epoch:
                takeover.wait.discard(sender)

    def on_tail(self, sender: int, tail: Tail) -> None:
        """Take a member's position and tail. Raises Malformed if no tail leads from one position to the other.

        Questions are repeated, so an answer may come after the activation and name entries made since. It is ignored.
        """
        takeover = self.running.get(tail.shard)
        if takeover is None or takeover.epoch != tail.epoch or sender not in takeover.lacking:
            return
        _check_tail(tail)
        own = self.state.store.positions[tail.shard]
        if not tail.rows and tail.position > own:
            raise Malformed("a tail does not reach its position")
        if tail.position < own and not any(
            row.version == own for row in self.state.tails_of((tail.shard,))[tail.shard]
        ):
            raise Malformed("a member in sync says that it lacks what is committed")
        takeover.lacking.discard(sender)
        takeover.positions[sender] = tail.position
        takeover.rows[sender] = tail.rows

    # --- the steps of a takeover -----------------------------------------------------------------------------------

    def advance(self) -> None:
        """Move every takeover as far as it can go; called once a turn."""
        if not self.running:
            return
        for takeover in self.running.values():
            if takeover.resent is None and not takeover.lacking:
                self.reconcile(takeover)
        self._send_lacking()
        ready = [
            takeover.shard
            for takeover in self.running.values()
            if self._is_wait_over(takeover) and self._is_acked(takeover)
        ]
        if ready:
            self._activate(ready)

    def reconcile(self, takeover: Takeover) -> None:
        """Adopt the longest tail, and work out what each member lacks (SAFETY 16)."""
        state, shard = self.state, takeover.shard
        own = state.store.positions[shard]
        longest = max(takeover.positions, key=takeover.positions.__getitem__, default=None)
        if longest is not None and takeover.positions[longest] > own:
            self.adopt(shard, takeover.rows[longest])
            state.counters["tails adopted"] += 1
        best = state.store.positions[shard]
        assert longest is None or best >= takeover.positions[longest], (
            f"the tail of shard {shard} from {state.map.name_of(longest)} ends before its own position"
        )
        takeover.resent = {}
        behind = {peer: position for peer, position in takeover.positions.items() if position < best}
        if behind:
            state.counters["reconciles with a tail"] += 1
            rows = state.tails_of((shard,))[shard]
            for peer, position in behind.items():
                missing = [row for row in rows if row.version > position]
                assert missing and missing[-1].version == best, f"the tail of shard {shard} does not reach its position"
                self._resend[peer].append(MissingRows(shard, takeover.epoch, missing))
                takeover.resent[peer] = 0
        takeover.rows.clear()

    def adopt(self, shard: int, rows: Sequence[Row]) -> None:
        """Apply entries that another member has and this node lacks."""
        self.state.adopt(shard, rows)

    def _send_lacking(self) -> None:
        """Send each member what it lacks, as one batch of its stream."""
        for peer, lacking in self._resend.items():
            seq = self.state.send_batch(peer, packed_parts([AdoptPart(lacking)]), commits=False)
            for shard, _, _ in lacking:
                resent = self.running[shard].resent
                assert resent is not None
                resent[peer] = seq
        self._resend.clear()

    def _is_acked(self, takeover: Takeover) -> bool:
        """Whether all members hold everything under the new epoch."""
        if takeover.resent is None:
            return False
        outgoing = self.state.outgoing
        return all(outgoing[peer].acked >= seq for peer, seq in takeover.resent.items())

    def _is_wait_over(self, takeover: Takeover) -> bool:
        """Whether no member of an earlier set can hold a lease any more."""
        return not takeover.wait or self.state.now_ms >= takeover.wait_until_ms

    def _activate(self, shards: list[int]) -> None:
        state, primary = self.state, self.primary
        for shard in shards:
            takeover = self.running.pop(shard)
            position = state.store.positions[shard]
            state.store.committed[shard] = position
            primary.activate(shard, primary.term_start[shard])
            state.store.expiry.unpark(shard)
            self.activated[shard] = takeover.epoch
            self.unreported[shard] = takeover.epoch
            self._notices[shard] = position
        self._reported_ms = float("-inf")
        # All members have answered under the new epoch, so their next grants count.
        state.leases.renew_soon(max(state.map.shards[shard].changed for shard in shards))
        state.prune_tails()
        primary.refresh_leases()
        primary.unblock(set(shards))

    def announce(self) -> None:
        """Tell members the commit positions, in their streams, and the manager the activations; once a turn."""
        state = self.state
        if self._notices:
            grouped: dict[Any, list[int]] = defaultdict(list)
            for shard in self._notices:
                grouped[self.primary.group_of[shard]].append(shard)
            for group, shards in grouped.items():
                if group is None:
                    continue
                epochs, positions = ([column[shard] for shard in shards] for column in (self.activated, self._notices))
                self.primary.notify(group, ActivePart(shards, epochs, positions))
            self._notices.clear()
        if self.unreported and state.now_ms - self._reported_ms >= REPORT_MS:
            self._reported_ms = state.now_ms
            shards = list(islice(self.unreported, REPORT_LIMIT))
            state.send(MANAGER, Active(shards, [self.unreported[shard] for shard in shards]))

    def on_report_acked(self, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Forget reports that the manager acknowledged."""
        for shard, epoch in zip(shards, epochs, strict=True):
            if self.unreported.get(shard) == epoch:
                del self.unreported[shard]
                self._reported_ms = float("-inf")  # there may be more than fit into one report

    def request_new_epochs(self) -> None:
        """Ask for new epochs before the version counter is used up. Under new epochs it begins anew."""
        state = self.state
        if self.primary.counter >= COUNTER_RENEW_AT and state.now_ms - self._renewed_ms >= RENEW_MS:
            self._renewed_ms = state.now_ms
            state.send(MANAGER, Renew(self.primary.counter))

    def report_again(self) -> None:
        """Repeat all reports to a manager that has started anew."""
        self.unreported = {shard: self.activated[shard] for shard in self.primary.active}
        self._reported_ms = float("-inf")


def _check_tail(tail: Tail) -> None:
    """Raise Malformed for an impossible tail. Its rows must be older than its epoch, ascend, and reach its position."""
    versions = [row.version for row in tail.rows]
    if versions != sorted(set(versions)) or (versions and versions[-1] < tail.position):
        raise Malformed("a tail's versions ascend to its position")
    if max(versions, default=tail.position) >= tail.epoch << COUNTER_BITS:
        raise Malformed("a tail names an entry of an epoch to come")
