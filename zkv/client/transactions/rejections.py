"""Turn the reply to a step whose operation a primary has rejected into the error that the caller gets."""

from __future__ import annotations

from zkv.client.collections.calls import call_failure
from zkv.client.namespaces import user_key
from zkv.client.transactions.footprint import Share
from zkv.client.translate import rejection_of
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.namespaces import prefix_of, split
from zkv.core.protocol import steps, wire
from zkv.core.protocol.collections import REQUIRED, verb_of
from zkv.core.shardmap import ShardMap
from zkv.errors import ConditionFailed, LockLost, UsageError, ZkvError
from zkv.values.codes import short


def error_of(share: Share, reply: OpResult, shard_map: ShardMap) -> ZkvError | None:
    """Return the error for a step in which an operation has failed, or None if that counts as a conflict."""
    index, details = reply.value
    op = share.ops[index] if share.ops else steps.Op(operations.GET, "")  # a failed disk refuses any step
    namespace, own_key = split(op.key)  # as outside a transaction, errors omit the caller's own namespace
    is_call = op.op == operations.COLLECTION
    is_unmet_call = is_call and reply.status == wire.UNMET
    # `binding_write` has marked a call that the function saw succeed, but that fails at the time of the commit.
    if is_unmet_call and op.operand == REQUIRED:
        if verb_of(op.value) != "stream.add":
            return None
        return UsageError(
            f"nothing was committed, because an explicit id for {short(user_key(own_key))} is lower than the id "
            "that the commit gives to an earlier entry: give ids to all entries of a transaction, or to none"
        )
    if is_unmet_call and op.operand:  # a required call of an atomic pipeline
        return ConditionFailed(
            f"a call on {short(user_key(own_key))} has found no item, or its condition does not hold, so none of "
            "the operations was executed"
        )
    is_too_much_work = reply.status == wire.TOO_LARGE and details is None  # a limit on keys or values has details
    if is_call or is_too_much_work:
        call = wire.unpack(op.value) if is_call else ()
        return call_failure(reply, own_key, shard_map, call) or LockLost(
            "the transaction has not committed, because its job was already completed, released or taken again"
        )
    if reply.status == wire.TOO_LARGE and namespace is not None:
        details = [*details, len(prefix_of(namespace))]
    key = user_key(own_key)
    rejection = rejection_of(reply.status, details, reply.source, key, shard_map, op=op.op)
    return rejection or ConditionFailed(
        f"the condition on {short(key)} does not hold, so none of the operations was executed"
    )
