"""Execute an admitted write that is not a retry, and reply when it has committed.

The step of a transaction is only admitted here. The general path's handler validates and executes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

from zkv.core import operations
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.node.dumps.dump_barrier import DumpBarrier
from zkv.core.node.entries.stored import SPILLED, unpack_entry
from zkv.core.node.execution.order import written_keys
from zkv.core.node.execution.validation import ALWAYS_STORABLE, check_values
from zkv.core.node.locks.lock_queue import LockQueue
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.growth import MAX_ENTRY_OVERHEAD, most_growth
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import Primary
from zkv.core.node.requests.fair_queue import QueuedFrame
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.fast_path.requests import FIRST_ATTEMPT, FastRequest, reply_at_once, success_body
from zkv.core.node.serving.guard import Guard
from zkv.core.node.serving.handlers.steps import StepHandler
from zkv.core.node.storage.sessions import Session
from zkv.core.operations import PUT, STEPS, Arguments
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.wire import ONE_U64, new_tuple
from zkv.core.transport.fragments import Fragments

_ID_LIMIT: Final = 2**63
_NO_ARRIVAL: Final = cast(QueuedFrame, None)
"""A request on the fast path is never held, so it needs no frame."""


class FastWrites:
    """`try_write` is the `TryServe` of all writes. It passes each on to `try_key_write` or `try_step`."""

    def __init__(
        self,
        primary: Primary,
        budgets: Budgets,
        dumps: DumpBarrier,
        lock_queue: LockQueue,
        guard: Guard,
        step_handler: StepHandler,
        fragments: Fragments,
        *,
        max_frame_bytes: int,
    ) -> None:
        state = self.state = primary.state
        self._primary = primary
        self._budgets = budgets
        self._dumps = dumps
        self._lock_queue = lock_queue
        self._guard = guard
        self._step_handler = step_handler
        self._fragments = fragments
        self._policies = budgets.policies
        self._store = state.storage.store
        self._sessions = state.storage.sessions
        self._max_growth = 4 * max_frame_bytes + MAX_ENTRY_OVERHEAD
        """The memory that a write in such a frame may need. A character takes up to 4 bytes."""
        self._acks = [wire.ACK_ALL]
        """The values of a request's `ack` for which the reply waits for all replicas."""
        if wire.ACK_LEVELS[state.settings.ack] == wire.ACK_ALL:
            self._acks.append(wire.ACK_DEFAULT)

    def try_write(self, source: Address, client: int, request: FastRequest, shards: Sequence[int]) -> bool:
        """Execute a well-formed write of a new batch, if it has nothing to wait for and certainly has room."""
        state = self.state
        batch = request.batch
        watermark = request.watermark
        values = request.values
        if not (type(batch) is type(watermark) is int and 0 <= watermark <= batch < _ID_LIMIT):  # two ordered integers
            return False
        if request.ack not in self._acks:  # it may ask for an early acknowledgement (SAFETY 27)
            return False
        if values is not None and (type(values) is not list or len(values) != 1):
            return False
        try:
            if values is None or type(values[0]) not in ALWAYS_STORABLE:
                check_values(request.op, values)
            (operand,) = (None,) if request.packed_operands is None else ONE_U64.unpack(request.packed_operands)
            (ttl_ms,) = (0,) if request.packed_ttls is None else ONE_U64.unpack(request.packed_ttls)
        except wire.UNPARSABLE:
            return False
        if ttl_ms > TTL_LIMIT_MS:
            return False

        session = self._sessions.find_for_new_batch(client, batch)
        if session is None:  # the general path creates sessions, and recognises duplicates (SAFETY 24, 25)
            return False
        if state.now_ms < self._dumps.holds_until_ms:  # a dump is fixing its moment (SAFETY 49)
            return False
        if state.cache_leases.is_active and state.cache_leases.concerns(request.keys[0]):  # SAFETY 63
            return False
        is_limited = state.storage.limit_bytes or state.wal.disk.is_full
        if is_limited and not self._budgets.has_room(self._max_growth):
            return False
        if request.op in STEPS:
            return self.try_step(source, client, request, shards, operand)
        return self.try_key_write(source, client, request, shards, session, operand or 0, ttl_ms)

    def try_key_write(
        self,
        source: Address,
        client: int,
        request: FastRequest,
        shards: Sequence[int],
        session: Session,
        operand: int,
        ttl_ms: int,
    ) -> bool:
        """Execute one of the `FAST_WRITES`, if it changes its key."""
        state = self.state
        primary = self._primary
        op = request.op
        batch = request.batch
        keys = request.keys
        value: Any = request.values[0] if request.values else None
        if self._policies.quotas and not self._budgets.has_room(most_growth(keys, (value,)), keys[0]):  # SAFETY 60
            return False
        results = None
        expires_ms = state.cluster_ms + ttl_ms if ttl_ms else 0  # 0 stands for never
        if op != PUT:  # every other write depends on the stored entry
            old_version, old_value, old_expires_ms = unpack_entry(self._store.entry(shards[0], keys[0]))
            if old_value is SPILLED:
                return False
            limit_bytes = state.settings.value_limit_bytes
            arguments = new_tuple(Arguments, (value, operand, expires_ms, limit_bytes, state.cluster_ms))
            outcome = operations.EVALUATIONS[op](old_version, old_value, old_expires_ms, arguments)
            if not outcome.changes:  # the general path records a failed condition for retries
                return False
            value = outcome.value
            expires_ms = outcome.expires_ms
            if outcome.result is not None:
                results = [outcome.result]

        state.quotas.writer = client, batch
        versions = primary.next_versions(shards)
        expiries = [expires_ms] if expires_ms else None
        part = new_tuple(
            WritesPart, (client, batch, request.watermark, None, shards, versions, keys, [value], results, expiries)
        )
        waits: dict[ReplicaGroup, int] = {}
        primary.write(waits, part)
        session.records[batch].attempt = FIRST_ATTEMPT  # a later copy of this frame is then a duplicate (SAFETY 25)
        if waits or op in operations.LONG_RESULTS:
            reply = PendingReply(source, request.number, FIRST_ATTEMPT, shards, request.deadline_ms, writes=True)
            reply.versions = versions
            if results is not None:
                reply.values = [*results]
            reply.timing = op, keys[0], state.now_ms, b""
            primary.reply_after_commit(reply, waits)
        else:  # a sole replica has committed the write, and it was admitted at this very time
            body = success_body(request, state.now_ms, ONE_U64.pack(versions[0]), results)
            reply_at_once(state, source, request, body)
        return True

    def try_step(
        self, source: Address, client: int, request: FastRequest, shards: Sequence[int], operand: int | None
    ) -> bool:
        """Execute a step, unless the keys within it must wait. Its executor checks the quotas (SAFETY 60)."""
        state = self.state
        handler = self._step_handler
        locks = self._store.locks
        step = ClientRequest(
            arrival=_NO_ARRIVAL,
            client=client,
            routed_by=state.map.version,
            attempt=FIRST_ATTEMPT,
            batch=request.batch,
            watermark=request.watermark,
            op=request.op,
            ack=request.ack,
            indices=None,
            shards=shards,
            distinct_shards=shards,
            keys=request.keys,
            values=request.values,
            operands=None if operand is None else (operand,),
            expiries=None,
            uses_clock=False,
            has_waited=False,
            may_be_held=False,
        )
        try:
            step = self._guard.confine(source, handler.validate(step))
        except wire.UNPARSABLE:
            return False
        if step.uses_clock and not state.cluster_ms:  # this node does not know cluster time yet (SAFETY 28)
            return False
        if self._store.spilled_bytes:  # the step may need a value that is on disk
            return False
        may_be_blocked = locks.by_shard or locks.held or self._lock_queue.places
        if may_be_blocked and handler.find_blocker(step):  # it must wait for a lock
            return False
        if state.cache_leases.is_active and any(map(state.cache_leases.concerns, written_keys(step))):  # SAFETY 63
            return False
        if self._fragments.is_backlogged(source, state.now_ms):  # too many replies are unread
            return False
        reply = PendingReply(source, request.number, FIRST_ATTEMPT, shards, request.deadline_ms, writes=True)
        reply.timing = step.op, handler.logged_key(step), state.now_ms, b""
        session = self._sessions.open(client, step.watermark, state.now_ms)
        state.quotas.writer = client, step.batch
        waits = handler.execute(step, reply, (0,))
        session.record(step.batch).attempt = FIRST_ATTEMPT
        self._primary.reply_after_commit(reply, waits)
        state.stats.traffic.add(step.op, step.keys, step.values)
        return True
