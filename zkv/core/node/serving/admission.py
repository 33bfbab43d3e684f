"""Decide what happens to a client request: it is refused, deferred or executed (SAFETY 8, 24, 25, 26).

`Admission.handle` is the entry point for every request that does not take the fast path. An operation is executed only
if its shard is active here, covered by a lease and routed by a recent enough map, and if `deduplication` has no result
for it from an earlier attempt. `executor` executes the admitted operations, and `Primary` sends the reply after they
commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from zkv.core import operations
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.node.collections.executor import CollectionExecutor
from zkv.core.node.latency_stats import REQUEST_ID_BYTES
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.serving.deferred import DeferredRequest, DeferredRequests
from zkv.core.node.serving.executor import Executor
from zkv.core.node.serving.fair_queue import QueuedFrame
from zkv.core.node.serving.multi_shard_scan import MultiScanReply, MultiScans, parse_shard_lists
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.scan import Scans
from zkv.core.node.serving.sessions import BatchRecord, Session
from zkv.core.node.serving.validation import Request, check_request, find_too_large, limit_details
from zkv.core.node.serving.watch import Watches
from zkv.core.node.state import NodeState
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.memory_limit import MemoryLimit
from zkv.core.node.transactions.dump_barrier import OLD_DUMP
from zkv.core.node.transactions.lock_queue import LockQueue
from zkv.core.node.transactions.step_executor import StepExecutor
from zkv.core.protocol import messages, wire
from zkv.core.protocol.access import ONLY_READS
from zkv.core.protocol.addresses import Address, ReaderRoute
from zkv.core.protocol.messages import read
from zkv.core.protocol.steps import read_collection_ops, read_step
from zkv.core.protocol.wire import Malformed

_NEWEST: Final = 2**64
"""A number above all versions."""


class Admission:
    """Receives the client requests of one node, and decides which operations are executed now."""

    def __init__(
        self,
        state: NodeState,
        primary: Primary,
        read_leases: ReadLeases,
        expiration: Expiration,
        memory: MemoryLimit,
        watches: Watches,
        on_activity: Callable[[], None],
    ) -> None:
        """`on_activity` is called for each new request that needs the node to leave idle mode."""
        self._on_activity = on_activity
        self.state = state
        self.primary = primary
        self.read_leases = read_leases
        self.memory = memory
        self.watches = watches
        self.scans = Scans(state)
        self.deferred = DeferredRequests(state, primary, self._execute_deferred)
        self.multi_scans = MultiScans(self.scans, primary, expiration, self.deferred)
        self.deduplicator = Deduplicator(state, primary, memory)
        self.executor = Executor(
            state, primary, expiration, memory, watches, self.scans, self.deferred, self.deduplicator
        )
        self.lock_queue = LockQueue(state, primary, self._execute_after_lock)
        self.steps = StepExecutor(primary, expiration, memory, self.lock_queue, self.scans.dumps)
        self.collections = CollectionExecutor(self.steps)
        self._default_ack = wire.ACK_LEVELS[state.settings.ack]

    def handle(
        self,
        source: Address,
        header: wire.Header,
        frame: bytes,
        *,
        may_wait: bool = True,
        may_wait_for_lock: bool = True,
        busy_ms: int = 0,
    ) -> None:
        """Execute or refuse one REQUEST, or defer it if `may_wait` is true. Raises `Malformed` if it is invalid.

        If `busy_ms` is not 0, refuse the request as BUSY and tell the client to retry after that time.
        """
        message = read(messages.Request, frame)
        state = self.state
        if self.lock_queue.waiting and may_wait_for_lock:
            self.lock_queue.release_writes_of(header.sender)
        number, attempt, batch, watermark, deadline_ms, op = message[:6]
        shards, keys, values, ack, operands = (
            message.shards,
            message.keys,
            message.values,
            message.ack,
            message.operands,
        )
        expiries = None if message.ttls is None else self._expiries(message.ttls)
        request = Request(
            header.sender, header.map_version, batch, watermark, op, message.indices, keys, values, operands, expiries
        )
        check_request(state.settings, request, shards)
        if op in operations.PACKED:
            request, ack = self._unpacked(request, shards), wire.ACK_ALL
        if ack == wire.WATCH_IDLE_POLL and op != operations.WATCH:
            raise Malformed("invalid ack mode: only a watch can be an idle long poll; use 0, 1 or 2")
        is_idle_poll = ack == wire.WATCH_IDLE_POLL and attempt == 1 and self._has_events(request, shards)
        if may_wait and not is_idle_poll and op != operations.AWAIT:
            self._on_activity()
        if type(source) is ReaderRoute and request.writes:
            state.stats.rejections.counts["read-only"] += 1  # a usage error, so the connection stays open
            state.outbox.send(source, messages.Refused(number, wire.FORBIDDEN, ONLY_READS))
            return
        refused = find_too_large(state.settings, request, len(frame))
        if refused:
            # Blank the oversized values, so that nothing is evicted to make room for them.
            values = [b"" if at in refused else value for at, value in enumerate(values or ())]
            request = request._replace(values=values, too_large=refused)
        reply = Reply(source, number, attempt, shards, deadline_ms, writes=request.writes)
        reply.timing = op, keys[0] if keys else "", state.now_ms, frame[:REQUEST_ID_BYTES]
        if state.now_ms > deadline_ms:
            state.counters["late requests"] += 1
            is_duplicate = reply.writes and self.deduplicator.is_duplicate(header.sender, batch, attempt)
            self._refuse(reply, wire.MAYBE if is_duplicate else wire.LATE)
            return
        if deadline_ms - state.now_ms > 2 * state.settings.timeout_limit_ms:
            state.counters["deadlines too far away"] += 1
            reply.deadline_ms = state.now_ms + state.settings.session_ttl_ms  # how long the refusal is remembered
            self._refuse_attempt(reply, request, wire.FAR)
            return
        if busy_ms:
            reply.busy_ms = busy_ms
            self._refuse_attempt(reply, request, wire.BUSY)
            return
        if op == operations.AWAIT:
            self.steps.item_waits.add(reply, keys[0])
            return
        if state.storage.store.spilled_bytes and self._waits_for_values(source, header, frame, request, shards):
            return
        if op in operations.REPLICA_READS:
            if op == operations.GET_STALE or not self.primary.active.issuperset(shards):
                state.timer.request()
                self.read_leases.read(reply, keys, stale=op == operations.GET_STALE)
                state.stats.operations += len(keys)
                return
            request = request._replace(op=operations.GET)
        if op == operations.SURVEY:
            assert values is not None and operands is not None
            multi_scan = MultiScanReply(
                source, number, attempt, parse_shard_lists(operands, values, state.settings.shards), deadline_ms
            )
            if may_wait and self.multi_scans.try_defer(multi_scan, header, frame):
                return
            if not (may_wait_for_lock and self._waits_for_lock(reply, request, multi_scan.shards, header, frame)):
                self.multi_scans.execute(multi_scan, request)
            return
        unserved = not self.primary.active.issuperset(shards) or state.now_ms >= self.primary.covered_until_ms
        if unserved and may_wait and not is_idle_poll and self.deferred.defer(shards, source, header, frame):
            return
        if op == operations.SCAN:
            if self.scans.dumps.is_unsafe_dump(request, shards):
                state.outbox.send(source, messages.Refused(number, wire.BAD_REQUEST, OLD_DUMP))
                return
            if may_wait and self.deferred.throttle_scan(shards, source, header, frame):
                return
            self.deferred.record_scan()
        if may_wait_for_lock and self._waits_for_lock(reply, request, shards, header, frame):
            return
        if reply.writes and (ack or self._default_ack) == wire.ACK_PRIMARY:
            self.read_leases.early_ack_ms = state.now_ms
            has_readers = self.read_leases.has_backup_readers
            if not has_readers(shards):
                request = request._replace(early_ack=True)
            elif may_wait and self.deferred.defer(shards, source, header, frame, has_readers):
                self.read_leases.recall(shards)
                return
        if op == operations.WATCH and (is_idle_poll or self._is_served(reply, request)):
            assert operands is not None
            state.timer.request()
            self.watches.handle(
                reply, keys, operands, ack if is_idle_poll or ack == wire.WATCH_NO_WAIT else wire.ACK_DEFAULT
            )
            return
        if op == operations.WATCH and ack == wire.WATCH_NO_WAIT:
            self._refuse(reply, wire.NOT_READY)  # returning tokens alone would imply that there are no events
            return
        self._admit_and_execute(reply, request)
        state.stats.operations += len(keys)
        if op != operations.SCAN and op not in operations.DUMP_CONTROL:
            self.deferred.record_request(header.sender)
        self.executor.flush_after(len(frame))

    def _unpacked(self, request: Request, shards: Sequence[int]) -> Request:
        """Return a request with the operations in its values unpacked. Raises one of `wire.UNPARSABLE`."""
        op, values = request.op, request.values or ()
        if op not in operations.STEPS:
            return request._replace(values=list(map(partial(read_collection_ops, op), request.keys, values)))
        if op not in operations.TAKES_VALUE:
            return request
        count = self.state.settings.shards
        return request._replace(values=[read_step(*pair, count) for pair in zip(values, shards, strict=True)])

    def admits_all(self, shards: Sequence[int], routed_by: int, writes: bool, uses_clock: bool) -> bool:
        """Return whether this node may execute new operations on all of `shards` now (SAFETY 11, 19, 27, 28, 44).

        This is the admission check of both the fast and the general path. If it fails, the general path decides for
        each operation. `routed_by` is the version of the client's map.
        """
        state, primary = self.state, self.primary
        return (
            state.now_ms < primary.covered_until_ms
            and routed_by >= primary.newest_term_start
            and primary.active.issuperset(shards)
            and len(primary.waiting) < REPLIES_LIMIT
            and not self.lock_queue.waiting
            and not (state.storage.store.locks.by_shard and state.storage.store.locks.any_in(shards))
            and not (writes and (primary.is_under_replicated(shards) or primary.is_full))
            and not ((uses_clock or state.storage.store.expiry.count > 0) and not state.cluster_ms)
        )

    def _admit_and_execute(self, reply: Reply, request: Request) -> None:
        """Execute or refuse the operations of a validated request, and pass its reply to the primary."""
        state, shards = self.state, reply.shards
        if reply.writes and state.wal.disk.refuses_writes and self._is_served(reply, request):
            self._refuse_undurable(reply, request)
            return
        session: Session | None = None
        admission = wire.OK
        if reply.writes:
            session, admission = self.deduplicator.open_session(request, reply)
        record = session.records.get(request.batch) if session is not None else None
        # In the common case every operation may be executed, so that they need not be checked one by one.
        whole = (
            self.admits_all(shards, request.routed_by, reply.writes, _uses_clock(request))
            and record is None
            and admission == wire.OK
            and not request.too_large
        )
        if whole:
            chosen: Sequence[int] = range(len(shards))
        else:
            chosen = self._select_executable(reply, request, record, admission)
            whole = len(chosen) == len(shards)
        if request.op in operations.STEPS:
            waits = self.steps.execute(reply, request, chosen)
        elif request.op in operations.PACKED:
            waits = self.collections.execute(reply, request, chosen)
        else:
            waits = self.executor.execute(reply, request, chosen, whole=whole)
        if session is not None and admission == wire.OK:
            session.record(request.batch).attempt = reply.attempt
        self.primary.reply_after_commit(reply, waits)

    def _select_executable(
        self, reply: Reply, request: Request, record: BatchRecord | None, admission: int
    ) -> list[int]:
        """Return the positions of the operations to execute. Give the others a refusal or their stored result.

        `record` holds the results of earlier attempts, and `admission` is the status from `Deduplicator.open_session`.
        """
        count = len(reply.shards)
        reply.versions, reply.values = [0] * count, [None] * count
        full = {peer for peer, stream in self.state.peers.outgoing.items() if stream.full}
        overtaken = self.deduplicator.find_overtaken(request, record, count)
        clockless = self._lacks_clock(request)
        if admission == wire.MAYBE and isinstance(request.op, bytes):
            record = None  # a duplicate gets no results: returning only some would reorder the rest
        reached: dict[Any, int] = {}
        """Key -> the version that earlier operations of this request have reached."""
        chosen = []
        for position, shard in enumerate(reply.shards):
            if position in request.too_large:  # this refusal does not depend on any state
                reply.values[position] = limit_details(wire.TOO_LARGE, self.memory)
                reply.set_status(position, wire.TOO_LARGE)
                continue
            status = self._shard_status(shard, request.routed_by, full, writes=reply.writes)
            status = status or (wire.NOT_READY if clockless else wire.OK)
            if status == wire.OK and record is not None:
                # Evaluate a failed condition again if it failed before an earlier operation on the key was executed.
                after = reached.get(request.keys[position], 0)
                if self.deduplicator.replay_result(reply, request, record, position, after):
                    reached[request.keys[position]] = max(after, reply.versions[position])
                    continue
            if status == wire.OK and position in overtaken:
                self.state.counters["overtaken operations"] += 1
                status = wire.OVERTAKEN
            status = admission if admission == wire.MAYBE else status or admission
            if status == wire.OK:
                chosen.append(position)
                if isinstance(request.op, bytes):
                    reached[request.keys[position]] = _NEWEST
            else:
                reply.set_status(position, status)
        return chosen

    def _shard_status(self, shard: int, routed_by: int, full: set[int], *, writes: bool) -> int:
        """Return the status with which operations on `shard` are refused now, or OK.

        `routed_by` is the version of the client's map, and `full` holds the peers whose streams are full.

        The status is the same for all of a request's operations on the shard, which preserves their order.
        """
        state = self.state
        entries = state.map.shards
        if shard >= len(entries) or entries[shard].primary != state.boot:
            return wire.MOVED
        group = self.primary.group_of[shard]
        if shard not in self.primary.active or group is None or not self.primary.is_covered(shard, group):
            return wire.NOT_READY
        if routed_by < self.primary.term_start.get(shard, 0):
            state.counters["old routes refused"] += 1
            return wire.OLD_ROUTE
        if writes and self.primary.is_out_of_versions:
            return wire.NOT_READY
        if writes and self.primary.is_under_replicated((shard,)):
            return wire.THIN
        if len(self.primary.waiting) >= REPLIES_LIMIT or (writes and not full.isdisjoint(group.receivers)):
            return wire.BUSY
        return wire.OK

    def _execute_deferred(self, one: DeferredRequest) -> None:
        """Execute a deferred request."""
        try:
            self.handle(one.source, one.header, one.frame, may_wait=False)
        except wire.UNPARSABLE:
            self.state.counters["malformed frames"] += 1  # a client error that was detected late

    def _waits_for_lock(
        self, reply: Reply, request: Request, shards: Sequence[int], header: wire.Header, frame: bytes
    ) -> bool:
        """Queue a request if a lock blocks it, or refuse it if the queue is full. Return whether it is blocked."""
        if not (self.state.storage.store.locks.by_shard or self.lock_queue.waiting):
            return False
        waiter = self.lock_queue.waiter_for(request, shards, reply.deadline_ms, QueuedFrame(reply.route, header, frame))
        if waiter is not None and not self.lock_queue.add(waiter):
            self._refuse_attempt(reply, request, wire.BUSY)
        return waiter is not None

    def _execute_after_lock(self, one: QueuedFrame, busy_ms: int) -> None:
        """Execute a request that has waited for a lock, or refuse it if `busy_ms` is not 0."""
        self.handle(*one, may_wait=False, may_wait_for_lock=False, busy_ms=busy_ms)

    def _waits_for_values(
        self, source: Address, header: wire.Header, frame: bytes, request: Request, shards: Sequence[int]
    ) -> bool:
        """Queue a request if it needs values that are spilled to disk. Return whether it was queued."""
        needed = operations.NEEDS_VALUE
        names: Iterable[tuple[int, Any]]
        if request.op in (operations.ATOMIC, operations.PREPARE):
            steps = zip(shards, request.values or (), strict=True)
            names = ((shard, one.key) for shard, step in steps for one in step.ops if one.op in needed)
        elif isinstance(request.op, int):
            if request.op not in needed:
                return False
            names = zip(shards, request.keys, strict=True)
        else:
            rows = zip(request.op, shards, request.keys, strict=True)
            names = ((shard, key) for op, shard, key in rows if op in needed)
        return self.state.storage.overflow.wait(names, QueuedFrame(source, header, frame))

    def _refuse_attempt(self, reply: Reply, request: Request, status: int) -> None:
        """Refuse a request for a temporary reason, and record the attempt so that no delayed duplicate is executed.

        The refusal is definite unless a duplicate of the attempt was handled earlier (SAFETY 25).
        """
        if reply.writes:
            session, admission = self.deduplicator.open_session(request, reply)
            if admission == wire.MAYBE:
                status = wire.MAYBE
            elif session is not None and admission == wire.OK:
                session.record(request.batch).attempt = reply.attempt
        self._refuse(reply, status)

    def _refuse_undurable(self, reply: Reply, request: Request) -> None:
        """Refuse a write that cannot be made durable. If an earlier attempt was executed, the outcome is unknown."""
        session = self.state.storage.sessions.find(request.client)
        record = session.records.get(request.batch) if session is not None else None
        if record is not None and record.of_shards(set(reply.shards)) is not None:
            self._refuse_attempt(reply, request, wire.MAYBE)
        else:
            details = limit_details(wire.NO_ROOM, self.memory)
            reply.values = [[0, details] if request.op in operations.PACKED else details] * len(reply.shards)
            self._refuse_attempt(reply, request, wire.NO_ROOM)

    def _refuse(self, reply: Reply, status: int) -> None:
        """Refuse all operations of a request with one status."""
        count = len(reply.shards)
        reply.versions, reply.statuses = [0] * count, bytearray((status,)) * count
        self.state.outbox.send_reply(reply)

    def _expiries(self, ttls: Sequence[int]) -> list[int] | None:
        """Convert TTLs to expiry times in cluster time. Raises Malformed if a TTL is too long."""
        if max(ttls, default=0) > TTL_LIMIT_MS:
            raise Malformed(f"TTL of {max(ttls)} ms exceeds the maximum of {TTL_LIMIT_MS} ms")
        cluster_ms = self.state.cluster_ms
        return [cluster_ms + ttl if ttl else 0 for ttl in ttls] if any(ttls) else None

    def _has_events(self, watch: Request, shards: Sequence[int]) -> bool:
        """Return whether this node can continue a watch from its history. Starting a watch requires leases instead."""
        is_ours = self.primary.active.issuperset(shards) and watch.routed_by == self.state.map.version
        return is_ours and wire.NOW not in (watch.operands or ())

    def _is_served(self, reply: Reply, request: Request) -> bool:
        """Return whether all shards of a request are served here now and it was routed by a recent enough map."""
        return self.primary.covers(reply.shards) and request.routed_by >= self.primary.newest_term_start

    def _lacks_clock(self, request: Request) -> bool:
        """Return whether a request needs cluster time, and this node, having just started, does not know it yet.

        If any stored entry has a TTL, every request needs cluster time, because the entry may have expired.
        """
        return not self.state.cluster_ms and (_uses_clock(request) or self.state.storage.store.expiry.count > 0)


def _uses_clock(request: Request) -> bool:
    """Return whether a request sets or reads a time to live."""
    op = request.op
    if op in (operations.ATOMIC, operations.PREPARE):
        return any(one.ttl_ms or one.op == operations.TTL for step in request.values or () for one in step.ops)
    return request.expiries is not None or op == operations.TTL or (isinstance(op, bytes) and operations.TTL in op)
