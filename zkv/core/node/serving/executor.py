"""Admit, deduplicate and execute client requests (SAFETY 8, 9, 24, 26).

`Executor.handle` validates a request and then refuses, defers or executes it. Writes are applied to the store at once
and passed to `Primary`, which replicates them and sends the reply after they commit.

This is where retries are deduplicated. `_admit` opens the client's session (see `sessions`) and detects a duplicate of
an attempt. For a new attempt at a known batch, `_replay_result` returns the stored result of each operation that has
already been executed.

If all shards of a request are active, leased and routed by a recent enough map, its puts or gets are executed in bulk,
with three comparisons and a few loops in C. The same applies to a mix of puts and gets on distinct keys. Otherwise the
operations are executed one at a time, as defined in `zkv.core.operations`. Operations on the same key in one request
take effect in order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from zkv.core import operations
from zkv.core.limits import NEW_SESSIONS
from zkv.core.node.latency_stats import REQUEST_ID_BYTES
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.serving.deferred import DeferredRequest, DeferredRequests
from zkv.core.node.serving.fair_queue import QueuedFrame
from zkv.core.node.serving.multi_shard_scan import MultiScanReply, MultiScans, parse_shard_lists
from zkv.core.node.serving.replies import MAX_REPLY_BYTES, Reply
from zkv.core.node.serving.scan import Budget, Scans
from zkv.core.node.serving.sessions import BatchRecord, Session, admission_status
from zkv.core.node.serving.validation import TTL_LIMIT_MS, Request, check_request, find_too_large
from zkv.core.node.serving.watch import Watches
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import (
    ABSENT,
    SPILLED,
    TUPLE_BYTES,
    Entry,
    StoredEntry,
    is_tombstone,
    location_of,
    unpack_entry,
    versions_of,
)
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.memory_limit import MemoryLimit
from zkv.core.node.storage.sizes import ENTRY_BYTES, EXPIRY_BYTES, NUMBER_BYTES, size_of, size_of_all
from zkv.core.operations import Arguments, Outcome
from zkv.core.protocol import messages, wire
from zkv.core.protocol.access import ONLY_READS
from zkv.core.protocol.addresses import Address, ReaderRoute
from zkv.core.protocol.messages import NoOpResult, NoOpResultsPart, Page, WritesPart, read
from zkv.core.protocol.wire import Malformed
from zkv.core.transport.token_bucket import TokenBuckets

_NEWEST: Final = 2**64
"""A number above all versions."""
GETS_AND_PUTS: Final = frozenset((operations.GET, operations.PUT))
FLUSH_BYTES: Final = 4 * 1024 * 1024
"""Batches are flushed within a step after this many request bytes, so that no batch is too large for the queues."""
MAX_ENTRY_OVERHEAD: Final = ENTRY_BYTES + TUPLE_BYTES + NUMBER_BYTES + EXPIRY_BYTES
"""Maximum memory of an entry in addition to its key and value."""
SESSION_RETRY_MS: Final = 1000
"""How long a client should wait before it retries if no session could be created for it."""
OVERTAKEN_BYTES: Final = 256 * 1024
"""Size limit for the values that a request reads and then overwrites, if they are to be stored for its retries."""


class Executor:
    """Executes the client requests of one node. Replies go to `Primary.reply_after_commit`."""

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
        """Create the executor. `on_activity` is called for each new request that must end idle mode."""
        self._on_activity = on_activity
        self.state = state
        self.primary = primary
        self.read_leases = read_leases
        self.expiration = expiration
        self.memory = memory
        self.watches = watches
        self.scans = Scans(state)
        self._unflushed_bytes = 0
        self._session_limiter = TokenBuckets(NEW_SESSIONS, SESSION_RETRY_MS)
        self.deferred = DeferredRequests(state, primary, self._execute_deferred)
        self.multi_scans = MultiScans(self.scans, primary, expiration, self.deferred)
        self._default_ack = wire.ACK_LEVELS[state.settings.ack]

    def _execute_deferred(self, one: DeferredRequest) -> None:
        """Execute a deferred request."""
        try:
            self.handle(one.source, one.header, one.frame, may_wait=False)
        except wire.UNPARSABLE:
            self.state.counters["malformed frames"] += 1  # a client error that was detected late

    def handle(
        self, source: Address, header: wire.Header, frame: bytes, *, may_wait: bool = True, busy_ms: int = 0
    ) -> None:
        """Execute or refuse one REQUEST, or defer it if `may_wait` is true. Raises `Malformed` if it is invalid.

        If `busy_ms` is not 0, refuse the request as BUSY and tell the client to retry after that time.
        """
        message = read(messages.Request, frame)
        state = self.state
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
        if ack == wire.WATCH_IDLE_POLL and op != operations.WATCH:
            raise Malformed("invalid ack mode: only a watch can be an idle long poll; use 0, 1 or 2")
        is_idle_poll = ack == wire.WATCH_IDLE_POLL and attempt == 1 and self._has_events(request, shards)
        if may_wait and not is_idle_poll:
            self._on_activity()
        if type(source) is ReaderRoute and request.writes:
            state.rejections.counts["read-only"] += 1  # a usage error, so the connection stays open
            state.send(source, messages.Refused(number, wire.FORBIDDEN, ONLY_READS))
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
            is_duplicate = reply.writes and self._is_duplicate(header.sender, batch, attempt)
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
        if state.store.spilled_bytes and self._waits_for_values(source, header, frame, request, shards):
            return
        if op in operations.REPLICA_READS:
            if op == operations.GET_STALE or not self.primary.active.issuperset(shards):
                state.tick_due = True
                self.read_leases.read(reply, keys, stale=op == operations.GET_STALE)
                state.operations += len(keys)
                return
            request = request._replace(op=operations.GET)
        if op == operations.SURVEY:
            assert values is not None and operands is not None
            multi_scan = MultiScanReply(
                source, number, attempt, parse_shard_lists(operands, values, state.settings.shards), deadline_ms
            )
            if not may_wait or not self.multi_scans.try_defer(multi_scan, header, frame):
                self.multi_scans.execute(multi_scan, request)
            return
        unserved = not self.primary.active.issuperset(shards) or state.now_ms >= self.primary.covered_until_ms
        if unserved and may_wait and not is_idle_poll and self.deferred.defer(shards, source, header, frame):
            return
        if op == operations.SCAN:
            if may_wait and self.deferred.throttle_scan(shards, source, header, frame):
                return
            self.deferred.record_scan()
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
            state.tick_due = True
            self.watches.handle(
                reply, keys, operands, ack if is_idle_poll or ack == wire.WATCH_NO_WAIT else wire.ACK_DEFAULT
            )
            return
        if op == operations.WATCH and ack == wire.WATCH_NO_WAIT:
            self._refuse(reply, wire.NOT_READY)  # returning tokens alone would imply that there are no events
            return
        self._execute(reply, request)
        state.operations += len(keys)
        if op != operations.SCAN:
            self.deferred.record_request(header.sender)
        self._unflushed_bytes += len(frame)
        if self._unflushed_bytes > FLUSH_BYTES:
            self._unflushed_bytes = 0
            self.primary.flush()

    def _waits_for_values(
        self, source: Address, header: wire.Header, frame: bytes, request: Request, shards: Sequence[int]
    ) -> bool:
        """Queue a request if it needs values that are spilled to disk. Return whether it was queued."""
        needed = operations.NEEDS_VALUE
        if isinstance(request.op, int):
            if request.op not in needed:
                return False
            names: Iterable[tuple[int, Any]] = zip(shards, request.keys, strict=True)
        else:
            rows = zip(request.op, shards, request.keys, strict=True)
            names = ((shard, key) for op, shard, key in rows if op in needed)
        return self.state.overflow.wait(names, QueuedFrame(source, header, frame))

    def _refuse_attempt(self, reply: Reply, request: Request, status: int) -> None:
        """Refuse a request for a temporary reason, and record the attempt so that no delayed duplicate is executed.

        The refusal is definite unless a duplicate of the attempt was handled earlier (SAFETY 25).
        """
        if reply.writes:
            session, admission = self._admit(request, reply)
            if admission == wire.MAYBE:
                status = wire.MAYBE
            elif session is not None and admission == wire.OK:
                session.record(request.batch).attempt = reply.attempt
        self._refuse(reply, status)

    def _refuse_undurable(self, reply: Reply, request: Request) -> None:
        """Refuse a write that cannot be made durable. If an earlier attempt was executed, the outcome is unknown."""
        session = self.state.sessions.find(request.client)
        record = session.records.get(request.batch) if session is not None else None
        if record is not None and record.of_shards(set(reply.shards)) is not None:
            self._refuse_attempt(reply, request, wire.MAYBE)
        else:
            reply.values = [self._limit_details(wire.NO_ROOM)] * len(reply.shards)
            self._refuse_attempt(reply, request, wire.NO_ROOM)

    def _refuse(self, reply: Reply, status: int) -> None:
        """Refuse all operations of a request with one status."""
        count = len(reply.shards)
        reply.versions, reply.statuses = [0] * count, bytearray((status,)) * count
        self.state.send_reply(reply)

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
        if self.state.cluster_ms:
            return False
        op = request.op
        asks = request.expiries is not None or op == operations.TTL or (isinstance(op, bytes) and operations.TTL in op)
        return asks or self.state.store.expiry.count > 0

    def _execute(self, reply: Reply, request: Request) -> None:
        """Execute or refuse the operations of a validated request, and pass its reply to the primary."""
        state, op = self.state, request.op
        shards = reply.shards
        if reply.writes and state.refuses_writes and self._is_served(reply, request):
            self._refuse_undurable(reply, request)
            return
        session: Session | None = None
        admission = wire.OK
        if reply.writes:
            session, admission = self._admit(request, reply)
        record = session.records.get(request.batch) if session is not None else None
        whole = (
            state.now_ms < self.primary.covered_until_ms
            and request.routed_by >= self.primary.newest_term_start
            and self.primary.active.issuperset(shards)
            and record is None
            and admission == wire.OK
            and len(self.primary.waiting) < REPLIES_LIMIT
            and not (reply.writes and (self.primary.is_under_replicated(shards) or self.primary.is_full))
            and not self._lacks_clock(request)
            and not request.too_large
        )
        if whole:
            chosen: Sequence[int] = range(len(shards))
        else:
            chosen = self._select_executable(reply, request, record, admission)
            whole = len(chosen) == len(shards)
        waits: dict[Group, int] = {}
        if self.expiration.is_behind and op not in operations.SHARD_READS:
            self.expiration.expire_on_access(shards, request.keys)
        has_room = True
        if self.memory.limited:
            self.memory.record_access(shards, request.keys)
            has_room = not chosen or self._ensure_room(request)
        if whole and op == operations.PUT and has_room:
            assert request.values is not None
            versions = reply.versions = self.primary.next_versions(shards)
            reply.values = None
            self._replicate(
                waits, request, request.indices, shards, versions, request.keys, request.values, None, request.expiries
            )
        elif whole and op == operations.GET:
            self._read_entries(reply, request)
            if state.store.spilled_bytes:
                _omit_spilled(reply)
        elif whole and op == operations.DELETE and self._try_bulk_delete(waits, reply, request):
            pass
        elif whole and has_room and _is_unordered(request):
            self._execute_gets_and_puts(waits, reply, request)
        elif op == operations.SCAN:
            self._execute_scans(waits, reply, request, chosen)
        elif op == operations.WATCH:
            self._begin_watches(waits, reply, request, chosen)
        else:
            state.tick_due = True
            self._execute_each(waits, reply, request, chosen)
        if session is not None and admission == wire.OK:
            session.record(request.batch).attempt = reply.attempt
        if request.early_ack:
            state.counters["early acknowledgements"] += 1
            for group, counter in waits.items():
                group.early_acked = counter
            waits = {}
            self._depend_on_versions(waits, reply.shards, reply.seen.items())
        elif (
            self.primary.has_uncommitted
            and op not in operations.SHARD_READS
            and not (op in (operations.PUT, operations.DELETE) and whole and reply.statuses is None)
        ):
            self._depend_on_versions(waits, reply.shards, enumerate(reply.versions))
        self.primary.reply_after_commit(reply, waits)

    def _admit(self, request: Request, reply: Reply) -> tuple[Session | None, int]:
        """Return the client's session, and the status for operations that have no stored result (SAFETY 24).

        The status is OK if they may be executed. No operation of a duplicate attempt is executed, because the refusals
        of the first copy were definite. The duplicate's own refusals are not definite: the first copy may have been
        executed and be waiting for its commit (SAFETY 25).
        """
        sessions, client, batch, now_ms = self.state.sessions, request.client, request.batch, self.state.now_ms
        session = None
        if sessions.find(client) or (sessions.has_room(client) and self._session_limiter.take(reply.route, now_ms)):
            session = sessions.open(client, request.watermark, now_ms)
        if self._is_duplicate(client, batch, reply.attempt):
            self.state.counters["duplicate requests"] += 1
            return session, wire.MAYBE
        status = wire.BUSY if session is None else admission_status(session, batch)
        if status == wire.BUSY:
            reply.busy_ms = SESSION_RETRY_MS if session is None else reply.busy_ms
            status = sessions.record_refusal(client, batch, reply.attempt, reply.deadline_ms)
        return session, status

    def _is_duplicate(self, client: int, batch: int, attempt: int) -> bool:
        """Return whether this attempt at a batch, or a later attempt, has already been handled."""
        session = self.state.sessions.find(client)
        record = session.records.get(batch) if session is not None else None
        refused = self.state.sessions.refused_attempts.get((client, batch))
        return (record is not None and attempt <= record.attempt) or (refused is not None and attempt <= refused[0])

    def _select_executable(
        self, reply: Reply, request: Request, record: BatchRecord | None, admission: int
    ) -> list[int]:
        """Return the positions of the operations to execute. Give the others a refusal or their stored result."""
        count = len(reply.shards)
        reply.versions, reply.values = [0] * count, [None] * count
        full = {peer for peer, stream in self.state.outgoing.items() if stream.full}
        overtaken = self._find_overtaken(request, record, count)
        clockless = self._lacks_clock(request)
        if admission == wire.MAYBE and isinstance(request.op, bytes):
            record = None  # a duplicate gets no results: returning only some would reorder the rest
        reached: dict[Any, int] = {}
        """Key -> the version that earlier operations of this request have reached."""
        chosen = []
        for position, shard in enumerate(reply.shards):
            if position in request.too_large:  # this refusal does not depend on any state
                reply.values[position] = self._limit_details(wire.TOO_LARGE)
                reply.set_status(position, wire.TOO_LARGE)
                continue
            status = self._shard_status(shard, request.routed_by, full, writes=reply.writes)
            status = status or (wire.NOT_READY if clockless else wire.OK)
            if status == wire.OK and record is not None:
                # Evaluate a failed condition again if it failed before an earlier operation on the key was executed.
                after = reached.get(request.keys[position], 0)
                if self._replay_result(reply, request, record, position, after):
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

    def _replay_result(self, reply: Reply, request: Request, record: BatchRecord, position: int, after: int) -> bool:
        """Put the stored result of an earlier attempt into the reply. Return whether there is one (SAFETY 24).

        The result of an operation that changed nothing is used only if it saw version `after` of its key or a later
        one.
        """
        index = request.index_at(position)
        if (found := record.find(index)) is not None:
            self.state.counters["retries found"] += 1
            reply.versions[position], result = found
            assert reply.values is not None
            reply.values[position] = result
            reply.seen[position] = reply.versions[position]
            if record.results_dropped and request.op_at(position) in operations.RETURNING:
                reply.set_status(position, wire.OVERTAKEN)
            return True
        stored_result = record.noop_results.get(index)
        if stored_result is None or stored_result.version < after:
            return False
        assert reply.values is not None
        reply.versions[position] = reply.seen[position] = stored_result.version
        reply.values[position] = (
            self._limit_details(stored_result.status) if stored_result.status else stored_result.result
        )
        if stored_result.status:
            reply.set_status(position, stored_result.status)
        return True

    def _limit_details(self, status: int) -> list[int] | None:
        """Return the numbers that a reply includes when `status` reports an exceeded limit, or None."""
        if status == wire.NO_ROOM:
            return self.memory.limit_details
        settings = self.state.settings
        return [settings.key_limit_bytes, settings.value_limit_bytes] if status == wire.TOO_LARGE else None

    def _find_overtaken(self, request: Request, record: BatchRecord | None, count: int) -> set[int]:
        """Return the positions that are overtaken: an earlier attempt has executed a later write to the same key.

        That attempt also executed these operations, in order, as reads or failed conditions. If they were executed
        again now, they would see the later write.
        """
        overtaken: set[int] = set()
        if record is None or isinstance(request.op, int):
            return overtaken
        done_keys = set()
        for position in reversed(range(count)):
            if record.find(request.index_at(position)) is not None:
                done_keys.add(request.keys[position])
            elif request.keys[position] in done_keys:
                overtaken.add(position)
        return overtaken

    def _shard_status(self, shard: int, routed_by: int, full: set[int], *, writes: bool) -> int:
        """Return the status with which operations on `shard` are refused now, or OK.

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

    def _read_entries(self, reply: Reply, request: Request) -> list[StoredEntry]:
        """Put the entries stored under the request's keys into the reply, and return them."""
        tables = map(self.state.store.tables.__getitem__, reply.shards)
        reply.entries = [table.get(key, ABSENT) for table, key in zip(tables, request.keys, strict=True)]
        reply.versions, reply.values = versions_of(reply.entries), None
        return reply.entries

    def _execute_gets_and_puts(self, waits: dict[Group, int], reply: Reply, request: Request) -> None:
        """Execute a pipeline of gets and puts on distinct keys in bulk: first all gets, then all puts."""
        state, ops, shards, keys, values = self.state, request.op, reply.shards, request.keys, request.values
        assert isinstance(ops, bytes)
        entries = self._read_entries(reply, request)
        if request.early_ack:
            reply.seen = {at: reply.versions[at] for at, op in enumerate(ops) if op == operations.GET}
        puts = [at for at, op in enumerate(ops) if op == operations.PUT]
        if state.store.spilled_bytes:
            for at in puts:
                entries[at] = ABSENT
            _omit_spilled(reply)
        if not puts:
            return
        assert values is not None
        expiries, of_puts = request.expiries, [shards[at] for at in puts]
        versions = self.primary.next_versions(of_puts)
        for at, version in zip(puts, versions, strict=True):
            reply.versions[at], entries[at] = version, ABSENT  # a put returns only its version
        self._replicate(
            waits,
            request,
            puts if request.indices is None else [request.indices[at] for at in puts],
            of_puts,
            versions,
            [keys[at] for at in puts],
            [values[at] for at in puts],
            None,
            None if expiries is None else [expiries[at] for at in puts],
        )

    def _try_bulk_delete(self, waits: dict[Group, int], reply: Reply, request: Request) -> bool:
        """Delete the keys in bulk if they are distinct and all exist. Otherwise do nothing and return False."""
        shards, keys = reply.shards, request.keys
        tables = map(self.state.store.tables.__getitem__, shards)
        entries = [table.get(key, ABSENT) for table, key in zip(tables, keys, strict=True)]
        if any(map(is_tombstone, entries)) or len(set(keys)) < len(keys):
            return False
        if request.early_ack:
            reply.seen = dict(enumerate(versions_of(entries)))
        reply.versions = self.primary.next_versions(shards)
        nothing = [None] * len(keys)
        self._replicate(waits, request, request.indices, shards, reply.versions, keys, nothing, None, None)
        return True

    def _execute_each(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Execute the chosen operations one at a time. Each sees the effects of those before it."""
        state = self.state
        count, limit_bytes, cluster_ms = len(reply.shards), state.settings.value_limit_bytes, state.cluster_ms
        if not reply.versions:
            reply.versions = [0] * count
        if reply.values is None:
            reply.values = [None] * count
        given, operands, expiries = request.values, request.operands, request.expiries
        done: list[int] = []
        versions: list[int] = []
        outcomes: list[Outcome] = []
        fresh: dict[Any, Entry] = {}
        grown = handled = 0
        busy: set[int] = set()
        """Shards on which an operation was refused as BUSY. Later operations on them are refused to preserve order."""
        failed: list[tuple[int, int]] = []
        unchanged: dict[Any, list[int]] = defaultdict(list)
        """Key -> the operations that have left it unchanged since it was last written."""
        overtaken: list[int] = []
        for position in chosen:
            op, shard, key = request.op_at(position), reply.shards[position], request.keys[position]
            operand = 0 if operands is None else operands[position]
            if shard in busy:
                reply.set_status(position, wire.BUSY)
                continue
            entry = self._current_entry(shard, key, fresh)
            version = entry[0]
            if op in operations.NEEDS_VALUE:
                # The value is spilled and the disk queue is full, or this request has already copied too many bytes.
                if entry[1] is SPILLED or handled > MAX_REPLY_BYTES:
                    reply.set_status(position, wire.BUSY)
                    busy.add(shard)
                    continue
                handled += size_of(entry[1])
            until_ms = expiries[position] if expiries else 0
            arguments = Arguments(given[position] if given else None, operand, until_ms, limit_bytes, cluster_ms)
            outcome = operations.EVALUATIONS[op](*entry, arguments)
            if op not in operations.BLIND_WRITES:
                reply.seen[position] = version
            if outcome.changes and self.memory.limited:
                growth = self.memory.growth(key, entry, outcome)
                outcome = outcome if self.memory.fits(grown + growth) or growth <= 0 else self._no_room(growth)
                grown += growth if outcome.changes else 0
            if outcome.changes:
                (version,) = self.primary.next_versions((shard,))
                fresh[key] = version, outcome.value, outcome.expires_ms
                done.append(position)
                versions.append(version)
                outcomes.append(outcome)
                overtaken += unchanged.pop(key, ())
            elif outcome.status in wire.FINAL_STATUSES:
                unchanged[key].append(position)
            reply.versions[position] = version
            reply.values[position] = self._limit_details(outcome.status) if outcome.status else outcome.result
            if outcome.status:
                reply.set_status(position, outcome.status)
                if outcome.status in wire.FAILED:
                    failed.append((position, outcome.status))
                else:
                    busy.add(shard)
        self._unflushed_bytes += handled
        if failed:
            self._remember_failures(reply, request, failed)
        if done:
            columns = [reply.shards[at] for at in done], versions, [request.keys[at] for at in done]
            whole = request.indices is None and len(done) == count
            places = None if whole else [request.index_at(at) for at in done]
            self._replicate(waits, request, places, *columns, *_columns_of(outcomes))
        if overtaken:
            self._remember_overtaken(reply, request, overtaken)
        if not any(value is not None for value in reply.values):
            reply.values = None

    def _execute_scans(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Execute the chosen SCANs."""
        budget, exclusive = Budget(), not self.deferred.has_other_clients(request.client)
        prefixes, scan_ids, cursors = request.keys, request.values or (), request.operands or ()
        reply.versions, reply.values = reply.versions or [0] * len(prefixes), reply.values or [None] * len(prefixes)
        for at in chosen:
            if not self.expiration.catch_up():  # an expired entry must be deleted before a scan can pass it
                reply.values[at] = Page([], next=cursors[at])
                continue
            shard = reply.shards[at]
            found = self.scans.scan(
                request.client, shard, prefixes[at], cursors[at], scan_ids[at], budget, exclusive=exclusive
            )
            reply.versions[at], reply.values[at] = found
            self.primary.depend_on_shard(waits, shard)

    def _begin_watches(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Reply with tokens but no events. Used when some of the watched shards are not served here."""
        reply.versions = reply.versions or [0] * len(reply.shards)
        for at in chosen:
            reply.versions[at] = self.watches.begin(waits, reply.shards[at], (request.operands or ())[at])
        reply.values = None

    def _current_entry(self, shard: int, key: Any, fresh: dict[Any, Entry]) -> Entry:
        """Return the entry that an operation sees. `fresh` holds the entries written earlier in the same request."""
        return fresh.get(key) or unpack_entry(self.state.store.tables[shard].get(key, ABSENT))

    def _ensure_room(self, request: Request) -> bool:
        """Evict entries if necessary, and return whether the request is certain to fit within the memory limit."""
        keys, values = request.keys, request.values
        if not request.writes or (values is None and request.expiries is None):
            return True
        self.memory.is_evicting = False
        values, expiries = values or [None] * len(keys), request.expiries or [0] * len(keys)
        if self.memory.fits(size_of_all(values) + size_of_all(keys) + MAX_ENTRY_OVERHEAD * len(keys)):
            return True
        return self.memory.make_room(list(map(self.memory.size_of_new, keys, values, expiries)), keys)

    def _no_room(self, growth: int) -> Outcome:
        """Return the outcome of a write that would exceed the memory limit."""
        if self.memory.is_evicting and growth <= self.memory.max_bytes:
            return Outcome(wire.BUSY)  # eviction is incremental, so the next attempt finds more room
        self.state.refused += 1
        return Outcome(wire.NO_ROOM)

    def _replicate(
        self,
        waits: dict[Group, int],
        request: Request,
        indices: Sequence[int] | None,
        shards: Sequence[int],
        versions: Sequence[int],
        keys: Sequence[Any],
        values: Sequence[Any],
        results: Sequence[Any] | None,
        expiries: Sequence[int] | None,
    ) -> None:
        """Apply writes to this node's state and queue them for replication."""
        client, batch, watermark = request.client, request.batch, request.watermark
        part = WritesPart(client, batch, watermark, indices, shards, versions, keys, values, results, expiries)
        self.state.apply(part)
        self.primary.replicate(waits, part)

    def _remember_failures(self, reply: Reply, request: Request, failed: Iterable[tuple[int, int]]) -> None:
        """Record the failed conditions, so that no later attempt executes those operations (SAFETY 24)."""
        state = self.state
        state.sessions.remember(request.client, request.batch, request.watermark, (), (), (), state.now_ms)
        session = state.sessions.find(request.client)
        record = session.records.get(request.batch) if session else None
        if record is not None:
            for position, status in failed:
                index = request.index_at(position)
                record.noop_results[index] = NoOpResult(index, status, reply.versions[position], reply.shards[position])

    def _remember_overtaken(self, reply: Reply, request: Request, overtaken: Sequence[int]) -> None:
        """Store on all replicas the results of operations that were followed by a write to the same key.

        If the reply is lost, a retry then gets the same results.
        """
        values, statuses = reply.values or (), reply.statuses or bytes(len(reply.shards))
        results = [None if statuses[at] else values[at] for at in overtaken]
        if size_of_all(results) > OVERTAKEN_BYTES:
            return
        part = NoOpResultsPart(
            request.client,
            request.batch,
            request.watermark,
            [request.index_at(at) for at in overtaken],
            [reply.shards[at] for at in overtaken],
            bytes(statuses[at] for at in overtaken),
            [reply.versions[at] for at in overtaken],
            results,
        )
        self.state.record_results(part)
        by_group: dict[Group | None, list[int]] = defaultdict(list)
        for index, shard in enumerate(part.shards):
            by_group[self.primary.group_of[shard]].append(index)
        for group, places in by_group.items():
            if group is not None:
                self.primary.notify(group, part.pick(places))

    def _depend_on_versions(
        self, waits: dict[Group, int], shards: Sequence[int], shown: Iterable[tuple[int, int]]
    ) -> None:
        """Add to `waits` the commit of each (position, version) in `shown`. This costs one comparison for each."""
        bases, group_of = self.primary.bases, self.primary.group_of
        for position, version in shown:
            shard = shards[position]
            base = bases[shard]
            if version > base:
                group = group_of[shard]
                if group is not None and version > base + group.committed:
                    counter = version - base
                    if counter > waits.get(group, 0):
                        waits[group] = counter


def _omit_spilled(reply: Reply) -> None:
    """Mark the values that are spilled to disk as BUSY, so that the client requests them again."""
    for index, entry in enumerate(reply.entries or ()):
        if location_of(entry) is not None:
            reply.set_status(index, wire.BUSY)


def _is_unordered(request: Request) -> bool:
    """Return whether a request consists of gets and puts on distinct keys, so that their order is irrelevant."""
    ops = request.op
    return isinstance(ops, bytes) and GETS_AND_PUTS.issuperset(ops) and len(set(request.keys)) == len(request.keys)


def _columns_of(outcomes: Sequence[Outcome]) -> tuple[list[Any], list[Any] | None, list[int] | None]:
    """Return the values, results and expiries of `outcomes`. The last two are None if no outcome has one."""
    results = [outcome.result for outcome in outcomes]
    expiries = [outcome.expires_ms for outcome in outcomes]
    return (
        [outcome.value for outcome in outcomes],
        results if any(result is not None for result in results) else None,
        expiries if any(expiries) else None,
    )
