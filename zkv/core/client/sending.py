"""Send requests to nodes, limit the number in flight, and retry the operations that fail.

An *attempt* carries a batch, or its unfinished part, to one node. Operations that it leaves unfinished (refused, timed
out, node gone) are retried under the same identity at the current primary. Parts of one batch can go to several
primaries, and their results are merged by index. An attempt that was sent and not definitely refused leaves its
operations *in doubt* (SAFETY 25).

Every attempt states its deadline in terms of its node's clock, which the client learns from HELLO (SAFETY 26). The node
drops late requests, so that nothing is executed after the client has given up.
"""

from __future__ import annotations

import random
from collections.abc import Container, Sequence
from functools import partial
from typing import Final, NamedTuple

from zkv.core import operations
from zkv.core.client.calls import Batch, BatchAttempt, BatchKind, Call
from zkv.core.client.direct_choice import may_send_direct, suits_direct
from zkv.core.client.failure_outcome import state_of
from zkv.core.client.links import DirectRequest, Link
from zkv.core.client.liveness import HELLO_MS, Liveness
from zkv.core.client.routing import Router
from zkv.core.client.state import ClientState
from zkv.core.columns import picker
from zkv.core.protocol import waits, wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Request, packed
from zkv.core.shardmap import DEAD, UP
from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_HOLD_MS, DIRECT_PAUSE_MS, DIRECT_REPEAT_MS
from zkv.core.transport.fragments import Fragments
from zkv.core.transport.retry_policy import RetryBudget, backoff_ms

WINDOW: Final = 8
"""Maximum number of attempts in flight to one node. Further batches are queued, unless they are urgent."""
STEP_OPS: Final = 512
"""Number of queued operations after which a step packs no further batch.

Frames leave when the step ends, so the nodes execute the first batches of a large call while the next ones are packed.
"""
SHARED_WINDOW: Final = 1
"""Maximum number of shared batches of one kind in flight to one node. Further operations accumulate meanwhile."""
HOLD_MS: Final = 10.0
"""Maximum time for which operations accumulate, because whatever delays one attempt need not delay the next."""
ATTEMPT_MS: Final = 500.0
"""Timeout of the first attempt, plus a round trip. It doubles with each attempt.

After a timeout, the client requests a newer map from the manager and retries the unfinished operations.
"""
REPLICA_ATTEMPT_MS: Final = 150.0
"""Timeout at a backup. It is short because the primary can always be asked instead."""
ATTEMPT_MAX_MS: Final = 2000.0
"""Maximum timeout of a small attempt, and initial timeout of a large one, which queues behind other clients.

The timeout of a large attempt keeps doubling, because retries slow down a busy node further.
"""
MIB_MS: Final = 100.0
"""Additional timeout for each MiB of a request."""


class _Retry(NamedTuple):
    """A scheduled retry of some operations of a batch."""

    due_ms: float
    batch: Batch
    indices: Sequence[int]
    is_free: bool
    """Whether it is exempt from the retry budget."""


def held_ms(op: int | bytes) -> float:
    """Return for how long a node may hold a request beyond the usual timeout of an attempt."""
    return waits.HOLD_MS if op in (operations.AWAIT, operations.POLL) else 0.0


