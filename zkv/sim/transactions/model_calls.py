"""Run the calls of the model with the production client's code."""

from __future__ import annotations

from math import inf
from typing import Any, Final

from zkv.client.arguments import checked_key, keeping_ttl, put_condition
from zkv.client.collections.calls import CollectionCalls
from zkv.client.collections.deques import DequeOperations
from zkv.client.collections.hashes import HashOperations
from zkv.client.collections.sets import SetOperations
from zkv.client.collections.sorted_sets import SortedSetOperations
from zkv.client.pipelines import PipelineOperations
from zkv.client.plans import Handle, One, Procedure
from zkv.client.ranges import checked_interval, checked_limit, read_range
from zkv.client.streams.ids import StreamEntry, StreamId, packed_new_id
from zkv.client.streams.stream import StreamOperations
from zkv.client.transactions.interface import TransactionOperations
from zkv.client.translate import check_status, kind_name
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.node.collections import job_lines
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.sim.processes import MANAGER_PID
from zkv.sim.transactions.interpreter import DEFAULT_TIMEOUT_S
from zkv.sim.transactions.model import JOB_STATES, NO_RESULT, RANGE, VALUE, ModelCall
from zkv.sim.transactions.random_calls import BLIND, DEQUE, HASH, QUEUE, SET, SORTED_SET, STREAM
from zkv.values import TYPED

_CLASSES: Final = {
    HASH: HashOperations,
    DEQUE: DequeOperations,
    SET: SetOperations,
    SORTED_SET: SortedSetOperations,
    STREAM: StreamOperations,
}
_LINES: Final = dict(
    zip(JOB_STATES, (job_lines.DELAYED, job_lines.LAST, job_lines.READY, job_lines.TAKEN), strict=True)
)
_PLAIN_OPS: Final = {
    "get": operations.GET,
    "exists": operations.EXISTS,
    "ttl": operations.TTL,
    "put": operations.PUT,
    "delete": operations.DELETE,
    "touch": operations.TOUCH,
    "incr": operations.INCR,
    "append": operations.APPEND,
    "entry": operations.GET,
    "expires": operations.TTL,
    "kind": operations.KIND,
}


class _Client(CollectionCalls):
    """All that a collection or a pipeline needs of a client."""

    namespace: str | None = None
    manager, timeout_s, _codec = MANAGER_PID, DEFAULT_TIMEOUT_S, TYPED
    _numbers, _ack = TYPED, wire.ACK_DEFAULT


class _SharingClient(_Client):
    """A client that knows that the cluster serves shared waits."""

    def _shares_waits(self) -> bool:
        return True


CLIENT: Final = _Client()
SHARING_CLIENT: Final = _SharingClient()


