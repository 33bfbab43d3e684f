"""Select the requests that the general path would execute at once, and pass each to the function of its operation."""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.keys import INTERNAL_PREFIXES
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.execution.order import RequestOrder
from zkv.core.node.locks.lock_queue import LockQueue
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.guard import Guard
from zkv.core.node.state import NodeState
from zkv.core.operations import LOCK, STEPS, WRITES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.messages import SYSTEM
from zkv.core.protocol.wire import HEADER, new_tuple
from zkv.core.settings import DEADLINE_FACTOR
from zkv.core.shardmap import shard_of

FIRST_ATTEMPT: Final = 1
"""The only attempt of a request that the fast path serves."""
_HEADER_BYTES: Final = HEADER.size


class FastRequest(NamedTuple):
    """The body of a REQUEST, with the fields of `messages.Request`. Those of the type `Any` are not checked yet."""

    number: int
    attempt: int
    batch: Any
    watermark: Any
    deadline_ms: float
    op: int
    indices: None
    packed_shards: bytes
    keys: list[Any]
    values: Any
    ack: Any
    packed_operands: Any
    packed_ttls: Any


TryServe = Callable[[Address, int, FastRequest, Sequence[int]], bool]
"""Takes the source, the client, the request and its shards. Returns False, with no effect, if it declines."""


class FastRequests:
    """Checks what is the same for all operations, and counts the requests that were served."""

    def __init__(
        self,
        admission: Admission,
        guard: Guard,
        lock_queue: LockQueue,
        order: RequestOrder,
        expiration: Expiration,
        manager_link: ManagerLink,
        *,
        serve_one: Mapping[int, TryServe],
        serve_several: Mapping[int, TryServe],
    ) -> None:
        """The mappings have the function of each operation that qualifies with one key, and with several."""
        state = self.state = admission.state
        self._admission = admission
        self._primary = admission.primary
        self._guard = guard
        self._lock_queue = lock_queue
        self._order = order
        self._expiration = expiration
        self._manager_link = manager_link
        self._serve_one = serve_one
        self._serve_several = serve_several
        self._budgets = admission.budgets
        self._policies = admission.budgets.policies
        self._locks = state.storage.store.locks
        self._expiry = state.storage.store.expiry
        self._traffic = state.stats.traffic
        self._max_key_chars = state.settings.key_limit_bytes // 4
        """A key of this many characters cannot exceed the key limit in UTF-8."""
        self._max_timeout_ms = DEADLINE_FACTOR * state.settings.timeout_limit_ms

    def try_request(self, source: Address, sender: int, frame: bytes) -> bool:
        """Serve the first attempt of a well-formed request. `wire.unpack_short` limits the number of its keys."""
        state = self.state
        now_ms = state.now_ms
        try:
            body = wire.unpack_short(frame[_HEADER_BYTES:])
            number, attempt, _, _, deadline_ms, op, indices, packed_shards, keys, _, _, _, ttls = body
            if not (type(number) is type(attempt) is type(op) is int and type(keys) is list):
                return False
            if attempt != FIRST_ATTEMPT or indices is not None:  # a retry, or only a part of its batch
                return False
            if not now_ms <= deadline_ms <= now_ms + self._max_timeout_ms:  # late, or too far ahead (SAFETY 26)
                return False
            is_single = len(keys) == 1
            serve = self._serve_one.get(op) if is_single else self._serve_several.get(op)
            if serve is None or not keys:
                return False
            shards = struct.unpack(f"<{len(keys)}H", packed_shards)  # unlike `wire.unpack_u16`, it checks their number
        except wire.UNPARSABLE:
            return False
        client = self._admit(source, sender, op, shards, keys, uses_clock=ttls is not None)
        if client is None or not serve(source, client, new_tuple(FastRequest, body), shards):
            return False

        self._manager_link.last_request_ms = now_ms
        state.stats.operations += len(keys)
        state.client_load.requests += 1
        if op in STEPS:  # the keys within the step were recorded when it was executed
            return True
        if state.storage.limit_bytes or self._policies.quotas:
            self._budgets.record_access(shards, keys)
        sampler = self._traffic.singles
        if is_single:
            sampler.countdown -= 1
            if not sampler.countdown:
                sampler.take(keys[0], op)
        else:
            self._traffic.add(op, keys, None)
        return True

    def _admit(
        self, source: Address, sender: int, op: int, shards: Sequence[int], keys: Sequence[Any], *, uses_clock: bool
    ) -> int | None:
        """Return the id by which this node knows the client, if it may use the keys now. Otherwise return None."""
        state = self.state
        locks = self._locks
        if sender == SYSTEM or sender in state.map.members:  # no client may use these ids
            return None
        if not self._admission.admits_all(shards, state.map.version, op in WRITES, uses_clock):
            return None
        if state.now_ms >= self._primary.covered_until_ms and op not in WRITES:  # its reply must wait (SAFETY 11)
            return None
        if self._expiry.count and self._expiration.is_behind:  # an entry may have expired (SAFETY 28)
            return None
        client = sender
        for position, key in enumerate(keys):
            shard = shards[position]
            if type(key) not in (str, bytes) or len(key) > self._max_key_chars:
                return None
            if type(key) is bytes and key.startswith(INTERNAL_PREFIXES) and op not in STEPS:
                return None
            if shard_of(key, state.settings.shards) != shard:
                return None
            if isinstance(source, ClientRoute):
                client = self._guard.admit_single(source, sender, op, key)
                if not client:  # the user may lack the right (SAFETY 56)
                    return None
            if (shard in locks.by_shard or locks.held) and self._meets_lock(op, shard, key):
                return None
            if self._lock_queue.places and self._lock_queue.concerns(client, shard, key):  # waiting requests go first
                return None
        # It could overtake a write (SAFETY 24). The key matters only for a step, which has just one.
        if self._order.by_client and self._order.holds_any(client, keys[0]):
            return None
        return client

    def _meets_lock(self, op: int, shard: int, key: Any) -> bool:
        """Return whether an operation is left to the general path for the locks in its shard (SAFETY 44, 45)."""
        if op in STEPS:
            return op == LOCK  # it would probably wait; `try_step` checks the others when it has unpacked them
        return self._locks.blocks(shard, key, writes=op in WRITES)


def success_body(request: FastRequest, now_ms: float, packed_versions: bytes, results: Sequence[Any] | None) -> bytes:
    """Return the body of a REPLY in which every operation has the status OK."""
    return wire.pack((request.number, FIRST_ATTEMPT, int(now_ms), None, packed_versions, results))


def reply_at_once(state: NodeState, source: Address, request: FastRequest, body: bytes) -> None:
    """Queue a short REPLY to a request that has arrived in this step, and record its latency."""
    state.outbox.send_packed(source, wire.REPLY, body)
    replied = request.op, len(request.keys), request.keys[0], state.now_ms, state.now_ms, None, source
    state.stats.latency.replied.append(replied)
