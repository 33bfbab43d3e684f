"""Serve the operations of `zkv.core.protocol.usage`. A user sees only what it may read (SAFETY 56)."""

from __future__ import annotations

from zkv.core import operations
from zkv.core.namespaces import ConfinedPrefix, Key, owner_of
from zkv.core.node.entries.stored import is_live
from zkv.core.node.execution import validation
from zkv.core.node.reports.census import Census
from zkv.core.node.reports.reporter import UsageReporter
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.handlers.base import RequestHandler
from zkv.core.node.waits.item_waits import ItemWaits
from zkv.core.protocol import fields, wire
from zkv.core.protocol.usage import NAMESPACES_LIMIT, Keyspace, NodeTotals, NodeUsage, Room
from zkv.core.protocol.wire import Malformed
from zkv.core.quotas import NO_POLICY


class UsageHandler(RequestHandler):
    """Serves the figures of the node, and the sizes of single keys."""

    def __init__(self, admission: Admission, reporter: UsageReporter, item_waits: ItemWaits) -> None:
        super().__init__(admission)
        self._reporter = reporter
        self._item_waits = item_waits
        self._storage = self.state.storage

    def validate(self, request: ClientRequest) -> ClientRequest:
        """Check the keys, and split the lists of namespaces."""
        validation.check_page_count(request)
        validation.check_shard_read(self.state.settings, request, "a request for usage needs the operand 0")
        validation.check_values(request.op, request.values)
        if request.op != operations.USAGE:
            return request
        if any(type(names) is not str or names.count(",") >= NAMESPACES_LIMIT for names in request.values or ()):
            raise Malformed(f"invalid request for usage: expected a str that lists up to {NAMESPACES_LIMIT} namespaces")
        return request._replace(values=[names.split(",") for names in request.values or ()])

    def ends_idle_mode(self, request: ClientRequest) -> bool:
        """Return False, so that a cluster can become idle while it is monitored."""
        return False

    def serve(self, request: ClientRequest, reply: PendingReply) -> None:
        """Reply at once, with one result for each shard of which this node is the primary."""
        state = self.state
        _, values = reply.columns()
        census = self._reporter.latest_census() if request.op == operations.USAGE else None
        for at, (shard, key) in enumerate(zip(request.shards, request.keys, strict=True)):
            lacks_clock = not state.cluster_ms and self.store.expiry.count > 0
            if shard not in self.primary.active or lacks_clock:
                is_primary = shard < len(state.map.shards) and state.map.shards[shard].primary == state.boot
                reply.set_status(at, wire.NOT_READY if is_primary else wire.MOVED)
            elif request.op == operations.SIZE:
                values[at] = self._size_of(shard, key)
            elif request.op == operations.WAITERS:
                values[at] = self._item_waits.count_waiters(key)
            elif request.op == operations.ROOM:
                values[at] = self._room_for(key, is_confined=fields.is_confined(request.operands))
            else:
                assert request.values is not None
                values[at] = self._usage(census, key, request.values[at])
        self.state.stats.latency.exclude(reply)  # monitoring is not a part of the load that it shows
        state.outbox.send_reply(reply)

    def _size_of(self, shard: int, key: Key) -> int | None:
        store = self.store
        return store.sizes_of(shard, key)[0] if is_live(store.entry(shard, key), self.state.cluster_ms) else None

    def _room_for(self, key: Key, *, is_confined: bool) -> Room:
        """Return the limits on a key and their use. A user, which `is_confined`, is not told the node's use."""
        memory = self.admission.budgets.memory
        storage = self._storage
        quota = memory.policies.quota_of(key)
        return Room(
            quota_bytes=quota.max_bytes if quota else 0,
            namespace_bytes=quota.evictor.own_bytes if quota else 0,
            namespace_evicts=quota is not None and quota.evictor.policy != "none",
            namespace_evicted=quota.evictor.evicted if quota else 0,
            max_bytes=0 if storage.overflow.max_bytes else int(memory.max_bytes),
            used_bytes=0 if is_confined else memory.lasting_bytes(),
            node_evicts=storage.limit_bytes > 0 and memory.policies.evicts,
            node_evicted=None if is_confined else self.state.stats.evicted,
            namespace_expired=self.state.quotas.expired[quota.name] if quota else 0,
            eviction=memory.policies.evictors.get(owner_of(key), memory.evictor).policy,
        )

    def _usage(self, census: Census | None, prefix: Key, namespaces: list[str]) -> NodeUsage:
        state = self.state
        totals = NodeTotals(
            self._storage.used_bytes, self._reporter.peak_bytes(), state.stats.expired, state.stats.evicted
        )
        first = next((name for name in namespaces if may_read(prefix, name)), "")
        return NodeUsage(
            limit_bytes=self._storage.limit_bytes,
            eviction=state.quotas.policies.get(first, NO_POLICY).eviction or state.settings.eviction,
            totals=None if isinstance(prefix, ConfinedPrefix) else totals,
            shards=0 if census is None else len(self.primary.active),
            keyspaces=[
                self._keyspace(census, name) if census and may_read(prefix, name) else None for name in namespaces
            ],
            is_exact=census is not None and census.is_exact,
            age_ms=0 if census is None else round(state.now_ms - census.began_ms),
            is_counting=self._reporter.is_counting,
        )

    def _keyspace(self, census: Census, namespace: str) -> Keyspace:
        _, size_bytes, disk_bytes = census.namespaces.get(namespace, (0, 0, 0))
        keys, expiring, total_expiry_ms = census.plain_keys.get(namespace, (0, 0, 0))
        total_ttl_s = max(0, total_expiry_ms - expiring * self.state.cluster_ms) / 1000
        return Keyspace(round(keys), round(expiring), round(total_ttl_s), round(size_bytes - disk_bytes))


def may_read(prefix: Key, namespace: str) -> bool:
    """Return whether the sender of a USAGE with this key may learn of a namespace."""
    return not isinstance(prefix, ConfinedPrefix) or namespace in prefix.namespaces
