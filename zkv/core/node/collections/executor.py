"""Execute COLLECTION and EVALUATE, the operations on one collection outside the commit of a transaction."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations
from zkv.core.limits import TRANSACTION_BYTES
from zkv.core.node.replication.groups import Group
from zkv.core.node.serving.replies import MAX_REPLY_BYTES, Reply
from zkv.core.node.serving.validation import Request
from zkv.core.node.storage.entries import ABSENT, is_tombstone, version_of
from zkv.core.node.transactions.staging import Failed, Staging
from zkv.core.node.transactions.step_executor import StepExecutor, Writer
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CODE_POPPED
from zkv.core.protocol.steps import Op

ROW_BYTES: Final = 1024
"""Writing an entry counts as copying this many bytes."""


class CollectionExecutor:
    """Executes the admitted calls on the collections of one node. Each is applied like a step (SAFETY 42, 50)."""

    def __init__(self, steps: StepExecutor) -> None:
        self.state = steps.state
        self.steps = steps
        self._handled_bytes = 0
        """The work of the current request. Beyond a limit, its further calls are refused."""

    def execute(self, reply: Reply, request: Request, chosen: Iterable[int]) -> dict[Group, int]:
        """Execute the operations at the positions `chosen`, and return the commits that the reply must wait for."""
        count, tables = len(reply.shards), self.state.storage.store.tables
        reply.versions, reply.values = reply.versions or [0] * count, reply.values or [None] * count
        busy: set[Any] = set()
        """Keys on which a call was refused. Later calls on them are refused too, to preserve their order."""
        self._handled_bytes = 0
        for at in chosen:
            shard, key = reply.shards[at], request.keys[at]
            try:
                if key in busy or self._handled_bytes > MAX_REPLY_BYTES:
                    raise Failed(wire.BUSY)
                reply.values[at], status = self._execute(shard, request, at), wire.OK
            except Failed as failure:
                reply.values[at], status = failure.result, failure.status
            entry = tables[shard].get(key, ABSENT)
            reply.versions[at] = 0 if is_tombstone(entry) else version_of(entry)
            if status:
                reply.set_status(at, status)
                if status not in wire.FAILED:
                    busy.add(key)
        waits: dict[Group, int] = {}
        for shard in reply.result_shards():
            self.steps.primary.depend_on_shard(waits, shard)
        return waits

    def _execute(self, shard: int, request: Request, at: int) -> Any:
        """Execute one operation and return its packed result. Raises `Failed`."""
        assert request.values is not None
        steps, key, writes = self.steps, request.keys[at], request.op == operations.COLLECTION
        ops: list[Op] = request.values[at]
        if self.state.storage.store.locks.blocks(shard, key, writes=writes):
            raise Failed(wire.BUSY)
        if not steps.access(shard, [key]):
            raise Failed(wire.BUSY)
        staging = Staging(steps.primary, steps.memory, shard, is_dry=not writes)
        try:
            for index, one in enumerate(ops):
                if staging.copied_bytes > TRANSACTION_BYTES:
                    raise Failed(wire.TOO_LARGE, [index, None])
                result = staging.evaluate(one)[2]
        finally:
            self._handled_bytes += staging.copied_bytes + staging.work_bytes
        packed = wire.pack(result)
        self._handled_bytes += len(packed) + ROW_BYTES * len(staging.rows)
        if not writes:
            return packed
        if not staging.rows:
            raise Failed(wire.UNMET, packed)  # only the latest attempt may report that nothing changed (SAFETY 24)
        if staging.pops and not self.state.storage.sessions.has_room_for_pop():
            raise Failed(wire.BUSY)
        staging.check_room([key], is_prepared=False)
        writer = Writer(request.client, request.batch, request.watermark, request.index_at(at))
        return steps.apply(writer, shard, staging.rows, ExtType(CODE_POPPED, packed) if staging.pops else packed)