def perform(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    """Run a call in `tx` or else outside a transaction, and return its result in the form that the model uses."""
    if call.kind == RANGE:
        return (yield from _range(call, tx))
    if call.kind == VALUE:
        return (yield _plain_plan(call)) if tx is None else (yield from _on_key(call, tx))
    if call.kind == QUEUE:
        return (yield from _on_queue(call, tx))
    if call.method == "add_next":
        return (yield from _add_next(call, tx))
    kind, (of_handle, options) = _CLASSES[call.kind], _split_options(call)
    call.is_buffered = tx is not None and call.method in BLIND[call.kind] and call.kind != SET and not options
    plan = getattr(kind, call.method).plan(kind(tx or CLIENT, call.key, **of_handle), *call.arguments, **options)
    return modelled((yield plan) if isinstance(plan, One) else (yield from plan))


def enqueue(call: ModelCall, pipeline: PipelineOperations) -> Handle[Any]:
    """Queue a call on a value or on a collection other than a queue."""
    if call.kind == VALUE:
        return pipeline._enqueue(_plain_plan(call))
    of_handle, options = _split_options(call)
    collection = getattr(pipeline, call.kind.replace(" ", "_"))(call.key, **of_handle)
    handle: Handle[Any] = getattr(collection, call.method)(*call.arguments, **options)
    return handle


def modelled(result: Any) -> Any:
    """Return the result of a method of a collection in the form that the model uses."""
    if isinstance(result, StreamId | StreamEntry):
        return result.value if isinstance(result, StreamEntry) else True
    if isinstance(result, list) and result and isinstance(result[0], StreamId | StreamEntry):
        return list(map(modelled, result))
    return list(result.items()) if isinstance(result, dict) else result


def _split_options(call: ModelCall) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options of a call's handle, and those of its method."""
    options, of_handle = call.options.copy(), {"ttl_s": call.ttl_ms / 1000} if call.ttl_ms else {}
    if "maxlen" in options:
        of_handle["maxlen"] = options.pop("maxlen")
    return of_handle, options


def _add_next(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    stream = StreamOperations(tx or CLIENT, call.key)
    milliseconds, _ = (yield from stream._last_id_steps()).split("-")
    return modelled((yield from stream._add_one([(packed_new_id(f"{milliseconds}-*"), *call.arguments)])))


def _on_queue(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    arguments = [_LINES[call.arguments[0]]] if call.method == "page" else call.arguments
    is_blind = tx is not None and call.method not in ("length", "add")
    verb = f"queue.{call.method}", *arguments
    result = yield from (tx or CLIENT)._call_collection(checked_key(call.key), verb, is_blind=is_blind)
    if is_blind and call.method == "done":
        return [True] * len(arguments[0])  # otherwise the transaction must fail
    return None if call.method == "clear" else result[0] if call.method in ("page", "jobs") else result


def _on_key(call: ModelCall, tx: TransactionOperations) -> Procedure[Any]:
    def run(method: str, *arguments: Any) -> Procedure[Any]:
        return (yield from getattr(TransactionOperations, method).plan(tx, call.key, *arguments))

    words: tuple[Any, ...] = call.method, *call.arguments
    match words:
        case "put", value, ttl_ms:
            return tx._put(call.key, value, ttl_ms / 1000 or None)
        case ("delete",):
            return tx._delete(call.key)
        case "store", value, ttl_ms, condition:
            ttl_s = ttl_ms / 1000 if ttl_ms else None
            plan = tx._put(call.key, value, ttl_s, keep_ttl=ttl_ms is None, **_conditions(condition))
            return plan is None or (yield from plan)
        case "touch", ttl_ms:
            return (yield from run("touch", ttl_ms / 1000) if ttl_ms else run("persist"))
        case ("expires",):  # the time that is left depends on when it is read, and not on the moment of the commit
            left_s = yield from run("ttl")
            return None if left_s is None else left_s < inf
        case ("entry",):
            entry = yield from run("entry")
            return entry and entry.value
    return (yield from run(*words))


def _conditions(name: str) -> dict[str, Any]:
    """Return the arguments of a put that has the condition `name`."""
    return {
        "if_absent": name == "if_absent",
        "if_present": name == "if_present",
        "if_version": 0 if name == "if_version" else None,
    }


def _plain_plan(call: ModelCall) -> One[Any]:
    def finish(reply: OpResult, shard_map: ShardMap) -> Any:
        check_status(reply, call.key, shard_map)
        if call.method in ("touch", "store"):
            return not reply.status
        if call.method in ("put", "delete") or reply.value is None:
            return None
        if call.method == "expires":
            return reply.value != operations.NO_EXPIRY
        return kind_name(reply.value) if call.method == "kind" else TYPED.decode(reply.value)

    if call.method == "store":
        value, ttl_ms, condition = call.arguments
        op, operand = put_condition(**_conditions(condition))
        op = keeping_ttl(op, None) if ttl_ms is None else op
        return One(op, checked_key(call.key), finish, value=value, operand=operand, ttl_ms=ttl_ms or 0)
    plan = One(_PLAIN_OPS[call.method], checked_key(call.key), finish)
    if call.method in ("put", "incr", "append"):
        plan.value = call.arguments[0]
    if call.method in ("put", "touch"):
        plan.ttl_ms = call.arguments[-1]
    return plan


def _range(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    (prefix,), options = call.arguments, call.options
    if tx is not None:
        procedure: Any = TransactionOperations.range.plan(tx, prefix, **options)
        entries = yield from procedure
    else:
        interval, limit = checked_interval(prefix, options["start"], options["stop"]), checked_limit(options["limit"])
        found = yield from read_range(interval, limit, None, reverse=options["reverse"])
        if found.requests > 1:
            return NO_RESULT  # several pages need not show one moment
        entries = [row.decoded(TYPED) for row in found.rows]
    return [(entry.key, entry.value) for entry in entries]
