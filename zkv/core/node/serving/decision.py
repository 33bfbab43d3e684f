"""Decide whether a valid request is served, held or refused. `reasons` describes the outcomes and their reasons.

`Decider.decide` tests one reason at a time, and the first that applies decides. It neither keeps a request nor replies
to it; the dispatcher acts on its result. It does start what ends a wait, such as the recall of a key.

Every wait is limited in time and memory. If a request cannot wait for a reason, one of two things happens:

- If executing it would break a rule, it is refused: `EARLIER_WRITE`, `CACHED_KEYS` and `DUMP`, and a full lock queue.
- Otherwise the wait would only have saved a retry or some load, and the next reason is tested. `admission` and the
  executors then refuse those of its operations that still cannot be executed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from math import ceil, inf
from typing import Final

from zkv.core import operations
from zkv.core.node.dumps.dump_barrier import WAITS_FOR_DUMP, DumpBarrier
from zkv.core.node.execution.order import written_keys
from zkv.core.node.locks.lock_queue import MARGIN_MS
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving import bulk_puts
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.handlers.base import RequestHandler
from zkv.core.node.serving.held import HeldRequests
from zkv.core.node.serving.reasons import Decision, Deferral, DiskRead, Hold, Reason, Refuse, Serve
from zkv.core.protocol import wire
from zkv.core.settings import DEADLINE_FACTOR
from zkv.core.transport.fragments import Fragments

MAX_WAIT_MS: Final = 100.0
"""Maximum wait for a takeover, after which the request is refused, or for a lease recall, after which the write is
acknowledged only on commit. A scan waits this long only behind many others. It then gets a full slice without a rest,
because their callers would time out if they all shared the time of one scan.
"""
MAX_ORDER_WAIT_MS: Final = 5000.0
"""Maximum wait for earlier writes. It is long, because a refused request returns behind its client's newer writes."""
HANDOVER_MS: Final = 3000.0
"""For how long after its WAL has stopped a primary expects the manager to give its shards to their backups."""
WAITS_FOR_CACHES: Final = "other clients may still serve the key from their caches"
"""The cause that a reply names when a write could not wait for a recall."""
WAITS_FOR_DISK: Final = "its disk is full or has failed"
"""The cause that a reply names while a write waits for compaction or for another primary."""
_SERVE: Final = Serve()
_SERVE_WITH_EARLY_ACK: Final = Serve(early_ack=True)


