"""Check the header of a frame, and pass the frame to the part of the fast path that handles its kind."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zkv.core import operations
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.replication.backup import Backup
from zkv.core.node.serving.dispatcher import Dispatcher
from zkv.core.node.serving.fast_path.reads import FastReads
from zkv.core.node.serving.fast_path.replication import FastReplication
from zkv.core.node.serving.fast_path.requests import FastRequests, TryServe
from zkv.core.node.serving.fast_path.writes import FastWrites
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.wire import HEADER, MAGIC, PROTOCOL, REQUEST
from zkv.core.transport.fragments import Fragments

_HEADER_BYTES: Final = HEADER.size


class FastPath:
    """The fast path of one node."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        backup: Backup,
        expiration: Expiration,
        manager_link: ManagerLink,
        fragments: Fragments,
    ) -> None:
        admission = dispatcher.admission
        primary = admission.primary
        lock_queue = dispatcher.held.lock_queue
        self.state = primary.state
        self._max_frame_bytes = min(wire.SMALL_BYTES, self.state.settings.value_limit_bytes)
        """Largest frame that may use the fast path. No value in such a frame can exceed the value limit."""
        reads = self.reads = FastReads(primary, dispatcher.cache_grants, fragments)
        writes = self.writes = FastWrites(
            primary,
            admission.budgets,
            dispatcher.scans.dumps,
            lock_queue,
            dispatcher.guard,
            dispatcher.step_handler,
            fragments,
            max_frame_bytes=self._max_frame_bytes,
        )
        by_op: dict[int, TryServe] = {
            operations.GET: reads.try_get,
            operations.CACHED_GET: reads.try_cached_get,
            operations.EVALUATE: reads.try_read,
            **dict.fromkeys(sorted(operations.FAST_WRITES | operations.STEPS), writes.try_write),
        }
        self.requests = FastRequests(
            admission,
            dispatcher.guard,
            lock_queue,
            dispatcher.held.order,
            expiration,
            manager_link,
            serve_one=by_op,
            serve_several={operations.GET: reads.try_gets},
        )
        self.replication = FastReplication(primary, backup, manager_link.peer_silence)
        self._handlers: dict[int, Callable[[Address, int, bytes], bool]] = {
            REQUEST: self.requests.try_request,
            wire.BATCH: self.replication.try_batch,
            wire.ACK: self.replication.try_ack,
        }

    def try_handle(self, source: Address, frame: bytes) -> bool:
        """Try to handle a frame. Only frames sent under this node's current map qualify."""
        if not _HEADER_BYTES <= len(frame) <= self._max_frame_bytes:
            return False
        shard_map = self.state.map
        magic, protocol, kind, cluster, sender, target, map_version = HEADER.unpack_from(frame)
        if map_version != shard_map.version:  # one side may have to fetch a newer map (SAFETY 4)
            return False
        if cluster != shard_map.cluster or target not in (0, self.state.boot):  # it may be meant for another node
            return False
        if protocol != PROTOCOL or magic != MAGIC:
            return False
        if kind not in self._handlers:
            return False
        if kind != REQUEST and isinstance(source, ClientRoute):  # only members replicate (SAFETY 38)
            return False
        return self._handlers[kind](source, sender, frame)
