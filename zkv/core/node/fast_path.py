"""Handle frames that carry a single operation, or a few gets, without the overhead of the general path.

A client that issues one `get` or `put` at a time would spend most of the node's time in the general path's handling of
columns, retries, deferral and refusals. This module uses a few comparisons to establish that none of that is needed for
a request, for a small batch that replicates one request, or for its acknowledgement. If any check fails, `try_handle`
returns False without having changed anything, and the general path handles the frame. Both paths modify the data
through the same methods, and a test compares their resulting state and replies.

A call on a collection is served from its row in `VERBS`. Only a verb that `READS` is evaluated here. Once any other is
admitted, the general path's executor takes it, so the memory limit, pops and waiters have only one implementation. So
it is with the steps of transactions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations
from zkv.core.keys import INTERNAL_PREFIXES
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.node.collections.collection import CallFailed, Collection
from zkv.core.node.entries import (
    ABSENT,
    SPILLED,
    header_in,
    is_tombstone,
    packed_for_client,
    size_of_all_stored,
    unpack_entry,
    value_of,
    version_of,
)
from zkv.core.node.execution.order import written_keys
from zkv.core.node.execution.staging import FUNCTIONS, MAX_WORK_BYTES
from zkv.core.node.manager_link import ManagerLink
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.memory.growth import MAX_ENTRY_OVERHEAD
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import PendingReply, single_get_body
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.dispatcher import Dispatcher
from zkv.core.node.serving.handlers.steps import logged_key
from zkv.core.node.sizes import size_of
from zkv.core.node.storage.sessions import admission_status
from zkv.core.node.storage.watch_history import SYSTEM
from zkv.core.operations import CACHED_GET, COLLECTION, EVALUATE, GET, LOCK, PUT, STEPS, WRITES, Arguments
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.collections import INLINE, READS, VERBS, Header, is_header, read_call
from zkv.core.protocol.inline import bare
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.steps import Op
from zkv.core.protocol.wire import HEADER, MAGIC, ONE_U16, ONE_U64, PROTOCOL, REQUEST, new_tuple
from zkv.core.shardmap import shard_of
from zkv.core.transport.fragments import Fragments

_HEADER_BYTES: Final = HEADER.size
_ID_LIMIT: Final = 2**63
_MAX_CACHED_BYTES: Final = wire.SMALL_BYTES // 2
"""The largest value of a cached get. The rest of a small reply is left for the recalled keys."""
_EXECUTED: Final = STEPS | {COLLECTION}
"""The writes that are only admitted here, and passed to the executors of the general path."""
_PLAIN: Final = None, False, False, False, *ClientRequest._field_defaults.values()
"""The fields of a `ClientRequest` after `operands`, for a request that has no options and may not wait."""


class FastPath:
    """The fast path of one node. Each `try_` method returns False, with no effect, if the general path is needed.

    After a wait, the processor's caches are cold, and each function call costs about as much as a system call. The
    methods here therefore make as few calls as they can.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        backup: Backup,
        expiration: Expiration,
        manager_link: ManagerLink,
        fragments: Fragments,
    ) -> None:
        admission = dispatcher.admission
        self.state = admission.state
        self.primary = admission.primary
        self.admission = admission
        self.memory = admission.memory
        self._policies = admission.memory.policies
        self._lock_queue = admission.lock_queue
        self._order = admission.order
        self.collections = dispatcher.collections
        self.steps = dispatcher.steps
        self.guard = dispatcher.guard
        self._cache_grants = dispatcher.cache_grants
        self._dumps = dispatcher.scans.dumps
        self._validate_step = dispatcher.step_handler.validate
        self._find_blocker = dispatcher.step_handler.find_blocker
        self.fragments = fragments
        self.backup = backup
        self.expiration = expiration
        self.manager_link = manager_link
        self._sampler = self.state.stats.traffic.singles
        settings = self.state.settings
        self._max_frame_bytes = min(wire.SMALL_BYTES, settings.value_limit_bytes)
        """Largest frame that may use the fast path. No value in such a frame can exceed the value limit."""
        self._max_growth = 4 * self._max_frame_bytes + MAX_ENTRY_OVERHEAD
        """The memory that a write in such a frame may need. A character takes up to 4 bytes."""
        self._max_key_chars = settings.key_limit_bytes // 4
        """A key of this many characters cannot exceed the key limit in UTF-8."""
        self._max_timeout_ms = 2 * settings.timeout_limit_ms
        self._acks = (wire.ACK_ALL, *[wire.ACK_DEFAULT] * (wire.ACK_LEVELS[settings.ack] == wire.ACK_ALL))
        self._handlers: dict[int, Callable[[Address, int, bytes], bool]] = {
            REQUEST: self._try_request,
            wire.BATCH: self._try_batch,
            wire.ACK: self._try_ack,
        }

    def try_handle(self, source: Address, frame: bytes) -> bool:
        """Try to handle a frame. Only frames sent under this node's current map qualify."""
        if not _HEADER_BYTES <= len(frame) <= self._max_frame_bytes:
            return False
        shard_map = self.state.map
        magic, protocol, kind, cluster, sender, target, map_version = HEADER.unpack_from(frame)
        if (
            map_version != shard_map.version
            or cluster != shard_map.cluster
            or target not in (0, self.state.boot)
            or protocol != PROTOCOL
            or magic != MAGIC
            or kind not in self._handlers
            or (kind != REQUEST and isinstance(source, ClientRoute))
        ):
            return False
        return self._handlers[kind](source, sender, frame)

    # --- requests --------------------------------------------------------------------------------------------------

    def _try_request(self, source: Address, client: int, frame: bytes) -> bool:
        """Execute the first attempt of a single operation, if the general path would do so at once."""
        state = self.state
        now_ms = state.now_ms
        storage = state.storage
        try:
            body = wire.unpack_short(frame[_HEADER_BYTES:])
            request, attempt, _, _, deadline_ms, op, indices, packed_shard, keys, values, _, operands, ttls = body
        except wire.UNPARSABLE:
            return False
        if op == GET and type(keys) is list and len(keys) > 1:
            return self.try_gets(source, client, body)
        try:
            (key,), shards = keys, ONE_U16.unpack(packed_shard)
            is_eligible = (
                type(request) is type(attempt) is type(op) is int
                and attempt == 1
                and indices is None
                and type(keys) is list
                and type(key) in (str, bytes)
                and len(key) <= self._max_key_chars
                and now_ms <= deadline_ms <= now_ms + self._max_timeout_ms
            )
        except wire.UNPARSABLE:
            return False
        if (
            not is_eligible
            or (type(key) is bytes and key.startswith(INTERNAL_PREFIXES) and op not in STEPS)
            or client == SYSTEM
            or client in state.map.members
            or (isinstance(source, ClientRoute) and not (client := self.guard.admit_single(source, client, op, key)))
            or shard_of(key, state.settings.shards) != shards[0]
            or not self.admission.admits_all(shards, state.map.version, op in WRITES, ttls is not None)
            or (shards[0] in storage.store.locks.by_shard and self._meets_lock(op, shards[0], key))
            or (self._lock_queue.places and self._lock_queue.concerns(client, shards[0], key))
            or (self._order.by_client and self._order.holds_any(client, key))
            or (storage.store.expiry.count and self.expiration.is_behind)
        ):
            return False
        if op == GET:
            is_served = self.try_get(source, request, shards[0], key)
        elif op == EVALUATE:
            is_served = self.try_read(source, request, shards[0], key, values, deadline_ms)
        elif op == CACHED_GET:
            is_served = self.try_cached_get(source, request, shards[0], key, operands)
        else:
            is_served = self.try_write(source, client, body, shards)
        if not is_served:
            return False
        if (storage.limit_bytes or self._policies.quotas) and op not in _EXECUTED:  # their executors have recorded it
            self.memory.record_access(shards, keys)
        self.manager_link.last_request_ms = now_ms
        state.stats.operations += 1
        if op not in STEPS:  # `try_step` has counted the operations within it
            sampler = self._sampler
            sampler.countdown -= 1
            if not sampler.countdown:
                sampler.take(key, op)
        state.client_load.requests += 1
        return True

    def _meets_lock(self, op: int, shard: int, key: Any) -> bool:
        """Return whether an operation is left to the general path for the locks in its shard (SAFETY 44, 45)."""
        if op in STEPS:
            return op == LOCK  # it would probably wait; `try_step` checks the others when it has unpacked them
        return self.state.storage.store.locks.blocks(shard, key, writes=op in WRITES)

    def try_get(self, source: Address, request: int, shard: int, key: Any) -> bool:
        """Reply to an admitted get if its entry is small, in memory and committed."""
        state = self.state
        primary = self.primary
        entry = state.storage.store.tables[shard].get(key, ABSENT)
        group = primary.group_of[shard]
        assert group is not None, "an active shard has a group"
        if version_of(entry) > primary.bases[shard] + group.committed:
            return False
        body = single_get_body(request, entry, state.now_ms)
        if body is None:
            return False
        state.outbox.send_packed(source, wire.REPLY, body)
        state.stats.latency.replied.append((GET, 1, key, state.now_ms, state.now_ms, None, source))
        return True

    def try_gets(self, source: Address, client: int, body: list[Any]) -> bool:
        """Reply to a GET of several keys if each alone would qualify. `wire.unpack_short` limits their number."""
        state = self.state
        primary = self.primary
        store = self.state.storage.store
        request, attempt, _, _, deadline_ms, op, indices, packed_shards, keys, _, _, _, _ = body
        if type(packed_shards) is not bytes or len(packed_shards) != 2 * len(keys):
            return False
        now_ms = state.now_ms
        shards = wire.unpack_u16(packed_shards)
        claimed = client
        if (
            not (type(request) is type(attempt) is type(op) is int)
            or attempt != 1
            or indices is not None
            or type(deadline_ms) not in (int, float)
            or not now_ms <= deadline_ms <= now_ms + self._max_timeout_ms
            or client == SYSTEM
            or client in state.map.members
            or not self.admission.admits_all(shards, state.map.version, False, False)
            or (store.expiry.count and self.expiration.is_behind)
            or store.spilled_bytes
        ):
            return False
        entries = []
        versions = []
        for shard, key in zip(shards, keys, strict=True):
            if (
                type(key) not in (str, bytes)
                or len(key) > self._max_key_chars
                or (type(key) is bytes and key.startswith(INTERNAL_PREFIXES))
                or (
                    isinstance(source, ClientRoute)
                    and not (client := self.guard.admit_single(source, claimed, GET, key))
                )
                or shard_of(key, state.settings.shards) != shard
                or (shard in store.locks.by_shard and self._meets_lock(GET, shard, key))
                or (self._lock_queue.places and self._lock_queue.concerns(client, shard, key))
            ):
                return False
            entry = store.tables[shard].get(key, ABSENT)
            group = primary.group_of[shard]
            assert group is not None, "an active shard has a group"
            version = version_of(entry)
            if version > primary.bases[shard] + group.committed:
                return False
            entries.append(entry)
            versions.append(version)
        if self._order.by_client and self._order.holds_any(client, keys[0]):  # no key names a transaction
            return False
        if size_of_all_stored(entries) > wire.SMALL_BYTES:
            return False
        reply = wire.pack((request, 1, int(now_ms), None, wire.pack_u64(versions), None))
        state.outbox.send_packed(source, wire.REPLY, reply[:-1] + packed_for_client(entries))  # replaces the last nil
        state.stats.latency.replied.append((GET, len(keys), keys[0], now_ms, now_ms, None, source))
        if state.storage.limit_bytes or self._policies.quotas:
            self.memory.record_access(shards, keys)
        self.manager_link.last_request_ms = now_ms
        state.stats.operations += len(keys)
        state.stats.traffic.add(GET, keys, None)
        state.client_load.requests += 1
        return True

    def try_cached_get(self, source: Address, request: int, shard: int, key: Any, operands: Any) -> bool:
        """Do what `try_get` does for a CACHED_GET.

        If the reply turns out to be long, the leases have been granted already. The general path grants them again.
        """
        state = self.state
        grants = self._cache_grants
        entry = version, value, _ = unpack_entry(state.storage.store.tables[shard].get(key, ABSENT))
        if value is SPILLED or size_of(value) > _MAX_CACHED_BYTES or not grants.is_committed(shard, version):
            return False
        try:
            (since,) = ONE_U64.unpack(operands)
        except wire.UNPARSABLE:
            return False
        value = bare(value)
        result = grants.lease(value, shard, key, entry, since, set()) if grants.begin() else value
        body = wire.pack((request, 1, int(state.now_ms), None, ONE_U64.pack(version), (result,)))
        if len(body) > wire.SMALL_BYTES:
            return False
        state.outbox.send_packed(source, wire.REPLY, body)
        state.stats.latency.replied.append((CACHED_GET, 1, key, state.now_ms, state.now_ms, None, source))
        return True

    def try_read(self, source: Address, request: int, shard: int, key: Any, values: Any, deadline_ms: float) -> bool:
        """Reply to an admitted EVALUATE if it is one call that reads, succeeds and depends on no uncommitted write.

        A value that is on disk is requested, as the general path will do again.
        """
        state = self.state
        primary = self.primary
        store = self.state.storage.store
        try:
            (packed,) = values
            ((op, call, ttl_ms),) = wire.unpack_short(packed)
            name, *arguments = read_call(call)
        except wire.UNPARSABLE:
            return False
        verb = VERBS[name]
        entry = store.tables[shard].get(key, ABSENT)
        group = primary.group_of[shard]
        assert group is not None, "an active shard has a group"
        header = header_in(entry)
        version = entry[:8] if type(entry) is bytes else ONE_U64.pack(entry[0])
        if header is None and is_tombstone(entry):
            header = Header(verb.kind, 0, 0, 0)
            version = bytes(8)
        if (
            op != COLLECTION
            or ttl_ms != 0
            or verb.effect != READS
            or header is None
            or header.kind != verb.kind
            or store.positions[shard] > primary.bases[shard] + group.committed
        ):
            return False
        collection = Collection(state, shard, header, key)
        if header.cursor == INLINE:
            collection.read_inline(value_of(entry))
        collection.last_version = primary.bases[shard] | primary.counter
        try:
            result = wire.pack(FUNCTIONS[name](collection, *arguments))
        except CallFailed:
            return False
        is_long = len(result) > wire.SMALL_BYTES
        if collection.work_bytes > MAX_WORK_BYTES or (is_long and self.fragments.is_backlogged(source, state.now_ms)):
            return False
        if is_long:  # the outbox knows how much a connection and a step may send
            reply = PendingReply(source, request, 1, (shard,), deadline_ms, writes=False)
            reply.versions = [store.version(shard, key)]
            reply.values = [result]
            reply.timing = EVALUATE, key, state.now_ms, b""
            state.outbox.send_reply(reply)
        else:
            state.outbox.send_packed(
                source, wire.REPLY, wire.pack((request, 1, int(state.now_ms), None, version, (result,)))
            )
            state.stats.latency.replied.append((EVALUATE, 1, key, state.now_ms, state.now_ms, None, source))
        return True

    def try_write(self, source: Address, client: int, body: list[Any], shards: tuple[int, ...]) -> bool:
        """Execute an admitted write that is not a retry, and reply when it commits. `body` is its unpacked request."""
        state = self.state
        primary = self.primary
        storage = self.state.storage
        request, _, batch, watermark, deadline_ms, op, _, _, keys, values, ack, operands, ttls = body
        try:
            (value,) = (None,) if values is None else values
            (operand,) = (0,) if operands is None else ONE_U64.unpack(operands)
            (ttl_ms,) = (0,) if ttls is None else ONE_U64.unpack(ttls)
        except wire.UNPARSABLE:
            return False
        session = storage.sessions.find(client)
        if (
            (op not in operations.FAST_WRITES and op not in _EXECUTED)
            or not (type(batch) is type(watermark) is int and 0 <= watermark <= batch < _ID_LIMIT)
            or ack not in self._acks
            or (values is not None and type(values) is not list)
            or type(value) in (list, dict)
            or (type(value) is ExtType and is_header(value))
            or (value is None and op in operations.TAKES_VALUE)
            or ttl_ms > TTL_LIMIT_MS
            or session is None
            or (client, batch) in storage.sessions.refused_attempts
            or batch in session.records
            or admission_status(session, batch)
            or state.now_ms < self._dumps.holds_until_ms
            or (state.cache_leases.is_active and state.cache_leases.concerns(keys[0]))
            or ((storage.limit_bytes or state.wal.disk.is_full) and not self.memory.has_room(self._max_growth))
            or (self._policies.quotas and op not in _EXECUTED and not self._policies.is_within_quota(keys[0], value))
        ):
            return False
        if op in _EXECUTED:
            return (self.try_call if op == COLLECTION else self.try_step)(source, client, body, shards)
        results = None
        expires_ms = ttl_ms and state.cluster_ms + ttl_ms
        if op != PUT:
            entry = unpack_entry(storage.store.tables[shards[0]].get(keys[0], ABSENT))
            if entry[1] is SPILLED:
                return False
            arguments = value, operand, expires_ms, state.settings.value_limit_bytes, state.cluster_ms
            _, changes, value, result, expires_ms = operations.EVALUATIONS[op](*entry, new_tuple(Arguments, arguments))
            if not changes:
                return False
            results = None if result is None else [result]
        state.quotas.writer = client, batch
        versions = primary.next_versions(shards)
        expiries = [expires_ms] if expires_ms else None
        part = new_tuple(
            WritesPart, (client, batch, watermark, None, shards, versions, keys, [value], results, expiries)
        )
        waits: dict[ReplicaGroup, int] = {}
        primary.write(waits, part, updated=() if op in operations.REPLACING else keys)
        session.records[batch].attempt = 1
        if waits or op in operations.LONG_RESULTS:
            reply = PendingReply(source, request, 1, shards, deadline_ms, writes=True)
            reply.versions, reply.values, reply.timing = (
                versions,
                results and [*results],
                (op, keys[0], state.now_ms, b""),
            )
            primary.reply_after_commit(reply, waits)
        else:  # a sole replica has committed the write, and it was admitted at this very time
            fields = request, 1, int(state.now_ms), None, ONE_U64.pack(versions[0]), results
            state.outbox.send_packed(source, wire.REPLY, wire.pack(fields))
            state.stats.latency.replied.append((op, 1, keys[0], state.now_ms, state.now_ms, None, source))
        return True

    def try_call(self, source: Address, client: int, body: list[Any], shards: tuple[int, ...]) -> bool:
        """Execute a COLLECTION that `try_write` has admitted, and reply when its shard has committed."""
        state = self.state
        number, _, batch, watermark, deadline_ms, _, _, _, keys, (packed,), ack, operands, ttls = body
        try:
            calls = [
                [new_tuple(Op, (COLLECTION, keys[0], read_call(packed), 0, ONE_U64.unpack(ttls)[0] if ttls else 0))]
            ]
        except wire.UNPARSABLE:
            return False
        if self.fragments.is_backlogged(source, state.now_ms):
            return False
        # The request may not wait, so it needs no frame.
        identity = None, client, state.map.version, 1, batch, watermark
        columns = None, shards, shards, keys, calls, operands and ONE_U64.unpack(operands)
        request = new_tuple(ClientRequest, (*identity, COLLECTION, ack, *columns, *_PLAIN))
        reply = PendingReply(source, number, 1, shards, deadline_ms, writes=True)
        reply.timing = COLLECTION, keys[0], state.now_ms, b""
        session = state.storage.sessions.open(client, watermark, state.now_ms)
        state.quotas.writer = client, batch
        waits = self.collections.execute(reply, request, (0,))
        session.record(batch).attempt = 1
        self.primary.reply_after_commit(reply, waits)
        return True

    def try_step(self, source: Address, client: int, body: list[Any], shards: tuple[int, ...]) -> bool:
        """Execute a step that `try_write` has admitted, and reply when its shard has committed."""
        state = self.state
        number, _, batch, watermark, deadline_ms, op, _, _, keys, values, ack, operands, _ = body
        identity = None, client, state.map.version, 1, batch, watermark  # it may not wait, so it needs no frame
        columns = None, shards, shards, keys, values, operands and ONE_U64.unpack(operands)
        try:
            request = self._validate_step(new_tuple(ClientRequest, (*identity, op, ack, *columns, *_PLAIN)))
            request = self.guard.confine(source, request)
        except wire.UNPARSABLE:
            return False
        if (
            (request.uses_clock and not state.cluster_ms)
            or state.storage.store.spilled_bytes
            or ((state.storage.store.locks.by_shard or self._lock_queue.places) and self._find_blocker(request))
            or (state.cache_leases.is_active and any(map(state.cache_leases.concerns, written_keys(request))))
            or self.fragments.is_backlogged(source, state.now_ms)
        ):
            return False
        reply = PendingReply(source, number, 1, shards, deadline_ms, writes=True)
        reply.timing = op, logged_key(request), state.now_ms, b""
        session = state.storage.sessions.open(client, watermark, state.now_ms)
        state.quotas.writer = client, batch
        waits = self.steps.execute(reply, request, (0,))
        session.record(batch).attempt = 1
        self.primary.reply_after_commit(reply, waits)
        state.stats.traffic.add(op, keys, request.values)
        return True

    # --- replication -----------------------------------------------------------------------------------------------

    def _try_batch(self, source: Address, sender: int, frame: bytes) -> bool:
        """Apply the next batch of a stream if it holds the writes of a single request."""
        try:
            found = messages.read_single_write(frame)
        except wire.UNPARSABLE:
            return False
        stream = self.state.peers.incoming.get(sender)
        if found is None or stream is None or stream.refused or sender in self.backup.distrusted:
            return False
        if self.state.wal.disk.holds_commits:
            return False
        seq, committed, part = found
        if seq != stream.received + 1 or max(part.shards, default=wire.NOW) >= len(self.primary.bases):
            return False
        stream.accept(seq)
        self.backup.apply_single_write(source, sender, seq, committed, part)
        self.manager_link.record_peer_activity(sender, self.state.now_ms)
        return True

    def _try_ack(self, source: Address, peer: int, frame: bytes) -> bool:
        """Process an acknowledgement that reports no refusal or gap, on a stream with nothing waiting to be sent."""
        try:
            received, gap, refusals = wire.unpack_short(frame[_HEADER_BYTES:])
        except wire.UNPARSABLE:
            return False
        stream = self.state.peers.outgoing.get(peer)
        if (
            stream is None
            or source != peer
            or type(received) is not int
            or gap is not False
            or refusals != []
            or stream.is_held
        ):
            return False
        self.manager_link.record_peer_reply(peer, self.state.now_ms)
        if stream.acknowledge(received, self.state.now_ms):
            self.primary.commits.on_ack(peer)
        return True
