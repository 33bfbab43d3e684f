"""Handle frames that carry a single operation without the overhead of the general path.

A client that issues one `get` or `put` at a time would spend most of the node's time in the general path's handling of
columns, retries, deferral and refusals. This module uses a few comparisons to establish that none of that is needed for
a request, for a batch that replicates one write, or for its acknowledgement. If any check fails, `try_handle` returns
False without having changed anything, and the general path handles the frame. Both paths modify the data through the
same methods, and a test compares their resulting state and replies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zkv.core import operations
from zkv.core.node.manager_link import ManagerLink
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.serving.replies import Reply, single_get_body
from zkv.core.node.serving.sessions import admission_status
from zkv.core.node.serving.validation import TTL_LIMIT_MS
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import ABSENT, unpack_entry, version_of
from zkv.core.node.storage.expiration import Expiration
from zkv.core.operations import Arguments
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import Address, ClientRoute, ReaderRoute
from zkv.core.protocol.messages import Ack, WritesPart, read
from zkv.core.shardmap import shard_of


class FastPath:
    """The fast path of one node. Each `try_` method returns False, with no effect, if the general path is needed."""

    def __init__(
        self,
        state: NodeState,
        primary: Primary,
        backup: Backup,
        expiration: Expiration,
        manager_link: ManagerLink,
        on_served: Callable[[int], None],
    ) -> None:
        """Create the fast path. `on_served` is called with the client id of each request that it serves."""
        self.state = state
        self.primary = primary
        self.backup = backup
        self.expiration = expiration
        self.manager_link = manager_link
        self._on_served = on_served
        settings = state.settings
        self._max_frame_bytes = min(wire.SMALL_BYTES, settings.value_limit_bytes)
        """Largest frame that may use the fast path. No value in such a frame can exceed the value limit."""
        self._max_key_chars = settings.key_limit_bytes // 4
        """A key of this many characters cannot exceed the key limit in UTF-8."""
        self._max_timeout_ms = 2 * settings.timeout_limit_ms
        self._acks = {wire.ACK_ALL} | ({wire.ACK_DEFAULT} if wire.ACK_LEVELS[settings.ack] == wire.ACK_ALL else set())
        self._handlers: dict[int, Callable[[Address, int, bytes], bool]] = {
            wire.REQUEST: self._try_request,
            wire.BATCH: self._try_batch,
            wire.ACK: self._try_ack,
        }

    def try_handle(self, source: Address, frame: bytes) -> bool:
        """Try to handle a frame. Only frames sent under this node's current map qualify."""
        shard_map = self.state.map
        if not wire.HEADER.size <= len(frame) <= self._max_frame_bytes:
            return False
        magic, protocol, kind, cluster, sender, target, map_version = wire.HEADER.unpack_from(frame)
        if (
            map_version != shard_map.version
            or cluster != shard_map.cluster
            or target not in (0, self.state.boot)
            or protocol != wire.PROTOCOL
            or magic != wire.MAGIC
        ):
            return False
        if kind != wire.REQUEST and isinstance(source, ClientRoute):
            return False
        handler = self._handlers.get(kind)
        return handler is not None and handler(source, sender, frame)

    # --- requests --------------------------------------------------------------------------------------------------

    def _try_request(self, source: Address, client: int, frame: bytes) -> bool:
        try:
            body = wire.decode_body(frame)
            if not messages.has_single_key(body):
                return False
            get = messages.read_single_get(body)
            message = messages.read_request(body) if get is None else None
        except wire.UNPARSABLE:
            return False
        if client == SYSTEM or client in self.state.map.members:
            return False
        done = (
            self.try_get(source, *get)
            if get is not None
            else message is not None and self.try_write(source, client, message)
        )
        if not done:
            return False
        self.manager_link.last_request_ms = self.state.now_ms
        self.state.stats.operations += 1
        self._on_served(client)
        return True

    def _is_eligible(self, shard: int, key: object, deadline_ms: float) -> bool:
        """Return whether an operation on this key can run at once, without the checks of the general path."""
        state, primary, now_ms = self.state, self.primary, self.state.now_ms
        return (
            shard in primary.active
            and now_ms < primary.covered_until_ms
            and now_ms <= deadline_ms <= now_ms + self._max_timeout_ms
            and type(key) in (str, bytes)
            and len(key) <= self._max_key_chars  # type: ignore[arg-type]
            and shard_of(key, len(primary.bases)) == shard  # type: ignore[arg-type]
            and not (state.storage.limit_bytes or state.wal.disk.is_full)
            and not (state.storage.store.expiry.count and (self.expiration.is_behind or not state.cluster_ms))
        )

    def try_get(self, source: Address, request: int, attempt: int, deadline_ms: float, shard: int, key: Any) -> bool:
        """Reply to a single get if its entry is small, in memory and committed."""
        if not self._is_eligible(shard, key, deadline_ms):
            return False
        state, primary = self.state, self.primary
        entry = state.storage.store.tables[shard].get(key, ABSENT)
        group = primary.group_of[shard]
        if not isinstance(entry, bytes) or group is None or version_of(entry) > primary.bases[shard] + group.committed:
            return False
        state.outbox.send_packed(source, wire.REPLY, single_get_body(request, attempt, entry, state.now_ms))
        state.stats.latency.replied.append((operations.GET, 1, key, state.now_ms, state.now_ms, None))
        return True

    def try_write(self, source: Address, client: int, message: messages.Request) -> bool:
        """Execute a single write that is not a retry, and reply when it commits."""
        state, primary, shards, op, batch = self.state, self.primary, message.shards, message.op, message.batch
        if len(shards) != 1 or type(op) is not int or op not in operations.WRITES or op not in operations.EVALUATIONS:
            return False
        (shard,), (key,), value = shards, message.keys, message.values[0] if message.values else None
        session = state.storage.sessions.find(client)
        if (
            not self._is_eligible(shard, key, message.deadline_ms)
            or message.indices is not None
            or message.ack not in self._acks
            or type(value) in (list, dict)
            or (value is None and op in operations.TAKES_VALUE)
            or session is None
            or type(source) is ReaderRoute
            or (client, batch) in state.storage.sessions.refused_attempts
            or batch in session.records
            or batch < message.watermark
            or admission_status(session, batch)
            or primary.is_under_replicated(shards)
            or primary.is_full
            or len(primary.waiting) >= REPLIES_LIMIT
        ):
            return False
        ttl_ms, cluster_ms = message.ttls[0] if message.ttls else 0, state.cluster_ms
        if ttl_ms and not (cluster_ms and ttl_ms <= TTL_LIMIT_MS):
            return False
        result, expires_ms = None, ttl_ms and cluster_ms + ttl_ms
        if op != operations.PUT:
            operand, limit_bytes = message.operands[0] if message.operands else 0, state.settings.value_limit_bytes
            entry = unpack_entry(state.storage.store.tables[shard].get(key, ABSENT))
            arguments = Arguments(value, operand, expires_ms, limit_bytes, cluster_ms)
            status, changes, value, result, expires_ms = operations.EVALUATIONS[op](*entry, arguments)
            if status or not changes:
                return False
        versions, results = primary.next_versions(shards), None if result is None else (result,)
        columns = shards, versions, message.keys, [value], results, [expires_ms] if expires_ms else None
        part = WritesPart(client, batch, message.watermark, None, *columns)
        waits: dict[Group, int] = {}
        state.storage.apply(part)
        primary.replicate(waits, part)
        session.record(batch).attempt = message.attempt
        reply = Reply(source, message.request, message.attempt, shards, message.deadline_ms, writes=True)
        reply.versions, reply.values = versions, None if results is None else [result]
        reply.timing = op, key, state.now_ms, b""
        primary.reply_after_commit(reply, waits)
        return True

    # --- replication -----------------------------------------------------------------------------------------------

    def _try_batch(self, source: Address, sender: int, frame: bytes) -> bool:
        """Apply the next batch of a stream if it holds a single write."""
        try:
            found = messages.read_single_write(frame)
        except wire.UNPARSABLE:
            return False
        stream = self.state.peers.incoming.get(sender)
        if found is None or stream is None or stream.refused or sender in self.backup.distrusted:
            return False
        seq, committed, part = found
        if seq != stream.received + 1 or part.shards[0] >= len(self.primary.bases):
            return False
        stream.accept(seq)
        self.backup.apply_single_write(source, sender, seq, committed, part)
        self.manager_link.record_peer_activity(sender, self.state.now_ms)
        return True

    def _try_ack(self, source: Address, peer: int, frame: bytes) -> bool:
        """Process an acknowledgement that reports no refusal or gap, on a stream with nothing waiting to be sent."""
        try:
            received, gap, refusals = read(Ack, frame)
        except wire.UNPARSABLE:
            return False
        stream = self.state.peers.outgoing.get(peer)
        if stream is None or source != peer or gap or refusals or stream.is_held:
            return False
        self.manager_link.record_peer_reply(peer, self.state.now_ms)
        if stream.acknowledge(received, self.state.now_ms):
            self.primary.on_ack(peer)
        return True
