"""Take over shards after an epoch change: wait for old leases, reconcile the tails and activate (SAFETY 15-17).

A takeover runs whenever a shard's epoch changes and this node is its primary, even if it was the primary before. It has
four phases, of which the first runs concurrently with the next two:

1. *Wait* until no member of the wait list can hold a lease. This is the case once the map proves the member dead, the
   member acknowledges the new epoch, or a lease duration plus the drift margin has passed since this node's last grant
   to the former primary. A primary that was active and remains primary waits only for the read leases that it gave to
   removed replicas.
2. *Collect* the position and tail of every other replica. A replica that replies knows the new epoch and refuses
   entries from older ones. The greatest position wins: a shard's entries travel in counter order through FIFO streams,
   so all positions denote prefixes of one history, and the longest contains the others.
3. *Re-send* to each replica the entries that it lacks, in its stream, under the new epoch and with their original
   versions. Receivers skip entries at or below their position. No new entry is created before phase 4.
4. *Activate* the shard once all replicas have acknowledged and this node has logged its entries. Every reconciled entry
   is now committed, whatever its version. If clients may have cached its keys, a new primary first waits for one more
   node lease (SAFETY 65).

Another epoch change restarts the takeover. This is the view change of Viewstamped Replication Revisited (Liskov &
Cowling, 2012), with the manager's map in place of the vote.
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
"""Interval between repetitions of a pending request, in addition to one round trip."""
REPORT_LIMIT: Final = 8192
"""Maximum number of activations in one report, so that the report is never fragmented."""
REPORT_MS: Final = 200.0
"""Interval at which activations are reported again until the manager has acknowledged them."""
RENEW_MS: Final = 1000.0
"""Interval between requests for new epochs."""


class Takeover:
    """The takeover of one shard."""

    __slots__ = (
        "append",
        "caches_until_ms",
        "epoch",
        "lacking",
        "positions",
        "resent",
        "rows",
        "shard",
        "wait",
        "wait_until_ms",
    )

    def __init__(self, shard: int, entry: Shard, others: Iterable[int], wait: set[int], wait_until_ms: float) -> None:
        self.shard = shard
        self.epoch = entry.epoch
        self.lacking = set(others)
        """The replicas that have not reported their tail."""
        self.positions: dict[int, int] = {}
        self.rows: dict[int, Sequence[Row]] = {}
        """Replica -> its tail. Cleared after reconciliation."""
        self.resent: dict[int, int] | None = None
        """Replica -> sequence number of the batch with its missing entries. None until all tails have arrived."""
        self.append = 0
        """The append of this node's WAL that has the last of the reconciled entries, and the map."""
        self.wait = wait
        """Members that may still hold a lease on this shard."""
        self.wait_until_ms = wait_until_ms
        """The time by which those leases have expired, even if the members never reply."""
        self.caches_until_ms: float | None = None
        """The time by which no client serves the shard from its cache. None while a former primary may still serve."""