class Decider:
    """Decides about the requests of one node. Each `_for_` method returns None if its reason does not apply."""

    def __init__(
        self,
        admission: Admission,
        held: HeldRequests,
        read_leases: ReadLeases,
        dumps: DumpBarrier,
        fragments: Fragments,
    ) -> None:
        state = self.state = admission.state
        self._primary = admission.primary
        self._admission = admission
        self._deduplicator = admission.deduplicator
        self._held = held
        self._order = held.order
        self._lock_queue = held.lock_queue
        self._scan_pace = held.scan_pace
        self._read_leases = read_leases
        self._dumps = dumps
        self._fragments = fragments
        self._sessions = state.storage.sessions
        self._overflow = state.storage.overflow
        self._store = state.storage.store
        self._locks = self._store.locks
        self._bulk_puts = bulk_puts.BulkPuts(admission)
        self._default_ack = wire.ACK_LEVELS[state.settings.ack]

    def decide(
        self, handler: RequestHandler, request: ClientRequest, reply: PendingReply, refusal: Refuse | None
    ) -> Decision:
        """Return what becomes of a request now. `refusal` is a reason that `HeldRequests` has already found, if any."""
        state = self.state
        now_ms = state.now_ms
        decision: Decision | None

        # The node must be able to take the request at all.
        if not 0 <= reply.deadline_ms - now_ms <= DEADLINE_FACTOR * state.settings.timeout_limit_ms:
            return self._refuse_for_deadline(request, reply)
        if refusal is not None:
            return refusal
        if not request.has_waited and self._fragments.is_backlogged(reply.route, now_ms):
            return Refuse(Reason.UNREAD_REPLIES, wire.BUSY)

        # These reasons apply to every kind of request.
        # The recall comes first, so that its wait runs during that for earlier writes.
        uncached_ms = self.recall(request) if reply.writes and state.cache_leases.is_active else -inf
        if request.client in self._order.by_client and (decision := self._for_earlier_writes(request)):
            return decision
        if now_ms < uncached_ms:
            return self._wait_for_caches(request, reply, uncached_ms)
        if reply.writes and now_ms < self._dumps.holds_until_ms and (decision := self._for_dump(request, reply)):
            return decision

        # The handler declares which of these apply.
        reasons = handler.reasons_for(request)
        has_spilled = self._store.spilled_bytes > 0
        if Reason.SPILLED_VALUES in reasons and has_spilled and (decision := self._for_values(handler, request)):
            return decision
        if Reason.TAKEOVER in reasons and (decision := self._for_takeover(request, handler.shards_of(request))):
            return decision
        if Reason.SCAN_PACE in reasons and (decision := self._for_scan_pace(handler, request)):
            return decision
        has_locks = self._locks.by_shard or self._locks.held or self._lock_queue.places
        if Reason.LOCK in reasons and has_locks and (decision := self._for_lock(Reason.LOCK, handler, request, reply)):
            return decision
        if Reason.UNREPORTED_WRITES in reasons and (decision := self._for_unreported_writes(handler, request, reply)):
            return decision
        asks_for_early_ack = Reason.READ_LEASES in reasons and reply.writes and self._asks_for_early_ack(request)
        if asks_for_early_ack and (decision := self._for_read_leases(request)):
            return decision
        if Reason.BULK_PUT in reasons and request.op == operations.PUT and (decision := self._for_bulk_put(request)):
            return decision

        # A write must be logged. If its shards are not served here, `admission` says so instead.
        disk = state.wal.disk
        cannot_log = disk.refuses_writes or disk.delays_writes
        if reply.writes and cannot_log and self._admission.is_served(request):
            return Refuse(Reason.NO_WAL, self._status_without_wal(request, reply), cause=WAITS_FOR_DISK)
        may_ack_early = asks_for_early_ack and not self._read_leases.has_backup_readers(request.shards)
        return _SERVE_WITH_EARLY_ACK if may_ack_early else _SERVE

    def _defer(
        self, reason: Reason, request: ClientRequest, is_waiting: Callable[[], bool], limit_ms: float
    ) -> Hold | None:
        """Return the decision to defer a request, or None if it has nothing to wait for or there is no room."""
        if is_waiting() and self._held.has_room_to_defer(request.arrival):
            return Hold(reason, Deferral(is_waiting, limit_ms))
        return None

    # --- the reasons that apply to every kind -------------------------------------------------------------------------

    def _refuse_for_deadline(self, request: ClientRequest, reply: PendingReply) -> Refuse:
        if self.state.now_ms < reply.deadline_ms:
            self.state.counters["deadlines too far away"] += 1
            return Refuse(Reason.FAR_DEADLINE, wire.FAR)
        self.state.counters["late requests"] += 1
        # LATE says that the write had no effect, but an earlier copy of it may have been executed (SAFETY 25).
        is_unknown = reply.writes and self._deduplicator.is_duplicate(request.client, request.batch, request.attempt)
        return Refuse(Reason.LATE, wire.MAYBE if is_unknown else wire.LATE)

    def recall(self, request: ClientRequest) -> float:
        """Recall the keys of a write from the caches of clients, and return the time from which it may be executed."""
        leases = self.state.cache_leases
        keys = written_keys(request)
        uncached_ms = leases.recall(keys)
        if uncached_ms > self.state.now_ms:
            leases.keep_free(keys)  # no client may cache them again while the write waits (SAFETY 63)
        return uncached_ms

    def _for_earlier_writes(self, request: ClientRequest) -> Hold | Refuse | None:
        earlier = self._order.writes_to_wait_for(request)
        if not earlier:
            return None

        def is_waiting() -> bool:
            while earlier and not self._order.delays_others(earlier[-1]):
                earlier.pop()
            return bool(earlier)

        self.state.counters["requests behind an earlier write"] += 1
        hold = None
        if not request.has_waited:
            hold = self._defer(Reason.EARLIER_WRITE, request, is_waiting, MAX_ORDER_WAIT_MS)
        return hold or Refuse(Reason.EARLIER_WRITE, wire.BUSY)

    def _wait_for_caches(self, request: ClientRequest, reply: PendingReply, uncached_ms: float) -> Hold | Refuse:
        state = self.state
        state.counters["writes that waited for caches"] += 1
        wait_ms = uncached_ms - state.now_ms
        hold = None
        if request.may_be_held and uncached_ms < reply.deadline_ms:
            hold = self._defer(Reason.CACHED_KEYS, request, lambda: state.now_ms < uncached_ms, wait_ms)
        if hold is None:
            return Refuse(Reason.CACHED_KEYS, wire.BUSY, ceil(wait_ms), WAITS_FOR_CACHES)
        self._deduplicator.ensure_session(request, reply.route)  # so that a release can withdraw the write
        return hold

    def _for_dump(self, request: ClientRequest, reply: PendingReply) -> Hold | Refuse | None:
        state = self.state
        dumps = self._dumps
        if not dumps.holds(written_keys(request)):
            return None
        state.counters["writes held for dumps"] += 1
        wait_ms = min(dumps.holds_until_ms, reply.deadline_ms - MARGIN_MS) - state.now_ms
        hold = None
        if request.may_be_held and wait_ms > 0:
            hold = self._defer(Reason.DUMP, request, lambda: state.now_ms < dumps.holds_until_ms, wait_ms)
        if hold is None:
            return Refuse(Reason.DUMP, wire.BUSY, cause=WAITS_FOR_DUMP)
        self._deduplicator.ensure_session(request, reply.route)  # so that a release can withdraw the write
        return hold

    # --- the reasons that a handler declares --------------------------------------------------------------------------

    def _for_values(self, handler: RequestHandler, request: ClientRequest) -> Hold | None:
        if not request.may_be_held:
            return None
        names = self._overflow.values_to_wait_for(handler.needed_values(request), request.arrival)
        return Hold(Reason.SPILLED_VALUES, DiskRead(names)) if names else None

    def _for_takeover(self, request: ClientRequest, shards: Collection[int]) -> Hold | None:
        primary = self._primary
        if primary.active.issuperset(shards) or request.has_waited:
            return None
        return self._defer(Reason.TAKEOVER, request, partial(primary.is_activating, shards), MAX_WAIT_MS)

    def _for_scan_pace(self, handler: RequestHandler, request: ClientRequest) -> Hold | None:
        pace = self._scan_pace
        hold = None
        if not request.has_waited and handler.is_paced(request):
            hold = self._defer(Reason.SCAN_PACE, request, lambda: not pace.is_due, MAX_WAIT_MS)
        if hold is None and request.op == operations.SCAN:
            pace.record_scan(request.client)  # a page uses its turn even if it goes on to wait for a lock
        return hold

    def _for_lock(
        self, reason: Reason, handler: RequestHandler, request: ClientRequest, reply: PendingReply
    ) -> Hold | Refuse | None:
        blocker = self._lock_queue.blocker_to_wait_for(request, reply, handler.find_blocker)
        if blocker is None:
            return None
        if not self._lock_queue.has_room(request, reply):
            return Refuse(reason, wire.BUSY)
        return Hold(reason, blocker)

    def _for_unreported_writes(
        self, handler: RequestHandler, request: ClientRequest, reply: PendingReply
    ) -> Hold | Refuse | None:
        if not request.may_be_held:  # it has waited for the writes that preceded it, and later ones do not count
            return None
        return self._for_lock(Reason.UNREPORTED_WRITES, handler, request, reply)

    def _asks_for_early_ack(self, request: ClientRequest) -> bool:
        ack = request.ack or self._default_ack  # 0 is ACK_DEFAULT
        # A node that is stopping acknowledges a write only after its commit (see `planned_stop`).
        if ack != wire.ACK_PRIMARY or self.state.is_stopping:
            return False
        return self._primary.covers(request.shards)  # without a lease, the reply must wait for the backups anyway

    def _for_read_leases(self, request: ClientRequest) -> Hold | None:
        """Recall the read leases that prevent an early acknowledgement. If one remains, the reply awaits the commit."""
        read_leases = self._read_leases
        read_leases.early_ack_ms = self.state.now_ms
        if request.has_waited:
            return None
        # A backup with a read lease would not show a write that was acknowledged before it arrived (SAFETY 27).
        has_readers = partial(read_leases.has_backup_readers, request.shards)
        hold = self._defer(Reason.READ_LEASES, request, has_readers, MAX_WAIT_MS)
        if hold is not None:
            read_leases.recall(request.shards)
        return hold

    def _for_bulk_put(self, request: ClientRequest) -> Hold | None:
        if len(request.keys) <= bulk_puts.MANY_KEYS or request.has_waited:
            return None
        is_waiting = self._bulk_puts.find_wait(request)
        if is_waiting is None:
            return None
        return self._defer(Reason.BULK_PUT, request, is_waiting, bulk_puts.MAX_WAIT_MS)

    # --- a write that cannot be logged --------------------------------------------------------------------------------

    def _status_without_wal(self, request: ClientRequest, reply: PendingReply) -> int:
        """Return the status of a write that cannot be made durable."""
        session = self._sessions.find(request.client)
        record = session.records.get(request.batch) if session is not None else None
        if record is not None and record.of_shards(set(reply.shards)) is not None:
            return wire.MAYBE  # an earlier attempt was executed
        if not self.state.wal.disk.refuses_writes:
            return wire.BUSY  # the disk only delays writes
        if _has_deletes(request) or self._expects_handover(reply):
            return wire.BUSY
        return wire.NO_ROOM

    def _expects_handover(self, reply: PendingReply) -> bool:
        """Return whether a backup that can log may take over while the client still retries (SAFETY 70)."""
        state = self.state
        handover_ms = state.wal.refuses_since_ms + HANDOVER_MS
        if not state.now_ms < handover_ms < reply.deadline_ms - MARGIN_MS:
            return False
        entries = state.map.shards
        members = state.map.members
        return any(members[boot].disk for shard in set(reply.shards) for boot in entries[shard].replicas[1:])


def _has_deletes(request: ClientRequest) -> bool:
    """Return whether a request must not get NO_ROOM. Clients take any final status of a delete for a missing key."""
    ops = request.op if isinstance(request.op, bytes) else (request.op,)
    return not operations.DELETES.isdisjoint(ops)
