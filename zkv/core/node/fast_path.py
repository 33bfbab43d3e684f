"""The fast path for frames that concern a single operation, where no special case applies.

That is what everybody tries first, one `get` or `put` after the other, and there the general way costs more than the
work: it deals with columns, retries, waiting and refusals. Here a few comparisons show that none of that is needed, for
a request, for the batch that brings one write to a backup, and for its acknowledgement. Otherwise `take` returns False
before it has changed anything, and the general way handles the frame. The data changes by the same methods on both
ways, and a test compares what they leave and answer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zkv.core import operations
from zkv.core.node.manager_link import Contact
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.serving.replies import Reply, showing
from zkv.core.node.serving.sessions import status_of_unknown
from zkv.core.node.serving.validation import TTL_LIMIT_MS
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.node.state import Local
from zkv.core.node.storage.entries import ABSENT, opened, version_of
from zkv.core.node.storage.expiration import Expiring
from zkv.core.operations import Asked
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import Address, ClientRoute, ReaderRoute
from zkv.core.protocol.messages import Ack, WritesPart, read
from zkv.core.shardmap import shard_of


class Alone:
    """The short way through one node."""

    def __init__(
        self,
        local: Local,
        primary: Primary,
        backup: Backup,
        expiring: Expiring,
        contact: Contact,
        served: Callable[[int], None],
    ) -> None:
        """`served`: is told the client of each request."""
        self.local = local
        self.primary = primary
        self.backup = backup
        self.expiring = expiring
        self.contact = contact
        self._served = served
        settings = local.settings
        self._most_bytes = min(wire.SMALL_BYTES, settings.value_limit_bytes)
        """Longest frame that may go the short way: no value in it is too long."""
        self._key_chars = settings.key_limit_bytes // 4
        """A key of so many characters is never too long."""
        self._far_ms = 2 * settings.timeout_limit_ms
        self._acks = {wire.ACK_ALL} | ({wire.ACK_DEFAULT} if wire.ACK_LEVELS[settings.ack] == wire.ACK_ALL else set())
        self._ways: dict[int, Callable[[Address, int, bytes], bool]] = {
            wire.REQUEST: self._request,
            wire.BATCH: self._batch,
            wire.ACK: self._ack,
        }

    def take(self, source: Address, frame: bytes) -> bool:
        """Handle a frame; False: nothing was done. It is sent under this node's present map, or not taken."""
        shard_map = self.local.map
        if not wire.HEADER.size <= len(frame) <= self._most_bytes:
            return False
        magic, protocol, kind, cluster, sender, target, map_version = wire.HEADER.unpack_from(frame)
        if (
            map_version != shard_map.version
            or cluster != shard_map.cluster
            or target not in (0, self.local.boot)
            or protocol != wire.PROTOCOL
            or magic != wire.MAGIC
        ):
            return False
        if kind != wire.REQUEST and isinstance(source, ClientRoute):
            return False
        way = self._ways.get(kind)
        return way is not None and way(source, sender, frame)

    # --- requests --------------------------------------------------------------------------------------------------

    def _request(self, source: Address, client: int, frame: bytes) -> bool:
        try:
            body = wire.decode_body(frame)
            if not messages.names_one_key(body):
                return False
            get = messages.single_get(body)
            asked = messages.request_of(body) if get is None else None
        except wire.UNPARSABLE:
            return False
        if client == SYSTEM or client in self.local.map.members:
            return False
        done = self.show(source, *get) if get is not None else asked is not None and self.write(source, client, asked)
        if not done:
            return False
        self.contact.wanted_ms = self.local.now_ms
        self.local.operations += 1
        self._served(client)
        return True

    def _is_open(self, shard: int, key: object, deadline_ms: float) -> bool:
        """Whether operations on this key need no other checks than these."""
        local, primary, now_ms = self.local, self.primary, self.local.now_ms
        return (
            shard in primary.active
            and now_ms < primary.covered_until_ms
            and now_ms <= deadline_ms <= now_ms + self._far_ms
            and type(key) in (str, bytes)
            and len(key) <= self._key_chars  # type: ignore[arg-type]
            and shard_of(key, len(primary.bases)) == shard  # type: ignore[arg-type]
            and not (local.limit_bytes or local.disk_full)
            and not (local.store.expiry.count and (self.expiring.behind or not local.cluster_ms))
        )

    def show(self, source: Address, request: int, attempt: int, deadline_ms: float, shard: int, key: Any) -> bool:
        """Answer a single get, if that is possible at once."""
        if not self._is_open(shard, key, deadline_ms):
            return False
        local, primary = self.local, self.primary
        entry = local.store.tables[shard].get(key, ABSENT)
        group = primary.group_of[shard]
        if not isinstance(entry, bytes) or group is None or version_of(entry) > primary.bases[shard] + group.committed:
            return False
        local.send_packed(source, wire.REPLY, showing(request, attempt, entry, local.now_ms))
        local.timings.answered.append((operations.GET, 1, key, local.now_ms, local.now_ms, None))
        return True

    def write(self, source: Address, client: int, asked: messages.Request) -> bool:
        """Execute a request of a single write, and send or hold its reply."""
        local, primary, shards, op, batch = self.local, self.primary, asked.shards, asked.op, asked.batch
        if len(shards) != 1 or type(op) is not int or op not in operations.WRITES or op not in operations.EVALUATIONS:
            return False
        (shard,), (key,), value = shards, asked.keys, asked.values[0] if asked.values else None
        session = local.sessions.find(client)
        if (
            not self._is_open(shard, key, asked.deadline_ms)
            or asked.indices is not None
            or asked.ack not in self._acks
            or type(value) in (list, dict)
            or (value is None and op in operations.TAKES_VALUE)
            or session is None
            or type(source) is ReaderRoute
            or (client, batch) in local.sessions.turned_away
            or batch in session.records
            or batch < asked.watermark
            or status_of_unknown(session, batch)
            or primary.is_thin(shards)
            or primary.is_full
            or len(primary.waiting) >= REPLIES_LIMIT
        ):
            return False
        ttl_ms, cluster_ms = asked.ttls[0] if asked.ttls else 0, local.cluster_ms
        if ttl_ms and not (cluster_ms and ttl_ms <= TTL_LIMIT_MS):
            return False
        result, expires_ms = None, ttl_ms and cluster_ms + ttl_ms
        if op != operations.PUT:
            operand, limit_bytes = asked.operands[0] if asked.operands else 0, local.settings.value_limit_bytes
            entry = opened(local.store.tables[shard].get(key, ABSENT))
            asks = Asked(value, operand, expires_ms, limit_bytes, cluster_ms)
            status, changes, value, result, expires_ms = operations.EVALUATIONS[op](*entry, asks)
            if status or not changes:
                return False
        versions, results = primary.next_versions(shards), None if result is None else (result,)
        columns = shards, versions, asked.keys, [value], results, [expires_ms] if expires_ms else None
        part = WritesPart(client, batch, asked.watermark, None, *columns)
        waits: dict[Group, int] = {}
        local.apply(part)
        primary.replicate(waits, part)
        session.record(batch).attempt = asked.attempt
        reply = Reply(source, asked.request, asked.attempt, shards, asked.deadline_ms, writes=True)
        reply.versions, reply.values = versions, None if results is None else [result]
        reply.timed = op, key, local.now_ms, b""
        primary.hold(reply, waits)
        return True

    # --- replication -----------------------------------------------------------------------------------------------

    def _batch(self, source: Address, sender: int, frame: bytes) -> bool:
        """Apply a batch that brings a single write."""
        try:
            found = messages.single_write(frame)
        except wire.UNPARSABLE:
            return False
        stream = self.local.incoming.get(sender)
        if found is None or stream is None or stream.refused or sender in self.backup.distrusted:
            return False
        seq, committed, part = found
        if seq != stream.received + 1 or part.shards[0] >= len(self.primary.bases):
            return False
        stream.accept(seq)
        self.backup.follow(source, sender, seq, committed, part)
        self.contact.spoke(sender, self.local.now_ms)
        return True

    def _ack(self, source: Address, peer: int, frame: bytes) -> bool:
        """Take an acknowledgement that refuses nothing, on a stream that has lost nothing."""
        try:
            received, gap, refusals = read(Ack, frame)
        except wire.UNPARSABLE:
            return False
        stream = self.local.outgoing.get(peer)
        if stream is None or source != peer or gap or refusals or stream.is_held:
            return False
        self.contact.answered(peer, self.local.now_ms)
        if stream.acknowledge(received, self.local.now_ms):
            self.primary.acknowledged(peer)
        return True
