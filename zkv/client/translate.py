"""Translate between plans and the client core: plans to calls, replies to results, and failures to exceptions."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from math import inf
from typing import Any

from msgpack import ExtType

from zkv.client.plans import FetchMap, Many, One
from zkv.client.results import CollectionInfo, Key
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.fast_path import single_call
from zkv.core.client.results import (
    ABSENT,
    DENIED,
    GONE,
    NOT_FORMED,
    OTHER_CLUSTER,
    OUT_OF_DESCRIPTORS,
    REFUSED,
    TOO_LARGE,
    UNAVAILABLE,
    UNREACHABLE,
    UNSUPPORTED,
    Failure,
    OpResult,
)
from zkv.core.key_names import KeyName, name_of
from zkv.core.keys import pack_tuple
from zkv.core.protocol import fields, wire
from zkv.core.protocol.collections import KIND_NAMES, header_of, is_header
from zkv.core.shardmap import ShardMap
from zkv.core.units import exact_size
from zkv.errors import (
    AccessDenied,
    ManagerUnreachable,
    NotFormed,
    OutOfMemory,
    ShardUnavailable,
    TimedOut,
    TooLarge,
    Unavailable,
    Unsupported,
    UsageError,
    WrongType,
    ZkvError,
    unreachable,
)
from zkv.values import Encoding
from zkv.values.codes import short


class ClusterReplaced(Unavailable):
    """A call was not sent, because it was made from the map of an earlier cluster."""


def error_of(failure: Failure, manager: str) -> ZkvError:
    """Return the exception for an operation that failed without a result."""
    unknown = failure.unknown
    where = {"endpoint": failure.endpoint or None, "shard": failure.shard, "tries": failure.tries}
    if failure.kind in (ABSENT, UNREACHABLE):
        return unreachable(manager, failure.text, certain=failure.kind == ABSENT)
    if failure.kind == GONE:
        return ManagerUnreachable(failure.text, outcome_unknown=unknown, endpoint=manager)
    if failure.kind == NOT_FORMED:
        return NotFormed(f"{failure.text}: the manager at {manager} is waiting for nodes to join", endpoint=manager)
    kind: type[ZkvError] = TimedOut
    if failure.kind == OUT_OF_DESCRIPTORS:
        kind = Unavailable
    elif failure.kind == UNAVAILABLE:
        kind = ShardUnavailable
    elif failure.kind == OTHER_CLUSTER:
        kind = ClusterReplaced
    elif failure.kind == DENIED:
        kind = AccessDenied
    elif failure.kind == UNSUPPORTED:
        kind = Unsupported
    elif failure.kind == REFUSED:
        kind = UsageError
    elif failure.kind == TOO_LARGE:
        kind = TooLarge
    return kind(failure.text, outcome_unknown=unknown, **where)  # type: ignore[arg-type]


def call_error(call: Call, manager: str) -> ZkvError:
    """Return the exception for a call in which some operations failed."""
    failure = call.failure
    assert failure is not None
    error = error_of(failure, manager)
    if call.count > 1 and len(call.failures) != call.count:
        error.add_note(f"{len(call.failures)} of {call.count} operations failed; the others were executed")
    return error


def replies_of(call: Call, manager: str) -> list[OpResult | ZkvError]:
    """Return the result or the error of each operation of a finished call."""
    return [
        error_of(call.failures[at], manager) if at in call.failures else OpResult(status, version, value, source)
        for at, (version, value, status, source) in enumerate(zip(*call.columns(), strict=True))
    ]


def call_of(plan: Any, now_ms: float, timeout_ms: float) -> Call:
    """Return the call for a plan. Its timeout starts at `now_ms`."""
    deadline_ms = now_ms + timeout_ms
    if type(plan) is One:
        return single_call(plan, now_ms, deadline_ms)
    if type(plan) is Many:
        return Call(
            plan.op,
            plan.keys,
            plan.values,
            now_ms,
            deadline_ms,
            fields.ack_of_watch(is_immediate=True) if plan.is_immediate_watch else plan.ack,
            plan.operands,
            plan.ttls,
            plan.shards,
            plan.cluster,
            is_shared_wait=plan.is_shared_wait,
        )
    return Call(operations.GET, (), None, now_ms, deadline_ms)  # an empty call only fetches the map


def outcome_of(plan: Any, call: Call, shard_map: ShardMap, manager: str) -> Any:
    """Return a plan's result from its finished call, or raise its error."""
    if type(plan) is Many:
        try:
            return plan.finish(call, shard_map)
        finally:
            call.batches.clear()  # break the reference cycle, so that the call is freed immediately
    if call.failures:
        raise error_of(call.failures[0], manager)
    if type(plan) is FetchMap:
        return shard_map
    result = call.results[0] if call.results else call.single_result()
    return plan.finish(result, shard_map)


def live_version(reply: OpResult, _: ShardMap) -> int:
    """Return the version in the reply to an EXISTS, or 0 if the key does not exist."""
    return reply.version if reply.value else 0


