"""Execute the calls on a collection outside the commit of a transaction, and series.

A *series* holds the operations of a pipeline on one key. It is applied as one write with one result, so no retry can
change their order. The primary executes as many as it has time for, and the client sends the others again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations
from zkv.core.limits import KIB, SHARE_BYTES, SHARE_ENTRIES, SHARE_NEW_ENTRIES
from zkv.core.node.entries.sizes import size_of
from zkv.core.node.execution import drafts
from zkv.core.node.execution.drafts import Draft
from zkv.core.node.execution.replacement import Replacement
from zkv.core.node.execution.room import admit_writes, use_keys
from zkv.core.node.execution.staging import Failed, Staging
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.memory.expiration import Expiration
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import MAX_REPLY_BYTES, PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.joined_calls import JoinedCalls
from zkv.core.node.storage.locks import Key
from zkv.core.node.storage.sessions import TOO_MANY_POPPED
from zkv.core.node.transactions.step_writer import StepWriter, Writer
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CODE_POPPED, PAGE_BYTES, PUT_BACK
from zkv.core.protocol.inline import is_inline
from zkv.core.protocol.steps import DraftCall, Op, StepResult

# A request is executed until its work amounts to copying `MAX_REPLY_BYTES`, which with these weights takes about 20 ms.
ROW_BYTES: Final = 4 * KIB
"""Writing an entry counts as copying this many bytes."""
SERIES_OP_BYTES: Final = 12 * KIB
"""The same for an operation of a series, apart from its entries."""
WORK_WEIGHT: Final = 8
"""The factor for `Staging.work_bytes`."""
DRAFT_ROWS: Final = SHARE_ENTRIES + SHARE_NEW_ENTRIES
"""The entries that a draft may stage. The commit writes fewer, because each call stages the header again."""
_JOINABLE: Final = operations.COLLECTION, operations.SERIES, operations.REPLACE


class CollectionExecutor:
    """Executes the admitted calls on the collections of one node. Each is applied like a step (SAFETY 42, 50)."""

    def __init__(self, writes: StepWriter, expiration: Expiration, budgets: Budgets) -> None:
        self.state = writes.state
        self._store = self.state.storage.store
        self._locks = self.state.storage.store.locks
        self._sessions = self.state.storage.sessions
        self.primary = writes.primary
        self.writes = writes
        self.expiration = expiration
        self.budgets = budgets
        self.drafts = writes.drafts
        self._handled_bytes = 0
        """The work of the current request. Beyond a limit, its further calls are refused."""
        self._joined: JoinedCalls | None = None
        """Exists while a request that writes several keys is executed."""

    def execute(self, reply: PendingReply, request: ClientRequest, chosen: Iterable[int]) -> dict[ReplicaGroup, int]:
        """Execute the operations at the positions `chosen`, and return the commits that the reply must wait for."""
        versions, values = reply.columns()
        busy: set[Any] = set()
        """Keys on which a call was refused. Later calls on them are refused too, to preserve their order."""
        self._handled_bytes = 0
        joined = None
        if len(request.keys) > 1 and request.op in _JOINABLE:
            joined = JoinedCalls(self.writes, self.expiration, self.budgets, request)
        self._joined = joined
        for at in chosen:
            shard = reply.shards[at]
            key = request.keys[at]
            try:
                if key in busy or self._handled_bytes > MAX_REPLY_BYTES:
                    raise Failed(wire.BUSY)
                values[at] = self._execute(shard, request, at)
                status = wire.OK
            except Failed as failure:
                values[at] = failure.result
                status = failure.status
                reply.busy_cause = failure.busy_cause or reply.busy_cause
            unapplied_version = joined.versions.get(key) if joined else None
            versions[at] = unapplied_version or self._store.version(shard, key)
            if status:
                reply.set_status(at, status)
                if status not in wire.FAILED:  # it was refused for now, and the client will send it again
                    busy.add(key)
        if joined:
            joined.apply()
            self._joined = None
        waits: dict[ReplicaGroup, int] = {}
        if request.op == operations.EVALUATE:  # the header's version is that of the whole collection (SAFETY 50)
            for shard, key in zip(reply.shards, request.keys, strict=True):
                self.primary.depend_on_key(waits, shard, key)
            return waits
        for shard in reply.result_shards():
            self.primary.depend_on_shard(waits, shard)
        return waits

    def _execute(self, shard: int, request: ClientRequest, at: int) -> Any:
        """Execute one operation and return its packed result. Raises `Failed`."""
        assert request.values is not None
        key = request.keys[at]
        writes = request.op in operations.WRITES
        if self._locks.blocks(shard, key, writes=writes):
            raise Failed(wire.BUSY)
        if self._joined:
            self._joined.make_way(key, request.values[at])
        # Eviction must know which keys are used, and an entry that is due must expire before the call sees it.
        must_note_access = self.budgets.is_active or self.expiration.is_behind
        if must_note_access and not use_keys(self.expiration, self.budgets, [shard], [key]):
            raise Failed(wire.BUSY)  # the key is due to expire, but locked
        if request.op == operations.DRAFT:
            return self._packed(self._continue_draft(request.client, shard, key, request.values[at]))
        ops: Sequence[Op] = request.values[at]
        if request.op == operations.REPLACE:
            return self._replace(shard, request, at, ops[0])
        if request.operands and _puts_back(request, at):
            ops = [ops[0]._replace(operand=PUT_BACK)]
        try:
            return self._stage_and_apply(shard, request, at, ops)
        except Failed as failure:
            if failure.status != wire.NO_ROOM or len(ops) == 1:
                raise
        return self._stage_and_apply(shard, request, at, ops[:1])  # a full node decides for each operation of a series

    def _stage_and_apply(self, shard: int, request: ClientRequest, at: int, ops: Sequence[Op]) -> Any:
        """Evaluate `ops`, apply their writes or add them to `_joined`, and return the packed result."""
        writes = request.op in operations.WRITES
        staging = Staging(self.primary, self.budgets, shard, is_dry=not writes)
        results = None
        if request.op in operations.ALL_SERIES:
            results = self._evaluate_series(staging, ops)
        else:
            for index, op in enumerate(ops):
                _, _, result = self._evaluate(staging, index, op)  # only the last result is wanted
        joined = self._joined
        if joined and staging.rows:
            may_join = not staging.pops and joined.admit(staging.rows)
            if not may_join:  # this call is applied alone, after the joined ones, which have lower versions
                joined.apply()
                joined = None
        if writes and staging.rows and not joined:
            if staging.pops and not self._sessions.has_room_for_pop(request.client, request.batch):
                raise Failed(wire.BUSY, busy_cause=TOO_MANY_POPPED)
            if self.budgets.is_active:
                admit_writes(self.budgets, staging, staging.rows, [request.keys[at]], puts_back=_puts_back(request, at))
        if results is not None:
            result = StepResult(self.writes.next_version(shard), results)
        packed = self._packed(result)
        if not writes:
            return packed
        if not staging.rows:
            raise Failed(wire.UNMET, packed)  # only the latest attempt may report that nothing changed (SAFETY 24)
        if joined:
            joined.add(at, shard, staging.rows, packed)
            return packed
        writer = wire.new_tuple(Writer, (request.client, request.batch, request.watermark, request.index_at(at)))
        # A session never drops a result that is marked as popped, because no other copy remains (SAFETY 52).
        kept_result = ExtType(CODE_POPPED, packed) if staging.pops else packed
        return self.writes.apply(writer, shard, staging.rows, kept_result)

    def _replace(self, shard: int, request: ClientRequest, at: int, op: Op) -> Any:
        """Apply one instalment of a load, and return the packed generation of the collection that it builds."""
        replacement = Replacement(self.primary, self.budgets, shard, op.key)
        expires_ms = self.state.cluster_ms + op.ttl_ms if op.ttl_ms else 0
        try:
            rows, generation = replacement.prepare(op.value, expires_ms)
        finally:
            self._handled_bytes += _work_of(replacement)
        result = wire.pack(generation)
        if self._joined:
            if self._joined.admit(rows):
                self._joined.add(at, shard, rows, result)
                return result
            self._joined.apply()  # they have lower versions
        writer = Writer(request.client, request.batch, request.watermark, request.index_at(at))
        return self.writes.apply(writer, shard, rows, result)

    def _evaluate_series(self, staging: Staging, ops: Sequence[Op]) -> list[tuple[int, int, Any]]:
        """Stage the first operations, at least one, and return their results. One that fails changes nothing."""
        results: list[tuple[int, int, Any]] = []
        for op in ops:
            undo = staging.undo_point(op.key)
            is_call = op.op == operations.COLLECTION
            try:
                status, version, result = self._evaluate(staging, len(results), op)
                if is_call:
                    result = wire.pack(result)
                results.append((status, version, result))
            except Failed as failure:
                undo()
                if failure.status in wire.FAILED:  # a final status, which becomes the result of this operation
                    result = failure.result
                    if not is_call:
                        result = result[1]  # only the details, without the index of the operation
                    results.append((failure.status, 0, result))
                elif results:  # refused for now: the client sends this operation and the later ones again
                    break
                else:
                    raise
            self._handled_bytes += SERIES_OP_BYTES
            if self._handled_bytes > MAX_REPLY_BYTES or staging.copied_bytes >= PAGE_BYTES:
                break
        return results

    def _continue_draft(self, client: int, shard: int, key: Key, call: DraftCall) -> Any:
        """Stage the writes that a draft lacks, and return the result of the last operation without staging it."""
        owner = (client, call.transaction, key)
        base = (self.state.map.shards[shard].epoch, self._store.version(shard, key))
        *writes, wanted = call.ops
        draft = self.drafts.take(owner, base)
        if draft is None or not call.start <= draft.count <= call.start + len(writes):
            if call.start:  # the request lacks the earlier writes, so the client must send them all again
                self.state.counters["drafts missed"] += 1
                raise Failed(wire.UNMET)
            draft = Draft(Staging(self.primary, self.budgets, shard, is_dry=True), base)
        staging = draft.staging
        rows = len(staging.rows)
        lacking = writes[draft.count - call.start :]
        try:
            return self._evaluate_on_draft(draft, key, lacking, wanted)
        finally:
            added = [value for _, value, _ in staging.rows[rows:]]
            draft.size += call.size + drafts.ROW_BYTES * len(added) + sum(map(size_of, filter(is_inline, added)))
            self.drafts.keep(owner, draft, self.state.now_ms)

    def _evaluate_on_draft(self, draft: Draft, key: Key, writes: Sequence[Op], wanted: Op) -> Any:
        """Add `writes` to a draft, and return the result of `wanted`, which the draft does not keep."""
        staging = draft.staging
        staging.renew_limits()
        undo = staging.undo_point(key)
        try:
            for write in writes:
                self._evaluate(staging, draft.count, write)
                draft.count += 1
                undo = staging.undo_point(key)
            staging.renew_limits()  # the last write and the operation may both be the largest of calls
            _, _, result = self._evaluate(staging, draft.count, wanted)
            return result
        finally:
            undo()  # the last operation, or a write that has failed and may succeed in a retry

    def _evaluate(self, staging: Staging, index: int, op: Op) -> tuple[int, int, Any]:
        """Stage an operation, and return its status, version and result. Raises `Failed`."""
        if staging.copied_bytes > SHARE_BYTES or len(staging.rows) - staging.extra_rows > DRAFT_ROWS:
            raise Failed(wire.TOO_LARGE, [index, None])
        before = _work_of(staging)
        try:
            return staging.evaluate(op)
        finally:
            self._handled_bytes += _work_of(staging) - before

    def _packed(self, result: Any) -> bytes:
        packed = wire.pack(result)
        self._handled_bytes += len(packed)
        return packed


def _puts_back(request: ClientRequest, at: int) -> bool:
    if request.op != operations.COLLECTION or not request.operands:
        return False
    return bool(request.operands[at] & PUT_BACK)


def _work_of(staging: Staging) -> int:
    """Return the work that a staging has caused so far, as the number of bytes that take as long to copy."""
    return staging.copied_bytes + WORK_WEIGHT * staging.work_bytes + ROW_BYTES * len(staging.rows)