class Sender:
    """Sends and retries the attempts of one client. With `hedging`, a slow read also goes to a second replica."""

    def __init__(
        self,
        state: ClientState,
        router: Router,
        liveness: Liveness,
        fragments: Fragments,
        rng: random.Random,
        *,
        hedging: bool,
    ) -> None:
        self.state = state
        self.router = router
        self.liveness = liveness
        self._fragments = fragments
        self._rng = rng
        self._hedging = hedging
        self._requests = 0
        self._retries: list[_Retry] = []
        self._budget = RetryBudget()
        self._rotation: dict[int, None] = {}
        """The nodes with queued attempts that their windows allow, in the order in which they are served."""

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self) -> bool:
        """Send to each node what its window allows. Return whether `STEP_OPS` left some of it for the next step."""
        for boot, link in self.state.links.items():
            if link.is_held:  # its next attempt must not overtake the unconfirmed direct requests (SAFETY 24)
                if link.unconfirmed:
                    continue
                self._send_held(boot, link)
            if link.small_ops or link.queue or link.pinged_ms is not None:
                self._send_to(boot, link)
        if self._rotation:
            self._send_queued()
        return bool(self._rotation)

    def _send_queued(self) -> None:
        """Send queued attempts to the nodes in turn, until they amount to `STEP_OPS` operations."""
        sent = 0
        while self._rotation and sent < STEP_OPS:
            boot = next(iter(self._rotation))
            del self._rotation[boot]
            link = self.state.links.get(boot)
            # The link may have changed since an earlier step put it in the rotation.
            if link is None or link.broken or state_of(self.state.map, boot) == DEAD:
                continue
            if not self._may_send_queued(link):
                continue
            attempt = link.queue.pop(0)
            if not attempt.batch.done:  # the attempt of an expired call is only dropped
                sent += len(attempt.indices)
            self._send_attempt(boot, link, attempt)
            if self._may_send_queued(link):
                self._rotation[boot] = None

    def _may_send_queued(self, link: Link) -> bool:
        """Return whether the link has a queued attempt that its window allows."""
        if link.is_held or not link.queue:
            return False
        if len(link.in_flight) < WINDOW or link.queue[0].is_urgent:
            return True
        # The window looks full, but urgent attempts do not count against it.
        return self._occupied(link) < WINDOW

    def _send_to(self, boot: int, link: Link) -> None:
        """Send small calls and schedule queued attempts, or send only a HELLO if the link is broken."""
        state = self.state
        if state_of(state.map, boot) == DEAD:
            state.tick_due = True
            self.liveness.pull_map()  # the node has no replacement yet, or we missed the map that names one
            return
        if link.broken:
            state.tick_due = True
            if state.now_ms - link.hello_ms >= HELLO_MS:
                if self.liveness.may_be_replaced(link):
                    self.liveness.pull_map()
                self.liveness.ping(boot, link)
            return
        # Send small calls first, because large ones would keep the window full.
        for kind in list(link.small_ops):
            if not self._may_send_shared(link, kind):
                continue
            attempt = self.router.gather(link, kind)
            if attempt is None:
                continue
            self._send_attempt(boot, link, attempt)
            if link.is_held:  # the attempt waits for direct requests, and later ones must not overtake it
                return
        if self._may_send_queued(link):
            self._rotation[boot] = None
        if link.small_ops:  # they wait for the attempts in flight, for up to `HOLD_MS`
            for attempt in link.in_flight.values():
                if state.now_ms < attempt.sent_ms + HOLD_MS < state.due_ms:
                    state.due_ms = attempt.sent_ms + HOLD_MS

    def _occupied(self, link: Link) -> int:
        """Return the number of attempts that count against the window."""
        return len(link.in_flight) - sum(attempt.is_urgent for attempt in link.in_flight.values())

    def _may_send_shared(self, link: Link, kind: BatchKind) -> bool:
        """Return whether the queued small operations of `kind` can be sent now."""
        if not link.in_flight:
            return True
        sent_ms = [attempt.sent_ms for attempt in link.in_flight.values() if attempt.kind == kind]
        if len(sent_ms) < SHARED_WINDOW:
            return True
        # Operations accumulate behind a batch of their kind, but for no longer than `HOLD_MS`.
        return len(sent_ms) < WINDOW and self.state.now_ms >= sent_ms[-1] + HOLD_MS

    def new_number(self) -> int:
        """Allocate the number of the next request."""
        self._requests += 1
        return self._requests

    def register(self, link: Link, request: int, attempt: BatchAttempt, sent_ms: float) -> None:
        """Record an attempt as in flight, and set its timeout."""
        state = self.state
        assert link.offset_ms is not None
        attempt.sent_ms = sent_ms
        attempt.offset_ms = link.offset_ms
        timeout_ms = REPLICA_ATTEMPT_MS if attempt.op in operations.REPLICA_READS else ATTEMPT_MS
        timeout_ms = min(timeout_ms * 2 ** min(attempt.number - 1, 8), ATTEMPT_MAX_MS)
        attempt.timeout_ms = timeout_ms + link.round_trip.bound_ms
        state.due_ms = min(state.due_ms, sent_ms + attempt.timeout_ms)
        link.in_flight[request] = attempt
        link.last_request = request
        link.is_answered = False
        state.counts["requests"] += 1
        state.counts["operations"] += len(attempt.indices)
        if attempt.number == 1:
            # First attempts earn the tokens that retries and hedged reads spend.
            self._budget.on_first_attempt()
            if attempt.batch.any_replica:
                self.router.selector.earn_hedges(len(attempt.indices))

    def adopt(
        self, link: Link, request: int, attempt: BatchAttempt, sent_ms: float, direct: DirectRequest | None
    ) -> None:
        """Register a batch and its first attempt, which a fast path has sent."""
        attempt.batch.attempts = 1
        self.router.register(attempt.batch)
        self.register(link, request, attempt, sent_ms)
        if direct is not None:
            attempt.is_direct = True
            link.unconfirmed[request] = direct
            self.state.due_ms = min(self.state.due_ms, direct.repeat_ms)

    def _send_attempt(self, boot: int, link: Link, attempt: BatchAttempt) -> None:
        """Send an attempt on the direct connection if it may take that, and otherwise on the DEALER.

        If it could overtake a direct request on the DEALER, it is queued again instead (SAFETY 24).
        """
        state = self.state
        batch = attempt.batch
        if batch.done:
            return
        if batch.remaining is not None and self._has_finished_operations(attempt):
            # Drop operations that finished while the attempt was queued: they may have been reported as not executed.
            attempt.indices = [index for index in attempt.indices if index in batch.remaining]
            if not attempt.indices:
                return
        is_suitable = suits_direct(attempt)
        direct = None
        if is_suitable and may_send_direct(link, attempt, state.now_ms):
            direct = state.direct.get(boot)
        if direct is None and self._holds(link, attempt):
            return
        request = self.new_number()
        deadline_ms = batch.deadline_ms()
        body = self._pack(boot, link, attempt, request, deadline_ms)
        size_bytes = len(body) + wire.HEADER.size
        if size_bytes > DIRECT_BYTES:  # only packing reveals that it needs the DEALER after all
            is_suitable = False
            direct = None
            if self._holds(link, attempt):
                return
        self.register(link, request, attempt, state.now_ms)
        if size_bytes > wire.SMALL_BYTES:
            attempt.large = True
            attempt.timeout_ms = ATTEMPT_MAX_MS * 2 ** min(attempt.number - 1, 8) + len(body) // 2**20 * MIB_MS
        destination = boot if direct is None else direct
        state.send_packed(destination, wire.REQUEST, body)
        _, frame = state.out[-1]
        if direct is not None:
            # A request that queues behind others gets more time, because repetitions slow down a busy node further.
            wait_ms = min(DIRECT_REPEAT_MS * len(link.in_flight), ATTEMPT_MS / 2)
            repeat_ms = min(state.now_ms + wait_ms, (state.now_ms + deadline_ms) / 2)
            link.unconfirmed[request] = wire.new_tuple(DirectRequest, (frame, state.now_ms, repeat_ms))
            attempt.is_direct = True
            state.due_ms = min(state.due_ms, repeat_ms)
        elif not is_suitable:
            attempt.timeout_ms += held_ms(attempt.op)  # a node holds a long poll on purpose
        elif boot not in state.direct:
            state.missed_direct[boot] = frame  # the runtime may then open a direct connection

    @staticmethod
    def _has_finished_operations(attempt: BatchAttempt) -> bool:
        """Return whether some operations of an attempt have a result or have failed, and must not be sent again."""
        remaining = attempt.batch.remaining
        return remaining is not None and not remaining.issuperset(attempt.indices)

    def _pack(self, boot: int, link: Link, attempt: BatchAttempt, request: int, deadline_ms: float) -> bytes:
        """Return the body of the REQUEST for an attempt."""
        state = self.state
        batch = attempt.batch
        assert link.offset_ms is not None
        op: int | bytes = attempt.op
        indices: Sequence[int] | None = None
        shards = batch.shards
        keys = batch.keys
        values = batch.wire_values
        operands = batch.operands
        ttls = batch.ttls
        if type(attempt.indices) is not range:  # the attempt carries only a part of its batch
            pick = picker(attempt.indices)
            op = op if isinstance(op, int) else bytes(pick(op))
            indices = attempt.indices
            shards = pick(shards)
            keys = pick(keys)
            values = None if values is None else pick(values)
            operands = None if operands is None else pick(operands)
            ttls = None if ttls is None else pick(ttls)
        if op in operations.CACHED_READS:
            operands = state.cache.positions(request, boot, keys)
        # The node may forget the results of all batches below the lowest open one (SAFETY 24).
        watermark = next(iter(self.router.open_writes), batch.number)
        return packed(
            Request(
                request,
                attempt.number,
                batch.number,
                watermark,
                int(deadline_ms + link.offset_ms),
                op,
                indices,
                shards,
                keys,
                values,
                batch.ack,
                operands,
                ttls,
            )
        )

    # --- leaving the direct connection (SAFETY 24) --------------------------------------------------------------------

    def _holds(self, link: Link, attempt: BatchAttempt) -> bool:
        """Queue an attempt for the DEALER again if it could overtake a direct request. Return whether it could."""
        if not link.unconfirmed:
            return False
        # Bring the repetition of the direct requests on the DEALER forward, to bound the wait of this attempt.
        number, last = next(reversed(link.unconfirmed.items()))
        until_ms = min(last.sent_ms + DIRECT_HOLD_MS, (self.state.now_ms + attempt.batch.deadline_ms()) / 2)
        link.unconfirmed[number] = last._replace(repeat_ms=min(last.repeat_ms, until_ms))
        link.queue.insert(0, attempt)
        link.is_held = True
        self.state.tick_due = True
        return True

    def _send_held(self, boot: int, link: Link) -> None:
        """Send the attempt that has waited for direct requests, before new ones can make it wait again."""
        link.is_held = False
        if link.queue and not link.broken:
            self._send_attempt(boot, link, link.queue.pop(0))

    def _repeat_ms(self, boot: int, link: Link) -> float:
        """Return when the unconfirmed requests of a link must be repeated on the DEALER."""
        if boot not in self.state.direct or link.broken:
            return self.state.now_ms
        return min(request.repeat_ms for request in link.unconfirmed.values())

    def repeat_direct(self, boot: int, link: Link) -> None:
        """Send the unconfirmed direct requests again on the DEALER, so that later requests follow them."""
        for number, request in link.unconfirmed.items():
            self.state.out.append((boot, request.frame))
            attempt = link.in_flight.get(number)
            if attempt is not None:
                attempt.is_direct = False
                self.state.record_setback(boot, attempt, "has not replied in time on the direct connection")
        link.unconfirmed.clear()

    def on_too_long(self, boot: int, link: Link, request: int) -> None:
        """Request a reply again that did not fit the direct connection, and avoid that connection for a while."""
        attempt = link.attempt_for(request)
        link.direct_batches_after_ms = self.state.now_ms + DIRECT_PAUSE_MS
        if attempt is None or len(attempt.indices) == 1:  # a long reply to a batch says nothing about single operations
            link.direct_after_ms = link.direct_batches_after_ms
        if request in link.unconfirmed:
            link.confirm(request - 1)  # the earlier requests have arrived, so only this and later ones are repeated
            self.repeat_direct(boot, link)
        else:
            self._retry_confirmed(boot, link, request)

    def on_direct_closed(self, boot: int) -> None:
        """Let the next step send everything again whose reply would have come on the direct connection."""
        self.state.direct.pop(boot, None)
        self.state.tick_due = True
        link = self.state.links.get(boot)
        if link is not None:
            for request in [request for request in link.in_flight if request not in link.unconfirmed]:
                self._retry_confirmed(boot, link, request)
            self.repeat_direct(boot, link)

    def _retry_confirmed(self, boot: int, link: Link, request: int) -> None:
        """Retry a direct request whose reply is lost. Its frame may hold writes that have been abandoned since."""
        attempt = link.in_flight.get(request)
        if attempt is not None and attempt.is_direct:
            link.mark_late(request).mark_in_doubt()
            self.state.record_setback(boot, attempt, "could not reply on the direct connection")
            self._retry_attempt(attempt, self.state.now_ms, is_free=True)

    # --- periodic tasks --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Time out attempts, repeat direct requests, hedge slow reads, and queue the retries that are due."""
        self._time_out()
        if self._hedging:
            self._hedge()
        for boot, link in list(self.state.links.items()):
            if link.unconfirmed and self.state.now_ms >= self._repeat_ms(boot, link):
                self.repeat_direct(boot, link)
            # The node has not answered a ping, and operations are queued for it.
            silent = link.pinged_ms is not None and link.waiting
            if silent and self.state.now_ms >= self.liveness.silent_ms(link, REPLICA_ATTEMPT_MS):
                self.router.reroute_replica_reads(boot, link)
        self._queue_due_retries()
        if self._retries or self._hedging:
            self.state.tick_due = True

    def next_ms(self, *, has_calls: bool) -> float:
        """Return the time at which `tick` is next due. Nodes are pinged only while the client `has_calls`."""
        now_ms = self.state.now_ms
        selector = self.router.selector
        due_ms = [retry.due_ms for retry in self._retries]
        hedge_delay_ms = selector.hedge_delay_ms if self._hedging else float("inf")
        for boot, link in self.state.links.items():
            if link.unconfirmed:
                due_ms.append(self._repeat_ms(boot, link))
            if link.waiting and state_of(self.state.map, boot) == DEAD:  # only a new map can help these operations
                due_ms.append(self.liveness.follower.pulls.next_ms(MANAGER))
                continue
            for attempt in link.in_flight.values():
                due_ms.append(link.expiry_ms(attempt))
                if attempt.batch.any_replica and not attempt.hedged:
                    due_ms.append(attempt.sent_ms + hedge_delay_ms)
                if attempt.kind is not None and attempt.kind in link.small_ops and now_ms < attempt.sent_ms + HOLD_MS:
                    due_ms.append(attempt.sent_ms + HOLD_MS)
            if not (has_calls and link.broken):
                continue
            if link.waiting or link.pinged_ms is not None:
                due_ms.append(link.hello_ms + HELLO_MS)
            if link.pinged_ms is not None:
                silent_ms = self.liveness.silent_ms(link, REPLICA_ATTEMPT_MS)
                if now_ms < silent_ms:
                    due_ms.append(silent_ms)
        return min(due_ms, default=float("inf"))

    def schedule_retry(
        self, batch: Batch, indices: Sequence[int], hint_ms: float = 0, *, made_progress: bool = False
    ) -> None:
        """Schedule a retry, after a backoff, of operations that were refused, definitely or not.

        `hint_ms` is the delay that the node requested. If the node `made_progress` on the batch, the backoff does not
        grow, and the retry is free: a batch of large values takes several attempts even at an idle node. The same
        applies if the operations have waited for a lock, because the node keeps their place only briefly.
        """
        if made_progress:
            self._budget.on_progress()  # earns the token that this retry will spend
        attempts = 1 if made_progress else batch.attempts
        due_ms = self.state.now_ms + backoff_ms(attempts, self._rng, hint_ms)
        self._retries.append(_Retry(due_ms, batch, indices, is_free=False))

    def _retry_attempt(self, attempt: BatchAttempt, due_ms: float, *, is_free: bool) -> None:
        """Schedule a retry of the operations for which `attempt` is the latest, unless they are finished."""
        self._retries.append(_Retry(due_ms, attempt.batch, attempt.still_open(), is_free))

    def _queue_due_retries(self) -> None:
        """Queue the retries that are due and still unfinished, within the retry budget."""
        now_ms = self.state.now_ms
        due = [retry for retry in self._retries if retry.due_ms <= now_ms]
        if not due:
            return
        self._retries = [retry for retry in self._retries if retry.due_ms > now_ms]
        for _, batch, indices, is_free in due:
            still_open = [index for index in indices if batch.remaining is None or index in batch.remaining]
            if not still_open:
                continue
            if is_free:
                self.router.retry(batch, still_open)
            elif self._budget.take(now_ms):
                self.state.counts["retries"] += 1
                self.router.retry(batch, still_open)
            else:
                self._retries.append(_Retry(now_ms + self._budget.wait_ms, batch, still_open, is_free=False))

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
            if late and self._fragments.is_progressing(boot, now_ms):  # a large request or reply is still in transit
                for attempt in map(link.in_flight.__getitem__, late):
                    # A retry would take just as long, so extend the timeout instead.
                    elapsed_ms = now_ms - attempt.sent_ms
                    attempt.timeout_ms = elapsed_ms + max(ATTEMPT_MS + link.round_trip.bound_ms, elapsed_ms / 2)
            elif late:
                self.abandon_attempts(boot, late)

    # --- failed attempts ----------------------------------------------------------------------------------------------

    def abandon_attempts(self, boot: int, requests: Sequence[int] | None = None) -> None:
        """Stop waiting for attempts to a node, by default for all that are in flight.

        Their unfinished operations are retried once the node has replied to a HELLO, or at another node if the map
        names one.
        """
        link = self.state.links[boot]
        self.repeat_direct(boot, link)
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
            self._retry_attempt(attempt, self.state.now_ms, is_free=False)
        self.liveness.pull_map()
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
                    self._retry_attempt(attempts[number], self.state.now_ms, is_free=True)
                self.state.tick_due = True

    def drop_link(self, boot: int, pause_ms: float = 0.0) -> None:
        """Drop the link to a node that is gone, and retry its operations elsewhere under the same identity."""
        link = self.state.links.pop(boot, None)
        if link is None:
            return
        self.repeat_direct(boot, link)
        due_ms = self.state.now_ms + pause_ms
        for attempt in link.in_flight.values():
            attempt.mark_in_doubt()
            self._retry_attempt(attempt, due_ms, is_free=False)
            self.state.record_setback(boot, attempt, "is down or was replaced")
        for attempt in link.queue:  # these were never sent, so they are not in doubt and cost no retry budget
            self._retry_attempt(attempt, due_ms, is_free=True)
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
                    self._retry_attempt(attempt, now_ms, is_free=True)
            if link.small_ops:
                self.router.reroute_small_ops(link)
        self._retries = [retry._replace(due_ms=now_ms) for retry in self._retries]


def _is_request_among(numbers: Container[int], frame: bytes) -> bool:
    return frame[wire.KIND_OFFSET] == wire.REQUEST and wire.first_number(frame) in numbers
