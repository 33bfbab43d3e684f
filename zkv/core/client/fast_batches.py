"""The fast path for a call with a few operations while nothing else is in flight, such as a short `mget` or pipeline.

It works like `fast_path`, but within the client's steps, and only on direct connections. The call is sent as one
request to each primary, and is complete when all have replied with OK. On any other event, `hand_over` registers the
requests as first attempts, and the general path handles the replies that have arrived so far.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from zkv.core import operations
from zkv.core.client.calls import Batch, BatchAttempt, Call
from zkv.core.client.direct_choice import DIRECT_OPS, starts_watch
from zkv.core.client.fast_path import CLOCK_MS, is_long
from zkv.core.client.links import DirectRequest
from zkv.core.client.sending import Sender
from zkv.core.columns import picker
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.wire import HEADER, MAGIC, PROTOCOL, new_tuple
from zkv.core.shardmap import shard_of
from zkv.core.transport.direct import DIRECT_BYTES, DIRECT_REPEAT_MS

FAST_BATCH_OPS: Final = 32
"""Maximum number of operations of a call on this path."""
_OPS: Final = DIRECT_OPS.intersection(operations.EVALUATIONS)


class _Part(NamedTuple):
    """The request to one node."""

    request: int
    batch: int
    op: int | bytes
    positions: list[int]
    columns: tuple[Any, Any, Any, Any, Any]
    """Its shards, keys, values, operands and TTLs."""
    frame: bytes


class FastBatches:
    """The fast path of one client for small calls with several operations."""

    def __init__(self, sender: Sender) -> None:
        self.state = sender.state
        self.router = sender.router
        self.sender = sender
        self.call: Call | None = None
        """The call in flight."""
        self.repeat_ms = 0.0
        """The time at which it must move to the general path."""
        self._sent_ms = 0.0
        self._parts: dict[int, _Part] = {}
        self._replies: dict[int, bytes] = {}
        self._pack = wire.reusable_packer()

    def send(self, call: Call) -> bool:
        """Send the client's only call in this step. Return False if it must take the general path."""
        state = self.state
        op = call.op
        primaries = self.router.primaries
        if (
            not 1 < call.count <= FAST_BATCH_OPS
            or not ((op in _OPS or call.shards is not None) if isinstance(op, int) else _OPS.issuperset(op))
            or (isinstance(op, bytes) and operations.GET in op and len(set(call.keys)) < call.count)
            or (call.shards is not None and not starts_watch(op, call.values))
            or ((call.cluster or call.shards) and not call.fits(state.map))
            or not primaries
            or ((state.gate.closed_ops or state.gate.holds_keys) and state.gate.missing(call))
            or (call.values is not None and any(map(is_long, call.values)))
        ):
            return False
        shards: list[int] = []
        groups: dict[int, list[int]] = {}
        for position, key in enumerate(call.keys):
            shards.append(shard := shard_of(key, len(primaries)) if call.shards is None else call.shards[position])
            groups.setdefault(primaries[shard], []).append(position)
        parts, out, watermark = {}, [], self.router.next_number  # no other call is open
        for boot, positions in groups.items():
            part = self._part(call, boot, positions, shards, watermark)
            if part is None:
                return False
            parts[boot] = part
            out.append((state.direct[boot], part.frame))
        state.out += out
        self.call, self._parts, self._replies, self._sent_ms = call, parts, {}, state.now_ms
        self.repeat_ms = min(state.now_ms + DIRECT_REPEAT_MS, (state.now_ms + call.deadline_ms) / 2)
        return True

    def _part(self, call: Call, boot: int, positions: list[int], shards: list[int], watermark: int) -> _Part | None:
        """Return the request to one node, or None if it may not take the direct connection now (SAFETY 24)."""
        state = self.state
        link = state.links.get(boot)
        if (
            boot not in state.direct
            or link is None
            or link.offset_ms is None
            or link.pinged_ms is not None
            or state.now_ms - link.clock_ms > CLOCK_MS
            or state.now_ms < link.direct_batches_after_ms
            or not link.is_answered
            or link.in_flight
            or link.waiting
        ):
            return None
        pick = picker(positions)
        op = call.op
        shard_map = state.map
        if isinstance(op, int):
            writes = op in operations.WRITES
        else:
            writes = not operations.WRITES.isdisjoint(op := bytes(pick(op)))
        request = self.sender.new_number()
        batch = self.router.new_number() if writes else 0
        values = call.values
        operands = call.operands
        ttls = call.ttls
        values = values and pick(values)
        operands = operands and pick(operands)
        ttls = ttls and pick(ttls)
        own_shards = pick(shards)
        keys = pick(call.keys)
        header = HEADER.pack(MAGIC, PROTOCOL, wire.REQUEST, shard_map.cluster, state.client, boot, shard_map.version)
        frame = header + self._pack(  # the fields of `messages.Request`
            (
                request,
                1,
                batch,
                batch and watermark,
                int(call.deadline_ms + link.offset_ms),
                op,
                None,
                wire.pack_u16(own_shards),
                keys,
                values,
                call.ack,
                operands and wire.pack_u64(operands),
                ttls and wire.pack_u64(ttls),
            )
        )
        if len(frame) > DIRECT_BYTES:
            return None
        return new_tuple(_Part, (request, batch, op, positions, (own_shards, keys, values, operands, ttls), frame))

    def receive(self, frames: Sequence[tuple[Address, bytes]]) -> bool:
        """Handle the frames of a step, and finish the call if it is complete. Return False if one is not an OK."""
        call = self.call
        state = self.state
        assert call is not None
        for source, frame in frames:
            if not self._accept(call, source, frame):
                return False
        if len(self._replies) == len(self._parts):
            state.counts["requests"] += len(self._parts)
            state.counts["operations"] += call.count
            self.call = None
            call.pending = 0
            state.finished.append(call)
        return True

    def _accept(self, call: Call, source: Any, frame: bytes) -> bool:
        part = self._parts.get(source)
        shard_map = self.state.map
        if part is None or not frame.startswith(
            HEADER.pack(MAGIC, PROTOCOL, wire.REPLY, shard_map.cluster, source, 0, shard_map.version)
        ):
            return False
        try:
            request, _, _, statuses, versions, values = wire.decode_body(frame)
            versions = wire.unpack_u64(versions)
        except wire.UNPARSABLE:
            return False
        if (
            request != part.request
            or statuses is not None
            or len(versions) != len(part.positions)
            or not (values is None or (type(values) is list and len(values) == len(versions)))
        ):
            return False
        call.store_successes(part.positions, versions, values, source)
        self._replies[source] = frame
        return True

    def hand_over(self) -> dict[int, bytes]:
        """Register the call with the general path. Return the accepted replies by node, for it to handle."""
        call = self.call
        self.call = None
        assert call is not None
        call.pending = len(self._parts)
        for boot, part in self._parts.items():
            batch = Batch(part.op, call.ack, part.positions, *part.columns, call=call, number=part.batch)
            attempt = BatchAttempt(batch, part.op, range(len(part.positions)), 1)
            direct = DirectRequest(part.frame, self._sent_ms, self.repeat_ms)
            self.sender.adopt(self.state.links[boot], part.request, attempt, self._sent_ms, direct)
        return self._replies
