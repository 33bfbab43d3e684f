"""Watch the attempts in flight: hedge the slow reads, and give up on the attempts that will get no reply.

An attempt is given up when its timeout passes, its connection breaks, or its node leaves the map. Its operations are
then *in doubt* (SAFETY 25), and `retries` sends them again.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from functools import partial
from typing import Final

from zkv.core import operations
from zkv.core.client.attempts import BatchAttempt
from zkv.core.client.calls import Call
from zkv.core.client.direct import DirectRequests
from zkv.core.client.failure_outcome import state_of
from zkv.core.client.links import DirectRequest, Link
from zkv.core.client.liveness import HELLO_MS, Liveness
from zkv.core.client.retries import Retries
from zkv.core.protocol import waits, wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.shardmap import DEAD, UP
from zkv.core.transport.direct import DIRECT_REPEAT_MS
from zkv.core.transport.fragments import Fragments

ATTEMPT_MS: Final = 500.0
"""Timeout of the first attempt, plus a round trip. It doubles with each attempt.

After a timeout, the client requests a newer map from the manager. It retries the unfinished operations, unless other
replies have recently been as slow.
"""
REPLICA_ATTEMPT_MS: Final = 150.0
"""Timeout at a backup. It is short because the primary can always be asked instead."""
ATTEMPT_MAX_MS: Final = 2000.0
"""Maximum timeout of a small attempt, and initial timeout of a large one, which queues behind other clients.

