"""Executes operations on keys and values in their stored form, whatever the client's namespace and codec.

`columns` are the arguments of `Many`, such as `values` and `operands`. Nothing is sent if there are no keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from zkv.client.collections.calls import result_of
from zkv.client.collections.stored_items import replies_of
from zkv.client.operations.raw_ops import raise_errors, raw_plan
from zkv.client.plans import Many, Pause, Procedure
from zkv.client.results import StoredKey
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.coordinator import Coordinator
from zkv.client.transactions.footprint import Footprint
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.results import OpResult
from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.core.protocol.steps import Op
from zkv.core.shardmap import ShardMap
from zkv.errors import ZkvError

if TYPE_CHECKING:
    from zkv.client.sync_client import Client


def try_execute(kv: Client, op: int | bytes, keys: Sequence[StoredKey], **columns: Any) -> list[OpResult | ZkvError]:
    """Return the reply or the error for each key. All in-sync replicas acknowledge a write."""
    if not keys:
        return []
    outcomes: list[OpResult | ZkvError] = kv._run(raw_plan(kv, op, keys, stored=True, **columns))
    return outcomes


def execute(kv: Client, op: int | bytes, keys: Sequence[StoredKey], **columns: Any) -> list[OpResult]:
    """Do what `try_execute` does, but raise the first error."""
    return raise_errors(try_execute(kv, op, keys, **columns))


def read_values(kv: Client, op: int, keys: Sequence[StoredKey], **columns: Any) -> list[Any]:
    """Return the value of each reply, whatever its status. Raises ZkvError if a key gets no reply."""

    def finish(call: Call, _: ShardMap) -> list[Any]:
        if call.failures:
            raise call_error(call, kv.manager)
        _versions, values, _statuses, _sources = call.columns()
        return list(values)

    if not keys:
        return []
    return list(kv._run(Many(op, keys, finish, stored=True, **columns)))


def read_collections(kv: Client, verb: str, keys: Sequence[StoredKey], timeout_s: Duration | None = None) -> list[Any]:
    """Return the result of a verb without arguments for each key, or None if it has another type. Raises ZkvError."""

    def finish(call: Call, shard_map: ShardMap) -> list[Any]:
        replies = zip(keys, replies_of(call, kv.manager), strict=True)
        return [None if reply.status == wire.WRONG_TYPE else result_of(reply, key, shard_map) for key, reply in replies]

    if not keys:
        return []
    values = [wire.pack([(operations.COLLECTION, wire.pack([verb]), 0)])] * len(keys)
    return list(kv._run(Many(operations.EVALUATE, keys, finish, values=values, stored=True, timeout_s=timeout_s)))


def move_atomically(kv: Client, ops: Sequence[Op]) -> None:
    """Commit operations that only move data, so they may exceed a memory limit or a quota a little (SAFETY 60)."""

    def body(footprint: Footprint, _: TransactionAttempt) -> Procedure[None]:
        footprint.move_targets = {op.key for op in ops}
        for op in ops:
            footprint.add_op(op)
        yield Pause(0)

    kv._run(Coordinator(kv, kv._timeout_ms(None)).run(body))