def cannot_increment(key: Key, op: int) -> WrongType:
    """Return the exception for an increment that has found a value of the wrong type."""
    what = "a signed 64-bit integer" if op == operations.INCR_INTEGER else "a 64-bit int or a float"
    return WrongType(f"cannot increment {short(key)}: its value is not {what}")


def is_increment(op: int) -> bool:
    """Return whether an operation adds to a number."""
    return op in operations.TABLE and operations.TABLE[op].effect == "incr"


def sum_too_large(key: Key) -> TooLarge:
    """Return the exception for an increment whose result is out of range."""
    return TooLarge(f"the sum under {short(key)} would be too large: numbers are limited to 64 bits")


def kind_name(kind: int) -> str:
    """Return the name of a kind of key. A later release may have kinds of collections that this one does not know."""
    return "value" if kind == operations.PLAIN_VALUE else KIND_NAMES.get(kind, "collection")


def seconds_left(left_ms: int | None) -> float | None:
    """Return the result of a TTL operation in seconds, `inf` for no expiry, or None for a missing key."""
    if left_ms is None:
        return None
    return inf if left_ms < 0 else left_ms / 1000


def listed_values(codec: Encoding, values: Sequence[Any]) -> list[Any]:
    """Decode the values of listed entries, with a `CollectionInfo` for each header."""
    if ExtType not in map(type, values) or not any(map(is_header, values)):
        return codec.decode_column(values, None)
    listed = []
    for value in values:
        header = header_of(value)
        if header is None:
            listed.append(codec.decode(value))
        else:
            listed.append(CollectionInfo(kind_name(header.kind), header.length))
    return listed


def check_status(reply: OpResult, key: Key, shard_map: ShardMap, *, op: int = operations.PUT) -> None:
    """Raise WrongType, TooLarge or OutOfMemory if the node rejected the write."""
    if reply.status:
        error = rejection_of(reply.status, reply.value, reply.source, key, shard_map, op=op)
        if error is not None:
            raise error


def rejection_of(
    status: int, details: Any, source: int, key: Key, shard_map: ShardMap, *, op: int = operations.PUT
) -> ZkvError | None:
    """Return the exception for a write that was rejected for its type, its size or lack of memory.

    Otherwise return None.
    """
    name = KeyName(None, key) if isinstance(key, tuple) else name_of(key)  # the caller may only have the stored form
    if status == wire.WRONG_TYPE:
        return WrongType(f"the value under {name.describe()} has the wrong type for this operation")
    if status == wire.TOO_LARGE:
        return _too_large(details, name, op)
    if status == wire.NO_ROOM:
        return out_of_memory(details, source, shard_map)
    return None


def _too_large(details: Any, name: KeyName, op: int) -> TooLarge:
    key = name.key
    numbers = details if isinstance(details, list) else []
    key_limit, value_limit, prefix_bytes, *_ = *numbers, 0, 0, 0  # a number that is missing counts as 0
    if isinstance(key, tuple):
        length = len(pack_tuple(key))
        encoded = " when encoded"
        if prefix_bytes:
            prefix_bytes += 1  # the NUL in the prefix of a namespace is escaped
    else:
        length = len(key.encode() if isinstance(key, str) else key)
        encoded = ""
    if length + prefix_bytes > key_limit:
        of_namespace = f", of which the namespace uses {prefix_bytes}" if prefix_bytes else ""
        return TooLarge(
            f"the key {short(key)} has {length:,} bytes{encoded}, "
            f"but the cluster's limit (--key-limit-bytes) is {key_limit:,}{of_namespace}"
        )
    if is_increment(op):
        return sum_too_large(key)
    return TooLarge(
        f"the value under {name.describe()} would be too large: the cluster's limit (--value-limit-bytes) is "
        f"{exact_size(value_limit)}"
    )


def out_of_memory(details: Any, source: int, shard_map: ShardMap) -> OutOfMemory:
    """Return the exception for a write that a node rejected for lack of memory or disk space, or for a quota."""
    if details == []:
        text = f"{shard_map.name_of(source)} rejects writes because its disk is nearly full"
        return OutOfMemory(text, used_bytes=0, limit_bytes=0, endpoint=shard_map.endpoint_of(source))
    if isinstance(details, list) and len(details) == 3:
        used, quota, namespace = details
        advice = "write less at once, delete keys," if used else "write less at once,"
        text = (
            f"the namespace {namespace!r} has no room for this write: it uses {used:,} bytes, and its quota is "
            f"{quota:,}; {advice} or raise the quota with "
            f"`zkv admin namespace set {shlex.quote(namespace)} --quota SIZE`"
        )
        endpoint = shard_map.endpoint_of(source)
        return OutOfMemory(text, used_bytes=used, limit_bytes=quota, namespace=namespace, endpoint=endpoint)
    used, limit = details if isinstance(details, list) and len(details) == 2 else (0, 0)
    return OutOfMemory(
        (
            f"{shard_map.name_of(source)} has no room for this write: its entries use {used:,} of {limit:,} bytes; "
            "delete keys, raise the limit with `zkv admin set --memory-limit` (and that of the node's container), or "
            "add a node if `zkv status` advises it"
        ),
        used_bytes=used,
        limit_bytes=limit,
        endpoint=shard_map.endpoint_of(source),
    )