class Takeovers:
    """All takeovers of one node."""

    def __init__(self, state: NodeState, primary: Primary, read_leases: ReadLeases) -> None:
        self.state = state
        self.primary = primary
        self.read_leases = read_leases
        self._storage = state.storage
        self._store = state.storage.store
        self.running: dict[int, Takeover] = {}
        self.activated: dict[int, int] = {}
        """Shard -> the epoch under which it was last active here."""
        self.unreported: dict[int, int] = {}
        """Shard -> epoch, for the activations that the manager has not acknowledged."""
        self._retry_ms = float("-inf")
        """When the pending requests are next repeated."""
        self._reported_ms = float("-inf")
        self._renewed_ms = float("-inf")
        self._resend: dict[int, list[MissingRows]] = defaultdict(list)
        """Replica -> its missing entries, to be sent in this step."""
        self._notices: dict[int, int] = {}
        """Shard -> position, for the shards activated in this step."""

    # --- life cycle ---------------------------------------------------------------------------------------------------

    def begin(self, shard: int, entry: Shard, *, stays: bool) -> None:
        """Start the takeover of `shard` under a new epoch. `stays` means that it was active here in the previous
        one.
        """
        state = self.state
        self.abandon(shard)
        others = [boot for boot in entry.replicas if boot != state.boot]
        wait = self.may_hold_lease(entry)
        until_ms = self.read_leases.granted_until_ms(wait)
        if not stays:
            until_ms = max(until_ms, self.wait_until_ms(shard))
        elif until_ms <= state.now_ms:
            wait = set()  # only read leases given to removed replicas matter, and they have expired
        takeover = self.running[shard] = Takeover(shard, entry, others, wait, until_ms)
        if stays:
            takeover.caches_until_ms = float("-inf")  # `CacheLeases` knows the leases that this node has granted
        self._retry_ms = float("-inf")
        if not stays and entry.epoch > 1:
            state.counters["takeovers"] += 1

    def may_hold_lease(self, entry: Shard) -> set[int]:
        """Return the members of the wait list that are not proven dead (SAFETY 15)."""
        members = self.state.map.members
        return {
            boot
            for boot in entry.wait_list
            if boot != self.state.boot and not (boot in members and members[boot].state == DEAD)
        }

    def wait_until_ms(self, shard: int) -> float:
        """Return the time by which every lease on `shard` that depended on this node's grant has expired."""
        settings = self.state.settings
        lease_ms = self.state.longest_timers.lease_ms
        return self.state.peers.grants.wait_from_ms(shard) + lease_ms * (1 + settings.drift_margin)

    def abandon(self, shard: int) -> None:
        """Abort the takeover of `shard`, because its epoch has changed again or it has another primary."""
        self.running.pop(shard, None)
        self.unreported.pop(shard, None)
        self._notices.pop(shard, None)

    def skip_dead_members(self) -> None:
        """Stop waiting for members that the new map proves dead."""
        for takeover in self.running.values():
            takeover.wait &= self.may_hold_lease(self.state.map.shards[takeover.shard])

    def tick(self) -> float:
        """Advance all takeovers and send what is due. Return the time of the next tick."""
        if self.state.wal.disk.holds_commits:
            return float("inf")  # the WAL lacks records, and an activation is a commit (SAFETY 34)
        self.send_requests()
        self.advance()
        self.announce()
        self.request_new_epochs()
        due_ms = float("inf")
        if self.running:
            self.state.timer.request()  # any acknowledgement may complete a takeover
            waits_ms = [takeover.wait_until_ms for takeover in self.running.values() if takeover.wait]
            # A wait for caches that has not begun counts as 0, which the next line ignores like any past time.
            waits_ms += [takeover.caches_until_ms or 0.0 for takeover in self.running.values()]
            due_ms = min((self._retry_ms, *(ms for ms in waits_ms if ms > self.state.now_ms)))
        if self.unreported:
            due_ms = min(due_ms, self._reported_ms + REPORT_MS)
        return due_ms

    # --- requests and replies -----------------------------------------------------------------------------------------

    def send_requests(self) -> None:
        """Request tails and acknowledgements of the new epoch, and repeat the requests until the replies arrive."""
        state = self.state
        if not self.running or state.now_ms < self._retry_ms:
            return
        rtt_ms = 0.0
        # Ask the replicas for the tails that are missing, and the possible holders of leases to confirm the epoch.
        for message_type, field in ((TailPull, "lacking"), (Fence, "wait")):
            by_peer: dict[int, list[Takeover]] = defaultdict(list)
            for takeover in self.running.values():
                for peer in getattr(takeover, field):
                    by_peer[peer].append(takeover)
            for peer, takeovers in by_peer.items():
                if peer in state.map.members:
                    rtt_ms = max(rtt_ms, state.peers.stream_to(peer).round_trip.bound_ms)
                    # Request a grant as well. It is usable if the peer already knows of the change.
                    state.peers.leases.renew_soon(state.map.version)
                    columns = [takeover.shard for takeover in takeovers], [takeover.epoch for takeover in takeovers]
                    state.outbox.send(peer, message_type(*columns))
        self._retry_ms = state.now_ms + RETRY_MS + rtt_ms

    def on_fenced(self, sender: int, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Stop waiting for a member that has acknowledged these epochs, since it no longer serves under older ones."""
        for shard, epoch in zip(shards, epochs, strict=True):
            takeover = self.running.get(shard)
            if takeover is not None and takeover.epoch == epoch:
                takeover.wait.discard(sender)

    def on_tail(self, sender: int, tail: Tail) -> None:
        """Record a replica's position and tail. Raises Malformed if no tail connects its position with this node's.

        Requests are repeated, so a reply may arrive after the activation and contain newer entries. It is ignored.
        """
        takeover = self.running.get(tail.shard)
        if takeover is None or takeover.epoch != tail.epoch or sender not in takeover.lacking:
            return
        _check_tail(tail)
        own = self._store.positions[tail.shard]
        if not tail.rows and tail.position > own:
            raise Malformed(f"invalid tail: no entries lead to position {tail.position}")
        # A tail has only uncommitted entries. If ours lacks `own`, that is committed, so no replica can be behind.
        if tail.position < own and not any(
            row.version == own for row in self._storage.tails_of((tail.shard,))[tail.shard]
        ):
            raise Malformed(f"invalid tail: position {tail.position} of an in-sync replica lacks committed entries")
        takeover.lacking.discard(sender)
        takeover.positions[sender] = tail.position
        takeover.rows[sender] = tail.rows

    # --- phases -------------------------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Advance every takeover as far as possible. Called once per tick."""
        if not self.running:
            return
        if self.state.map.bond and next(iter(self.running.values())).lacking:
            return  # the tails of joint shards arrive together, so none can go on
        loading = self._storage.stale.loading
        for takeover in self.running.values():
            # Reconcile once, when all tails have arrived and any adopted stale copy has been loaded (SAFETY 67).
            if takeover.resent is None and not takeover.lacking and takeover.shard not in loading:
                self.reconcile(takeover)
                takeover.append = self.state.wal.last_append
        self._send_lacking()
        ready = [
            takeover.shard
            for takeover in self.running.values()
            if self._is_wait_over(takeover)
            and self._is_acked(takeover)
            and self.has_outlasted_caches(takeover)
            and self._is_logged(takeover)
        ]
        if ready and self._may_begin_alone(ready):
            self._activate(ready)

    def _may_begin_alone(self, shards: Sequence[int]) -> bool:
        """Return whether `shards` may be activated now. Joint ones are activated all at once (SAFETY 76)."""
        shard_map = self.state.map
        return not shard_map.bond or len(shards) == len(shard_map.shards)

    def reconcile(self, takeover: Takeover) -> None:
        """Adopt the longest tail and determine the entries that each replica lacks (SAFETY 16)."""
        assert takeover.resent is None, "a takeover reconciles only once"
        assert not takeover.lacking, "the longest tail is known only when all replicas have reported theirs"
        state = self.state
        shard = takeover.shard
        own = self._store.positions[shard]
        longest = max(takeover.positions, key=takeover.positions.__getitem__, default=None)
        if longest is not None and takeover.positions[longest] > own:
            self.adopt(shard, takeover.rows[longest])
            state.counters["tails adopted"] += 1
        best = self._store.positions[shard]
        assert longest is None or best >= takeover.positions[longest], (
            f"the tail of shard {shard} from {state.map.name_of(longest)} ends before its own position"
        )
        takeover.resent = {}
        behind = {peer: position for peer, position in takeover.positions.items() if position < best}
        if behind:
            state.counters["takeovers with a lagging replica"] += 1
            rows = self._storage.tails_of((shard,))[shard]
            for peer, position in behind.items():
                missing = [row for row in rows if row.version > position]
                assert missing and missing[-1].version == best, f"the tail of shard {shard} does not reach its position"
                self._resend[peer].append(MissingRows(shard, takeover.epoch, missing))
                takeover.resent[peer] = 0  # `_send_lacking` replaces this with the number of its batch
        takeover.rows.clear()

    def adopt(self, shard: int, rows: Sequence[Row]) -> None:
        """Apply the entries that another replica has and this node lacks."""
        self._storage.adopt(shard, rows)

    def _send_lacking(self) -> None:
        """Send each replica its missing entries as one batch of its stream."""
        for peer, lacking in self._resend.items():
            seq = self.state.peers.send_batch(peer, packed_parts([AdoptPart(lacking)]), commits=False)
            for shard, _, _ in lacking:
                resent = self.running[shard].resent
                assert resent is not None
                resent[peer] = seq
        self._resend.clear()

    def _is_acked(self, takeover: Takeover) -> bool:
        """Return whether every replica has confirmed under the new epoch that it holds all entries."""
        if takeover.resent is None:  # the tails have not been reconciled yet
            return False
        outgoing = self.state.peers.outgoing
        return all(outgoing[peer].acked >= seq for peer, seq in takeover.resent.items())

    def _is_logged(self, takeover: Takeover) -> bool:
        """Return whether each replica with a disk, and at least one, has the reconciled entries (SAFETY 34, 70)."""
        state = self.state
        shard = takeover.shard
        if not (state.wal.may_promise(takeover.append) and self.primary.commits.knows_disks):
            return False
        if self.primary.copies_among(state.map.shards[shard].replicas):
            return True
        return not self._storage.tails_of((shard,))[shard]  # the activation would commit nothing

    def _is_wait_over(self, takeover: Takeover) -> bool:
        """Return whether no former replica can still hold a lease."""
        return not takeover.wait or self.state.now_ms >= takeover.wait_until_ms

    def has_outlasted_caches(self, takeover: Takeover) -> bool:
        """Return whether the node leases of former primaries have ended. The other waits must be over.

        Clients serve cached keys under such leases. The first call fixes the end of this wait (SAFETY 65).
        """
        if takeover.caches_until_ms is None:
            assert self._is_wait_over(takeover), "the wait for caches begins when no former primary can serve"
            takeover.caches_until_ms = self.state.peers.cache_notices.leases_end_ms()
            if takeover.caches_until_ms > self.state.now_ms:
                self.state.counters["takeovers that waited for caches"] += 1
        return self.state.now_ms >= takeover.caches_until_ms

    def _activate(self, shards: list[int]) -> None:
        """Commit everything that was reconciled, start serving `shards`, and queue the announcements (SAFETY 17)."""
        state = self.state
        primary = self.primary
        for shard in shards:
            takeover = self.running.pop(shard)
            assert takeover.resent is not None, "a shard is activated only after its tails are reconciled"
            position = self._store.positions[shard]
            self._store.committed[shard] = position
            primary.activate(shard, primary.term_start[shard])
            # Resume the expiries and trims that came due while this node did not serve the shard.
            self._store.expiry.unpark(shard)
            self._store.collections.trims.wheel.unpark(shard)
            self.activated[shard] = takeover.epoch
            self.unreported[shard] = takeover.epoch
            self._notices[shard] = position
        self._reported_ms = float("-inf")
        # All replicas have replied under the new epoch, so their next grants will cover these shards.
        state.peers.leases.renew_soon(max(state.map.shards[shard].changed for shard in shards))
        self._storage.prune_tails()
        primary.refresh_leases()
        primary.replies.unblock(set(shards))

    def announce(self) -> None:
        """Send the new commit positions to the replicas, in their streams, and report activations to the manager."""
        state = self.state
        if self._notices:
            grouped: dict[Any, list[int]] = defaultdict(list)
            for shard in self._notices:
                grouped[self.primary.group_of[shard]].append(shard)
            for group, shards in grouped.items():
                if group is None:  # the shard has been given up since its activation
                    continue
                epochs, positions = ([column[shard] for shard in shards] for column in (self.activated, self._notices))
                self.primary.notify(group, ActivePart(shards, epochs, positions))
            self._notices.clear()
        if self.unreported and state.now_ms - self._reported_ms >= REPORT_MS:
            self._reported_ms = state.now_ms
            shards = list(islice(self.unreported, REPORT_LIMIT))
            state.outbox.send(MANAGER, Active(shards, [self.unreported[shard] for shard in shards]))

    def on_report_acked(self, shards: Iterable[int], epochs: Iterable[int]) -> None:
        """Drop the reports that the manager has acknowledged."""
        for shard, epoch in zip(shards, epochs, strict=True):
            if self.unreported.get(shard) == epoch:
                del self.unreported[shard]
                self._reported_ms = float("-inf")  # more may remain than fit into one report

    def request_new_epochs(self) -> None:
        """Request new epochs before the version counter is exhausted. The counter restarts under new epochs."""
        state = self.state
        if self.primary.counter >= COUNTER_RENEW_AT and state.now_ms - self._renewed_ms >= RENEW_MS:
            self._renewed_ms = state.now_ms
            state.outbox.send(MANAGER, Renew(self.primary.counter))

    def report_again(self) -> None:
        """Repeat all reports, because the manager has restarted."""
        self.unreported = {shard: self.activated[shard] for shard in self.primary.active}
        self._reported_ms = float("-inf")


def _check_tail(tail: Tail) -> None:
    """Raise Malformed unless the tail's versions increase, reach its position and precede its epoch."""
    versions = [row.version for row in tail.rows]
    if versions != sorted(set(versions)) or (versions and versions[-1] < tail.position):
        raise Malformed(f"invalid tail: versions must increase up to position {tail.position}")
    if max(versions, default=tail.position) >= tail.epoch << COUNTER_BITS:
        raise Malformed(f"invalid tail: versions must be older than epoch {tail.epoch}")
