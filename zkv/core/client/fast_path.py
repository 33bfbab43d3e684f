"""The fast path for a single operation, while nothing else is under way.

Most programs begin with one `get` or `put` after the other. For these the general way costs more than the work: queues,
batches, tries and their timers. Here a call is packed and sent at once, and only its numbers are remembered. A plain
answer ends it. Whatever else happens (another frame, another call, no answer in a few milliseconds), `go_on` enters it
as what it has been on the wire all along: the first try of a batch. From then on the general way takes care of it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgpack import ExtType

from zkv.core import operations
from zkv.core.client.batches import Batch, Try
from zkv.core.client.calls import Answer, Call
from zkv.core.client.links import Link
from zkv.core.client.routing import Routing
from zkv.core.client.sending import TRY_MS, Sending
from zkv.core.client.state import Common
from zkv.core.protocol import wire
from zkv.core.protocol.messages import answer_to_one, request_of_one
from zkv.core.shardmap import shard_of

CLOCK_MS: Final = 1000.0
"""After this time a call goes the general way, which learns the node's clock anew."""
MOST_BYTES: Final = 2048
"""Longer values gain nothing."""


class Asked(NamedTuple):
    """A call that was sent by the short way."""

    call: Call
    boot: int
    link: Link
    shard: int
    request: int
    batch: int
    sent_ms: float


class Alone:
    """The short way of one client."""

    def __init__(self, common: Common, routing: Routing, sending: Sending, calls: dict[Call, None]) -> None:
        """`calls`: those of the client that have not ended."""
        self.common = common
        self.routing = routing
        self.sending = sending
        self.calls = calls
        self.asked: Asked | None = None
        """The call that is under way here."""
        self.wake_ms = 0.0
        """When it has to go on by the general way."""

    def ask(self, call: Call, now_ms: float) -> tuple[int, bytes] | None:
        """Start a call of one operation: return (node, request), to be sent at once. None: nothing was done, and it has
        to go the general way."""
        common, op, primaries = self.common, call.op, self.routing.primaries
        if (
            self.calls
            or call.count != 1
            or common.must_tend
            or now_ms >= common.due_ms
            or not primaries
            or type(op) is not int
            or op in operations.REPLICA_READS
            or op in common.gate.closed_ops
            or call.shards is not None
            or (call.values is not None and not _is_short(call.values[0]))
        ):
            return None
        shard = shard_of(call.keys[0], len(primaries))
        boot = primaries[shard]
        link = common.links.get(boot)
        if (
            link is None
            or link.offset_ms is None
            or link.pinged_ms is not None
            or now_ms - link.clock_ms > CLOCK_MS
            or link.tries
            or link.loose
            or link.queue
        ):
            return None
        request, batch = self.sending.new_number(), self.routing.new_number() if op in operations.WRITES else 0
        watermark = next(iter(self.routing.open_writes), batch)
        self.asked = wire.new_tuple(Asked, (call, boot, link, shard, request, batch, now_ms))
        self.calls[call] = None
        self.wake_ms = min(common.due_ms, now_ms + TRY_MS, call.deadline_ms)
        shard_map, deadline_ms = common.map, int(call.deadline_ms + link.offset_ms)
        return boot, wire.encode_header(
            wire.REQUEST, shard_map.cluster, common.client, boot, shard_map.version
        ) + request_of_one(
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

    def answer(self, frame: bytes) -> bool:
        """End the call with its answer. False: `frame` is something else, or not a plain answer: pass it to `step`."""
        asked, shard_map = self.asked, self.common.map
        if asked is None or (found := answer_to_one(frame)) is None:
            return False
        cluster, sender, map_version, request, version, value = found
        if (
            request != asked.request
            or sender != asked.boot
            or cluster != shard_map.cluster
            or map_version > shard_map.version
        ):
            return False
        self.asked, call, counts = None, asked.call, self.common.counts
        counts["requests"] += 1
        counts["operations"] += 1
        call.answers[0] = wire.new_tuple(Answer, (wire.OK, version, value, sender))
        call.open = 0
        self.calls.clear()
        return True

    def go_on(self) -> None:
        """Enter the call among those of the general way."""
        assert self.asked is not None
        (call, _, link, shard, request, number, sent_ms), self.asked = self.asked, None
        assert isinstance(call.op, int)
        columns = (0,), (shard,), call.keys, call.values, call.operands, call.ttls
        batch = Batch(call.op, call.ack, *columns, calls=(call,), number=number)
        batch.attempt = 1
        self.routing.enter(batch)
        self.sending.enter(link, request, Try(batch, call.op, range(1), 1), sent_ms)


def _is_short(value: object) -> bool:
    if type(value) is ExtType:
        value = value.data  # type: ignore[attr-defined]
    return type(value) not in (bytes, str) or len(value) <= MOST_BYTES  # type: ignore[arg-type]
