"""Execute COLLECTION, EVALUATE and DRAFT, the operations on one collection outside the commit of a transaction."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations
from zkv.core.limits import TRANSACTION_BYTES
from zkv.core.node.collections.drafts import Draft, Drafts
from zkv.core.node.replication.groups import Group
from zkv.core.node.serving.replies import MAX_REPLY_BYTES, PendingReply
from zkv.core.node.serving.request import ClientRequest
from zkv.core.node.serving.sessions import TOO_MANY_POPPED
from zkv.core.node.storage.locks import Key
from zkv.core.node.transactions.room import admit_writes
from zkv.core.node.transactions.staging import Failed, Staging
from zkv.core.node.transactions.step_executor import StepExecutor, Writer
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CODE_POPPED
from zkv.core.protocol.steps import DraftCall, Op

ROW_BYTES: Final = 1024
"""Writing an entry counts as copying this many bytes."""
DRAFT_ROW_BYTES: Final = 512
"""Memory of a staged entry, without its value."""


class CollectionExecutor:
    """Executes the admitted calls on the collections of one node. Each is applied like a step (SAFETY 42, 50)."""

    def __init__(self, steps: StepExecutor) -> None:
        self.state = steps.state
        self.steps = steps
        self.drafts = Drafts()
        self._handled_bytes = 0
        """The work of the current request. Beyond a limit, its further calls are refused."""

    def execute(self, reply: PendingReply, request: ClientRequest, chosen: Iterable[int]) -> dict[Group, int]:
        """Execute the operations at the positions `chosen`, and return the commits that the reply must wait for."""
        versions, values = reply.columns()
        busy: set[Any] = set()
        """Keys on which a call was refused. Later calls on them are refused too, to preserve their order."""
        self._handled_bytes = 0
        for at in chosen:
            shard, key = reply.shards[at], request.keys[at]
            try:
                if key in busy or self._handled_bytes > MAX_REPLY_BYTES:
                    raise Failed(wire.BUSY)
                values[at], status = self._execute(shard, request, at), wire.OK
            except Failed as failure:
                values[at], status = failure.result, failure.status
                reply.busy_cause = failure.busy_cause or reply.busy_cause
            versions[at] = self.state.storage.store.version(shard, key)
            if status:
                reply.set_status(at, status)
                if status not in wire.FAILED:
                    busy.add(key)
        waits: dict[Group, int] = {}
        for shard in reply.result_shards():
            self.steps.primary.depend_on_shard(waits, shard)
        return waits

    def _execute(self, shard: int, request: ClientRequest, at: int) -> Any:
        """Execute one operation and return its packed result. Raises `Failed`."""
        assert request.values is not None
        steps, key, writes = self.steps, request.keys[at], request.op == operations.COLLECTION
        if self.state.storage.store.locks.blocks(shard, key, writes=writes):
            raise Failed(wire.BUSY)
        is_limited = steps.memory.limited
        if (is_limited or steps.expiration.is_behind) and not steps.access(shard, [key]):
            raise Failed(wire.BUSY)
        if request.op == operations.DRAFT:
            return self._packed(self._continue_draft(request.client, shard, key, request.values[at]))
        staging = Staging(steps.primary, steps.memory, shard, is_dry=not writes)
        for index, op in enumerate(request.values[at]):
            result = self._evaluate(staging, index, op)
        packed = self._packed(result)
        if not writes:
            return packed
        if not staging.rows:
            raise Failed(wire.UNMET, packed)  # only the latest attempt may report that nothing changed (SAFETY 24)
        if staging.pops and not self.state.storage.sessions.has_room_for_pop(request.client, request.batch):
            raise Failed(wire.BUSY, busy_cause=TOO_MANY_POPPED)
        if is_limited:
            admit_writes(steps.memory, staging, [key])
        writer = wire.new_tuple(Writer, (request.client, request.batch, request.watermark, request.index_at(at)))
        return steps.apply(writer, shard, staging.rows, ExtType(CODE_POPPED, packed) if staging.pops else packed)

    def _continue_draft(self, client: int, shard: int, key: Key, call: DraftCall) -> Any:
        """Stage the writes that a draft lacks, and return the result of the last operation without staging it."""
        owner, base = (
            (client, call.transaction, key),
            (self.state.map.shards[shard].epoch, self.state.storage.store.version(shard, key)),
        )
        *writes, wanted = call.ops
        draft = self.drafts.take(owner, base)
        if draft is None or not call.start <= draft.count <= call.start + len(writes):
            if call.start:
                self.state.counters["drafts missed"] += 1
                raise Failed(wire.UNMET)
            draft = Draft(Staging(self.steps.primary, self.steps.memory, shard, is_dry=True), base)
        staging, rows = draft.staging, len(draft.staging.rows)
        undo = staging.undo_point(key)
        try:
            for write in writes[draft.count - call.start :]:
                self._evaluate(staging, draft.count, write)
                draft.count, undo = draft.count + 1, staging.undo_point(key)
            return self._evaluate(staging, draft.count, wanted)
        finally:
            undo()  # the last operation, or a write that has failed and may succeed in a retry
            draft.size += call.size + DRAFT_ROW_BYTES * (len(staging.rows) - rows)
            self.drafts.keep(owner, draft, self.state.now_ms)

    def _evaluate(self, staging: Staging, index: int, op: Op) -> Any:
        """Stage an operation and return its result. Raises `Failed`."""
        if staging.copied_bytes > TRANSACTION_BYTES:
            raise Failed(wire.TOO_LARGE, [index, None])
        rows, work_bytes = len(staging.rows), staging.copied_bytes + staging.work_bytes
        try:
            return staging.evaluate(op)[2]
        finally:
            work_bytes = staging.copied_bytes + staging.work_bytes - work_bytes
            self._handled_bytes += work_bytes + ROW_BYTES * (len(staging.rows) - rows)

    def _packed(self, result: Any) -> bytes:
        packed = wire.pack(result)
        self._handled_bytes += len(packed)
        return packed
