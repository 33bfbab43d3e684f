"""The fast path for a single operation while nothing else is in flight.

Many programs issue one `get` or `put` at a time. For these, the general path's queues, batches, attempts and timers
cost more than the work itself. The fast path encodes and sends the call immediately and records only a `SentCall`. A
plain successful reply completes it.

On any other event (another frame, another call, a timeout), `hand_over` registers the call as the first attempt of a
batch, which is what it looks like on the wire. The general path handles it from then on.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgpack import ExtType

from zkv.core import operations
from zkv.core.client.calls import Attempt, Batch, Call, OpResult
from zkv.core.client.links import Link
from zkv.core.client.routing import Router
from zkv.core.client.sending import ATTEMPT_MS, Sender
from zkv.core.client.state import ClientState
from zkv.core.protocol import wire
from zkv.core.protocol.messages import pack_single_request, read_single_reply
from zkv.core.shardmap import shard_of

CLOCK_MS: Final = 1000.0
"""Age of a node's clock estimate beyond which a call takes the general path, which refreshes the estimate."""
MAX_FAST_VALUE_BYTES: Final = 2048
"""Largest value on the fast path. Larger values gain nothing from it."""


class SentCall(NamedTuple):
    """A call that was sent on the fast path."""

    call: Call
    boot: int
    link: Link
    shard: int
    request: int
    """The request number."""
    batch: int
    """The batch number of a write; 0 for a read."""
    sent_ms: float


class FastPath:
    """The fast path of one client."""

    def __init__(self, state: ClientState, router: Router, sender: Sender, calls: dict[Call, None]) -> None:
        """`calls` is the client's set of unfinished calls."""
        self.state = state
        self.router = router
        self.sender = sender
        self.calls = calls
        self.in_flight: SentCall | None = None
        """The call that is in flight on the fast path."""
        self.wake_ms = 0.0
        """The time at which that call must move to the general path."""

    def send(self, call: Call, now_ms: float) -> tuple[int, bytes] | None:
        """Start a single-operation call, and return (node, frame) to send immediately.

        Return None, without any effect, if the call must take the general path.
        """
        state, op, primaries = self.state, call.op, self.router.primaries
        if (
            self.calls
            or call.count != 1
            or state.tick_due
            or now_ms >= state.due_ms
            or not primaries
            or type(op) is not int
            or op in operations.REPLICA_READS
            or op in state.gate.closed_ops
            or call.shards is not None
            or (call.values is not None and not _is_short(call.values[0]))
        ):
            return None
        shard = shard_of(call.keys[0], len(primaries))
        boot = primaries[shard]
        link = state.links.get(boot)
        if (
            link is None
            or link.offset_ms is None
            or link.pinged_ms is not None
            or now_ms - link.clock_ms > CLOCK_MS
            or link.in_flight
            or link.small_ops
            or link.queue
        ):
            return None
        request, batch = self.sender.new_number(), self.router.new_number() if op in operations.WRITES else 0
        watermark = next(iter(self.router.open_writes), batch)
        self.in_flight = wire.new_tuple(SentCall, (call, boot, link, shard, request, batch, now_ms))
        self.calls[call] = None
        self.wake_ms = min(state.due_ms, now_ms + ATTEMPT_MS, call.deadline_ms)
        shard_map, deadline_ms = state.map, int(call.deadline_ms + link.offset_ms)
        return boot, wire.encode_header(
            wire.REQUEST, shard_map.cluster, state.client, boot, shard_map.version
        ) + pack_single_request(
            request,
            batch,
            watermark,
            deadline_ms,
            op,
            shard,
            call.keys,
            call.values,
            call.ack,
            call.operands,
            call.ttls,
        )

    def receive(self, frame: bytes) -> bool:
        """Complete the call if `frame` is its plain successful reply. If not, return False and leave it to `step`."""
        sent, shard_map = self.in_flight, self.state.map
        if sent is None or (found := read_single_reply(frame)) is None:
            return False
        cluster, sender, map_version, request, version, value = found
        if (
            request != sent.request
            or sender != sent.boot
            or cluster != shard_map.cluster
            or map_version > shard_map.version
        ):
            return False
        self.in_flight, call, counts = None, sent.call, self.state.counts
        counts["requests"] += 1
        counts["operations"] += 1
        call.results[0] = wire.new_tuple(OpResult, (wire.OK, version, value, sender))
        call.pending = 0
        self.calls.clear()
        return True

    def hand_over(self) -> None:
        """Register the call in flight with the general path."""
        assert self.in_flight is not None
        (call, _, link, shard, request, number, sent_ms), self.in_flight = self.in_flight, None
        assert isinstance(call.op, int)
        columns = (0,), (shard,), call.keys, call.values, call.operands, call.ttls
        batch = Batch(call.op, call.ack, *columns, calls=(call,), number=number)
        batch.attempts = 1
        self.router.register(batch)
        self.sender.register(link, request, Attempt(batch, call.op, range(1), 1), sent_ms)


def _is_short(value: object) -> bool:
    if type(value) is ExtType:
        value = value.data  # type: ignore[attr-defined]
    return type(value) not in (bytes, str) or len(value) <= MAX_FAST_VALUE_BYTES  # type: ignore[arg-type]
