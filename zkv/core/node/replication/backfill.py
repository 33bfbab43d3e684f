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

`backfill_batches` builds the batches. This module sends them, and takes a backfill through the last two phases.

Backfills are throttled. Only a few chunks per learner may be in flight, and the total rate is limited to
`fill_bytes_per_s`. While clients keep the node busy, backfills follow `pacing` like all background work. The shards of
one learner are sent sequentially, and different learners take turns. A learner whose disk is filling up limits in each
grant what it is sent, and the backfill waits while that limit is 0.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from itertools import count
from math import inf
from typing import Final

from zkv.core.node.environment.pacing import Pace
from zkv.core.node.replication.backfill_batches import BatchBuilder, Slice, chunks_in
from zkv.core.node.replication.backfill_progress import Backfill
from zkv.core.node.replication.backfill_reports import BackfillReports
from zkv.core.node.replication.difference import Offers
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
from zkv.core.node.state import NodeState
from zkv.core.protocol.messages import Digests

BATCH_COST: Final = 32
BYTES_PER_COST: Final = 512
"""Each batch adds `BATCH_COST` to the cost of a `Slice`, and 1 for this many bytes."""
WINDOW_CHUNKS: Final = 4
"""Unacknowledged chunks allowed per learner, besides those that cover the round trip. A busy node allows one."""
BURST_MS: Final = 20.0
"""Unused bandwidth accumulates for at most this long."""


class Backfills:
    """The backfills that one node runs as a primary."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self.running: dict[tuple[ReplicaGroup, int], Backfill] = {}
        self._budget_bytes = 0.0
        self._refilled_ms = 0.0
        self._pace = Pace(state, state.client_load)
        self._slice = Slice(state)
        self._slices = 0
        self._batches = BatchBuilder(state, self._slice)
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
        """Send the chunks that are due, and move backfills to their next phases. Return the time of the next tick."""
        if not self.running and not any(group.learners for group in self.primary.groups):
            return float("inf")
        self.state.timer.request()  # any acknowledgement may make room for the next chunk
        self._sync_with_groups()
        self._refill_budget()
        if self._pace.is_due:
            self._slice.due_ms = inf
            self._run_slice()
        else:
            self._slice.due_ms = self._pace.due_ms
        for backfill in self.running.values():
            self._promote(backfill)
        self.state.stats.fill_left_keys = sum(backfill.remaining_keys for backfill in self.running.values())
        if self._budget_bytes > 0:
            return self._slice.due_ms
        # The rate limit is used up. Continue a millisecond after the budget has returned to zero.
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
        if not self._slice.has_time:  # the slice has done its share of work, so a rest begins
            self._slices += 1
            self._slice.cost = 0
            self._pace.begin(writes=True)
            self._slice.due_ms = self._pace.due_ms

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
        # A long round trip needs more chunks in flight to reach the rate limit.
        window = least + chunks_in(self._rate() * rtt_ms)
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
                packed = self._batches.next_batch(backfill)
                if not packed:  # the next batch is not ready, or all have been sent
                    break
                backfill.last_seq = self.state.peers.send_batch(backfill.learner, packed, commits=False)
                backfill.in_flight.append(backfill.last_seq)
                self._slice.cost += BATCH_COST + len(packed) // BYTES_PER_COST
                in_flight += 1
                self._budget_bytes -= len(packed)
                self.state.peers.backfilled_bytes[backfill.learner] += len(packed)
                self.state.stats.fill_bytes += len(packed)
                self.state.counters["chunks sent"] += 1

    # --- promotion to replica -----------------------------------------------------------------------------------------

    def _promote(self, backfill: Backfill) -> None:
        """Move a backfill to the join phase and then to the report phase, if it is ready for them (SAFETY 22)."""
        state = self.state
        group = backfill.group
        acked = state.peers.stream_to(backfill.learner).acked
        # A shard that has entered the group since the last round began is not in `sent` yet.
        complete = backfill.all_sent and group.shards <= backfill.sent and acked >= backfill.last_seq
        if complete and not backfill.joined and self.has_grant(backfill):  # a lease grant from the learner
            backfill.joined = True
            self.primary.join(group, backfill.learner)
        if not backfill.joined or backfill.reported:
            return
        if self.is_caught_up(backfill, acked) and self.is_durable(backfill):
            backfill.reported = True
            state.counters["backfills reported"] += 1
            self.reports.add(backfill.learner, backfill.group.shards)

    def has_grant(self, backfill: Backfill) -> bool:
        """Return whether the learner has sent a grant, and knows if clients cache its shards (SAFETY 11, 65)."""
        peers = self.state.peers
        until_ms = peers.leases.until_ms((backfill.learner,), backfill.group.changed)
        if self.state.cache_leases.has_node_leases:  # only a valid grant that answers a notice of that counts
            return peers.cache_notices.is_confirmed(until_ms)
        return until_ms > -inf  # on a slow machine, every grant has expired when it arrives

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
