"""Send the queued attempts and operations to their nodes, and limit the number in flight to each.

Every attempt states its deadline in terms of its node's clock, which the client learns from HELLO (SAFETY 26). The node
drops late requests, so that nothing is executed after the client has given up.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from zkv.core import operations
from zkv.core.client.attempts import BatchAttempt, BatchKind
from zkv.core.client.direct import DirectRequests, may_send_direct, repeat_time_ms, suits_direct
from zkv.core.client.failure_outcome import state_of
from zkv.core.client.links import DirectRequest, Link
from zkv.core.client.liveness import Liveness
from zkv.core.client.routing import Router
from zkv.core.client.timeouts import Timeouts, direct_wait_ms, held_ms, large_timeout_ms
from zkv.core.columns import picker
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Request, packed
from zkv.core.shardmap import DEAD
from zkv.core.transport.direct import DIRECT_BYTES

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


class Sender:
    """Sends the attempts of one client on the general path."""

    def __init__(self, router: Router, liveness: Liveness, direct: DirectRequests, timeouts: Timeouts) -> None:
        self.state = router.state
        self.router = router
        self.liveness = liveness
        self._direct = direct
        self._timeouts = timeouts
        self._rotation: dict[int, None] = {}
        """The nodes with queued attempts that their windows allow, in the order in which they are served."""

    # --- the windows --------------------------------------------------------------------------------------------------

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

    def next_ms(self) -> float:
        """Return when small operations next stop accumulating behind a batch of their kind."""
        due_ms = [
            attempt.sent_ms + HOLD_MS
            for boot, link in self.state.links.items()
            if link.small_ops and state_of(self.state.map, boot) != DEAD
            for attempt in link.in_flight.values()
            if attempt.kind in link.small_ops and self.state.now_ms < attempt.sent_ms + HOLD_MS
        ]
        return min(due_ms, default=float("inf"))

    def _send_held(self, boot: int, link: Link) -> None:
        """Send the attempt that has waited for direct requests, before new ones can make it wait again."""
        link.is_held = False
        if link.queue and not link.broken:
            self._send_attempt(boot, link, link.queue.pop(0))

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
            if state.now_ms - link.hello_ms >= self.liveness.hello_ms:
                if self.liveness.may_be_replaced(link):
                    self.liveness.check_map()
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

    # --- one attempt --------------------------------------------------------------------------------------------------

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
        if direct is None and self._direct.holds(link, attempt):
            return
        state.last_request += 1
        request = state.last_request
        deadline_ms = batch.deadline_ms()
        body = self._pack(boot, link, attempt, request, deadline_ms)
        size_bytes = len(body) + wire.HEADER.size
        if size_bytes > DIRECT_BYTES:  # only packing reveals that it needs the DEALER after all
            is_suitable = False
            direct = None
            if self._direct.holds(link, attempt):
                return
        self._timeouts.register(link, request, attempt, state.now_ms, deadline_ms)
        if size_bytes > wire.SMALL_BYTES:
            attempt.large = True
            attempt.timeout_ms = large_timeout_ms(attempt, len(body))
        destination = boot if direct is None else direct
        state.send_packed(destination, wire.REQUEST, body)
        _, frame = state.out[-1]
        if direct is not None:
            wait_ms = direct_wait_ms(link) + state.direct_allowance_ms(state.now_ms)
            repeat_ms = repeat_time_ms(state.now_ms, deadline_ms, wait_ms)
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
