"""Send calls on collections outside a transaction, and wait for items."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any

from msgpack import ExtType

from zkv.client.plans import One, Procedure, Protected, Step
from zkv.client.polling.interests import Interest, WakeUp, wait_through_outage
from zkv.client.results import StoredKey
from zkv.client.translate import rejection_of
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.key_names import name_of
from zkv.core.protocol import wire
from zkv.core.protocol.collections import MAX_ITEMS, MEMBER_BYTES, PAGE_BYTES, READS, SCORED_ITEMS, VERBS
from zkv.core.protocol.steps import StepResult
from zkv.core.shardmap import ShardMap
from zkv.core.units import exact_size
from zkv.errors import LockLost, TooLarge, WrongType, ZkvError


def result_of(reply: OpResult, key: StoredKey, shard_map: ShardMap) -> Any:
    """Return the result in the reply to a COLLECTION or an EVALUATE, or raise its error."""
    if type(reply.value) is not list:  # a failure is [index, details]
        return _unpacked(reply.value)
    raise call_failure(reply, key, shard_map) or LockLost(
        "a job of this transaction is no longer held: it was completed, released, or taken by another worker"
    )


def _unpacked(result: bytes | ExtType) -> Any:
    return wire.unpack(result.data if isinstance(result, ExtType) else result)


def step_replies(reply: OpResult, first_version: int | None = None) -> list[OpResult]:
    """Return the reply to each operation of a step or a series. A prepared step learns its `first_version` later."""
    step = StepResult(*_unpacked(reply.value))
    if first_version:
        step = StepResult(first_version, step.results)
    return [
        wire.new_tuple(OpResult, (status, step.version_of(version, reply.version), result, reply.source))
        for status, version, result in step.results
    ]


def too_large_for_pipeline(key: StoredKey) -> TooLarge:
    """Return the error for an operation of a pipeline that would take several requests."""
    return TooLarge(
        f"a queued operation on {name_of(key).describe()} needs more than one request: split it into parts of up to "
        f"{SCORED_ITEMS:,} items and {exact_size(PAGE_BYTES)}, or call it outside the pipeline"
    )


def call_failure(reply: OpResult, key: StoredKey, shard_map: ShardMap) -> ZkvError | None:
    """Return the error for a call that was rejected for its type, its size or lack of memory, or else None."""
    name, details = name_of(key).describe(), reply.value[1]
    if reply.status == wire.WRONG_TYPE:
        return WrongType(f"{name} holds a value or another kind of collection, or `incr` found no number")
    if reply.status == wire.TOO_LARGE and details is None:
        return TooLarge(
            f"the transaction changes too many items of collections, or copies too many bytes, in the shard of {name}: "
            "split it into several"
        )
    if reply.status == wire.TOO_LARGE and details == [MAX_ITEMS]:
        return too_large_for_pipeline(key)
    if reply.status == wire.TOO_LARGE:
        return TooLarge(
            f"the name of {name}, an item or a sum is too large: the limits are --key-limit-bytes ({details[0]:,}) for "
            f"the name, {exact_size(MEMBER_BYTES)} for a field or member (on zkv 0.2, that of the name), "
            f"--value-limit-bytes ({exact_size(details[1])}) for a value, and 64 bits for a sum or each part of an id"
        )
    return rejection_of(reply.status, details, reply.source, key, shard_map)


def call_plan(
    key: StoredKey,
    call: Sequence[Any],
    ack: int = wire.ACK_DEFAULT,
    convert: Callable[[Any], Any] | None = None,
    ttl_ms: int = 0,
) -> One[Any]:
    """Return the plan that executes `[verb, argument, …]` on a collection. `convert` is applied to its result."""

    def finish(reply: OpResult, shard_map: ShardMap) -> Any:
        result = result_of(reply, key, shard_map)
        return result if convert is None else convert(result)

    op, value = operations.COLLECTION, wire.pack(call)
    if VERBS[call[0]].effect == READS:
        op, value, ttl_ms = operations.EVALUATE, wire.pack(((operations.COLLECTION, value, 0),)), 0
    return One(op, key, finish, value=value, ack=ack, ttl_ms=ttl_ms)


def versioned_call_plan(key: StoredKey, call: Sequence[Any]) -> One[tuple[Any, int]]:
    """Return a plan like `call_plan`, whose result also has the version of the collection, or 0 if it is missing."""
    plan = call_plan(key, call)
    plan.finish = lambda reply, shard_map: (result_of(reply, key, shard_map), reply.version)
    return plan


class CollectionCalls:
    """How both clients execute the calls of their collections. Transactions have the same members."""

    manager: str
    namespace: str | None
    timeout_s: float

    def _knows_feature(self, name: str) -> bool:
        """Return whether the cluster is known to have enabled a feature."""
        return False

    def _shares_waits(self) -> bool:
        """Return whether the cluster is known to serve all waits through one long poll to each node."""
        return False

    def _on_partial_failure(self, error: ZkvError) -> None:
        """Record that an operation fails after a part of it has been executed."""
        error.outcome_unknown = True

    def _call_collection(
        self, key: StoredKey, call: Sequence[Any], *, is_blind: bool = False, ttl_ms: int = 0
    ) -> Generator[Step, Any, Any]:
        """Execute `[verb, argument, …]` on a collection, and return its result.

        `is_blind` allows a transaction to return None instead. A call that writes sets `ttl_ms`, unless that is 0.
        """
        return (yield call_plan(key, call, ttl_ms=ttl_ms))

    def _pop_or_undo(self, pop: Procedure[Any], undo: Callable[[Any], Procedure[Any]]) -> Procedure[Any]:
        """Run a pop, and `undo` it if a cancellation or a signal keeps its result from the caller."""
        return (yield Protected(pop, undo))

    def _wait_for(self, interests: Sequence[Interest], wait_s: float) -> Procedure[list[WakeUp | None]]:
        """Run `zkv.client.polling.interests.wait_through_outage`, which a transaction refuses."""
        return wait_through_outage(self, interests, wait_s)