The timeout of a large attempt keeps doubling, because retries slow down a busy node further.
"""
MIB_MS: Final = 100.0
"""Additional timeout for each MiB of a request."""


def held_ms(op: int | bytes) -> float:
    """Return for how long a node may hold a request beyond the usual timeout of an attempt."""
    return waits.HOLD_MS if op == operations.POLL else 0.0


def direct_wait_ms(link: Link) -> float:
    """Return how long the latest request on a link may stay unconfirmed on the direct connection.

    A request that queues behind others gets more time, because repetitions slow down a busy node further.
    """
    return min(DIRECT_REPEAT_MS * len(link.in_flight), ATTEMPT_MS / 2)


def large_timeout_ms(attempt: BatchAttempt, body_bytes: int) -> float:
    """Return the timeout of an attempt whose request is large."""
    backoff: int = 2 ** min(attempt.number - 1, 8)
    return ATTEMPT_MAX_MS * backoff + body_bytes // 2**20 * MIB_MS


class Timeouts:
    """The timeouts of one client's attempts. With `hedging`, a slow read also goes to a second replica."""

    def __init__(
        self, retries: Retries, direct: DirectRequests, liveness: Liveness, fragments: Fragments, *, hedging: bool
    ) -> None:
        self.state = retries.state
        self.router = retries.router
        self.liveness = liveness
        self._retries = retries
        self._direct = direct
        self._fragments = fragments
        self._hedging = hedging

    def register(self, link: Link, request: int, attempt: BatchAttempt, sent_ms: float, deadline_ms: float) -> None:
        """Record an attempt as in flight, and set its timeout."""
        state = self.state
        assert link.offset_ms is not None
        attempt.sent_ms = sent_ms
        attempt.deadline_ms = deadline_ms
        attempt.offset_ms = link.offset_ms
        timeout_ms = REPLICA_ATTEMPT_MS if attempt.op in operations.REPLICA_READS else ATTEMPT_MS
        timeout_ms = min(timeout_ms * 2 ** min(attempt.number - 1, 8), ATTEMPT_MAX_MS)
        if state.slowdown > 1:  # half of the call's time is kept for a retry
            timeout_ms = max(timeout_ms, min(state.slowdown * timeout_ms, (deadline_ms - sent_ms) / 2))
        attempt.timeout_ms = timeout_ms + link.round_trip.bound_ms
        state.due_ms = min(state.due_ms, sent_ms + attempt.timeout_ms)
        link.in_flight[request] = attempt
        link.last_request = request
        link.is_answered = False
        state.counts["requests"] += 1
        state.counts["operations"] += len(attempt.indices)
        if attempt.number == 1:
            # First attempts earn the tokens that retries and hedged reads spend.
            self._retries.budget.on_first_attempt()
            if attempt.batch.any_replica:
                self.router.selector.earn_hedges(len(attempt.indices))

    def adopt(
        self, link: Link, request: int, attempt: BatchAttempt, sent_ms: float, direct: DirectRequest | None
    ) -> None:
        """Register a batch and its first attempt, which a fast path has sent."""
        attempt.batch.attempts = 1
        self.router.register(attempt.batch)
        self.register(link, request, attempt, sent_ms, attempt.batch.deadline_ms())
        if direct is not None:
            attempt.is_direct = True
            link.unconfirmed[request] = direct
            self.state.due_ms = min(self.state.due_ms, direct.repeat_ms)

    # --- periodic tasks -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Time out attempts, hedge slow reads, and move the reads that are queued for a silent replica."""
        self._time_out()
        if self._hedging:
            self._hedge()
            self.state.tick_due = True
        for boot, link in list(self.state.links.items()):
            # The node has not answered a ping, and operations are queued for it.
            silent = link.pinged_ms is not None and link.waiting
            if silent and self.state.now_ms >= self.liveness.silent_ms(link, REPLICA_ATTEMPT_MS):
                self.router.reroute_replica_reads(boot, link)

    def next_ms(self, *, has_calls: bool) -> float:
        """Return the time at which `tick` is next due. Nodes are pinged only while the client `has_calls`."""
        now_ms = self.state.now_ms
        selector = self.router.selector
        due_ms = []
        hedge_delay_ms = selector.hedge_delay_ms if self._hedging else float("inf")
        for boot, link in self.state.links.items():
            if link.waiting and state_of(self.state.map, boot) == DEAD:  # only a new map can help these operations
                due_ms.append(self.liveness.follower.pulls.next_ms(MANAGER))
                continue
            for attempt in link.in_flight.values():
                due_ms.append(link.expiry_ms(attempt))
                if attempt.batch.any_replica and not attempt.hedged:
                    due_ms.append(attempt.sent_ms + hedge_delay_ms)
            if not (has_calls and link.broken):
                continue
            if link.waiting or link.pinged_ms is not None:
                due_ms.append(link.hello_ms + self.liveness.hello_ms)
            if link.pinged_ms is not None:
                silent_ms = self.liveness.silent_ms(link, REPLICA_ATTEMPT_MS)
                if now_ms < silent_ms:
                    due_ms.append(silent_ms)
        return min(due_ms, default=float("inf"))

    def _hedge(self) -> None:
        """Send reads that take longer than usual to a second replica."""
        selector = self.router.selector
        counts = self.state.counts
        hedge_delay_ms = selector.hedge_delay_ms
        for boot, link in list(self.state.links.items()):
            for attempt in list(link.in_flight.values()):
                if attempt.hedged or not attempt.batch.any_replica:
                    continue
                if self.state.now_ms - attempt.sent_ms < hedge_delay_ms:
                    continue
                attempt.hedged = True
                still_open = attempt.still_open()
                if still_open and selector.take_hedges(len(still_open)):
                    counts["hedges"] += 1
                    counts["hedged operations"] += len(still_open)
                    self.router.hedge(attempt.batch, boot, still_open)

    def _time_out(self) -> None:
        """Give up on the attempts whose timeout has passed, and schedule their retries."""
        now_ms = self.state.now_ms
        for boot, link in self.state.links.items():
            late = [request for request, attempt in link.in_flight.items() if now_ms >= link.expiry_ms(attempt)]
            if not late:
                continue
            if self._fragments.is_progressing(boot, now_ms):  # a large request or reply is still in transit
                for attempt in map(link.in_flight.__getitem__, late):
                    # A retry would take just as long, so extend the timeout instead.
                    elapsed_ms = now_ms - attempt.sent_ms
                    attempt.timeout_ms = elapsed_ms + max(ATTEMPT_MS + link.round_trip.bound_ms, elapsed_ms / 2)
                self.liveness.pull_map()  # the node may have died in the middle of the transfer
                continue
            lost = [request for request in late if not self._extend(link.in_flight[request])]
            if lost:
                self.abandon_attempts(boot, lost)
            else:
                self.liveness.check_map()  # the node may be gone instead of slow

    def _extend(self, attempt: BatchAttempt) -> bool:
        """Extend the timeout of an attempt if other replies have recently taken as long. Return whether they have.

        A retry would only add to the load. Half of the call's time is kept for one, in case the request is lost.
        """
        if attempt.op in operations.REPLICA_READS:  # the primary can be asked instead
            return False
        now_ms = self.state.now_ms
        expected_ms = held_ms(attempt.op) + self.state.delay.allowance_ms(now_ms)
        limit_ms = min(expected_ms, (attempt.deadline_ms - attempt.sent_ms) / 2)
        elapsed_ms = now_ms - attempt.sent_ms
        if elapsed_ms + HELLO_MS > limit_ms:
            return False
        attempt.timeout_ms = min(limit_ms, elapsed_ms + ATTEMPT_MS)
        return True

    # --- failed attempts ----------------------------------------------------------------------------------------------

    def abandon_attempts(self, boot: int, requests: Sequence[int] | None = None) -> None:
        """Stop waiting for attempts to a node, by default for all that are in flight.

        Their unfinished operations are retried once the node has replied to a HELLO, or at another node if the map
        names one.
        """
        link = self.state.links[boot]
        self._direct.repeat(boot, link)
        cause = "has not replied"
        if requests is None:
            cause = "has disconnected"
            requests = list(link.in_flight)
        for request in requests:
            attempt = link.mark_late(request)
            attempt.mark_in_doubt()
            self.state.record_setback(boot, attempt, cause)
            if attempt.batch.any_replica:  # count the timeout as its latency, so that reads prefer other replicas
                link.record_latency(attempt.timeout_ms)
            self._retries.reschedule(attempt, self.state.now_ms, is_free=False)
        self.liveness.check_map()
        self.liveness.ping(boot, link)  # a reply may wait for a commit, but a HELLO is answered at once

    def withdraw_large_writes(self, call: Call) -> None:
        """Stop sending the fragments of a failed call's writes, which its caller's next request would overtake.

        The operations of other calls in the same requests are sent again (SAFETY 24).
        """
        batches = {batch for batch in call.batches if batch.number}
        if not batches:
            return
        for boot, link in self.state.links.items():
            attempts = {number: sent for number, sent in (link.late | link.in_flight).items() if sent.batch in batches}
            if not attempts:
                continue
            for frame in self._fragments.withdraw(boot, partial(_is_request_among, attempts)):
                number = wire.first_number(frame)
                link.late.pop(number, None)
                if link.in_flight.pop(number, None) is not None:
                    self._retries.reschedule(attempts[number], self.state.now_ms, is_free=True)
                self.state.tick_due = True

    def drop_link(self, boot: int, pause_ms: float = 0.0) -> None:
        """Drop the link to a node that is gone, and retry its operations elsewhere under the same identity."""
        link = self.state.links.pop(boot, None)
        if link is None:
            return
        self._direct.repeat(boot, link)
        due_ms = self.state.now_ms + pause_ms
        for attempt in link.in_flight.values():
            attempt.mark_in_doubt()
            self._retries.reschedule(attempt, due_ms, is_free=False)
            self.state.record_setback(boot, attempt, "is down or was replaced")
        for attempt in link.queue:  # these were never sent, so they are not in doubt and cost no retry budget
            self._retries.reschedule(attempt, due_ms, is_free=True)
        self.router.reroute_small_ops(link)

    def follow_map(self) -> None:
        """React to a map change.

        Scheduled retries, and attempts in flight to a node that is gone, are retried immediately. Queued attempts move
        to the new primaries of their shards. Other attempts in flight wait for their replies.
        """
        now_ms = self.state.now_ms
        primaries = self.router.primaries
        for boot, link in list(self.state.links.items()):
            if state_of(self.state.map, boot) != UP:
                self.drop_link(boot)
                continue
            moved = [
                attempt
                for attempt in link.queue
                if attempt.op not in operations.REPLICA_READS
                and any(primaries[attempt.batch.shards[index]] != boot for index in attempt.indices)
            ]
            if moved:
                link.queue = [attempt for attempt in link.queue if attempt not in moved]
                for attempt in moved:
                    self._retries.reschedule(attempt, now_ms, is_free=True)
            if link.small_ops:
                self.router.reroute_small_ops(link)
        self._retries.follow_map()


def _is_request_among(numbers: Container[int], frame: bytes) -> bool:
    return frame[wire.KIND_OFFSET] == wire.REQUEST and wire.first_number(frame) in numbers
