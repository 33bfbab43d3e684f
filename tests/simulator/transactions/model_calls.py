"""Run the calls of the model with the production client's code."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from tests.simulator.processes import MANAGER_PID
from tests.simulator.transactions.interpreter import DEFAULT_TIMEOUT_S
from tests.simulator.transactions.model import JOB_STATES, NO_RESULT, RANGE, VALUE, ModelCall
from tests.simulator.transactions.namespace import InNamespace
from tests.simulator.transactions.random_calls import BLIND, DEQUE, HASH, QUEUE, SET, SORTED_SET, STREAM
from zkv.client.arguments import checked_key
from zkv.client.collections.calls import CollectionCalls
from zkv.client.collections.deques import AsStored, DequeOperations
from zkv.client.collections.hashes import HashOperations
from zkv.client.collections.sets import SetOperations
from zkv.client.collections.sorted_sets import SortedSetOperations
from zkv.client.operations import KeyOperations
from zkv.client.pipelines import PipelineOperations
from zkv.client.plans import Handle, One, Procedure
from zkv.client.scans.ranges import checked_interval, checked_limit, decoded_rows, read_range
from zkv.client.streams.ids import StreamEntry, StreamId, packed_new_id
from zkv.client.streams.stream import StreamOperations
from zkv.client.transactions.interface import TransactionOperations
from zkv.core import operations
from zkv.core.node.collections.queues import job_lines
from zkv.core.protocol import wire
from zkv.values import TYPED

_CLASSES: Final = {
    HASH: HashOperations,
    DEQUE: DequeOperations,
    SET: SetOperations,
    SORTED_SET: SortedSetOperations,
    STREAM: StreamOperations,
}
_VERBS_WITH_CAUSES: Final = {
    "dead": "queue.dead_with_causes",
    "get": "queue.get_with_cause",
    "jobs": "queue.jobs_with_causes",
    "page": "queue.page_with_causes",
    "take": "queue.take_with_causes",
}
_LINES: Final = dict(
    zip(JOB_STATES, (job_lines.DELAYED, job_lines.LAST, job_lines.READY, job_lines.TAKEN), strict=True)
)


class _Client(InNamespace, KeyOperations, CollectionCalls):
    """All that a collection or a pipeline needs of a client."""

    manager = MANAGER_PID
    timeout_s = DEFAULT_TIMEOUT_S
    _codec = TYPED
    _numbers = TYPED
    _ack = wire.ACK_DEFAULT
    _read = operations.GET


class _SharingClient(_Client):
    """A client that knows that the cluster serves shared waits."""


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
    kind = _CLASSES[call.kind]
    (of_handle, options) = _split_options(call)
    may_buffer = tx is not None and (call.kind == STREAM or not tx._evaluates_writes)
    is_blind = may_buffer and call.method in BLIND[call.kind]
    call.is_buffered = is_blind and call.kind != SET and not options
    plan = getattr(kind, call.method).plan(kind(tx or CLIENT, call.key, **of_handle), *call.arguments, **options)
    return modelled((yield plan) if isinstance(plan, One) else (yield from plan))


def enqueue(call: ModelCall, pipeline: PipelineOperations) -> Handle[Any]:
    """Queue a call on a value or on a collection other than a queue."""
    if call.kind == VALUE:
        return pipeline._enqueue(_plain_plan(call))
    of_handle, options = _split_options(call)
    collection = getattr(pipeline, call.kind.replace(" ", "_"))(call.key, **of_handle)
    arguments = list(call.arguments)
    if call.kind == DEQUE and call.method in ("index", "remove", "discard"):
        arguments[0] = AsStored(arguments[0])  # a pipeline accepts only the searches that the gateway makes
    handle: Handle[Any] = getattr(collection, call.method)(*arguments, **options)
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
    options = call.options.copy()
    of_handle = {"ttl_s": call.ttl_ms / 1000} if call.ttl_ms else {}
    if "maxlen" in options:
        of_handle["maxlen"] = options.pop("maxlen")
    return of_handle, options


def _add_next(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    assert tx is not None
    stream = StreamOperations(tx, call.key)
    milliseconds, _ = (yield from stream._last_id_steps()).split("-")
    return modelled((yield from stream._add_one([(packed_new_id(f"{milliseconds}-*"), call.arguments[0])])))


def _on_queue(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    arguments = [_LINES[call.arguments[0]]] if call.method == "page" else call.arguments
    is_blind = tx is not None and call.method not in ("length", "add")
    verb = _VERBS_WITH_CAUSES.get(call.method, f"queue.{call.method}"), *arguments
    if call.method == "release":
        verb = "queue.release_with_cause", *arguments, b"failed"
    result = yield from (tx or CLIENT)._call_collection(checked_key(call.key), verb, is_blind=is_blind)
    if is_blind and call.method == "done":
        return [True] * len(arguments[0])  # otherwise the transaction must fail
    if call.method == "clear":
        return None
    if call.method in _VERBS_WITH_CAUSES:
        return _without_causes(call.method, result)
    return result


def _without_causes(method: str, result: Any) -> Any:
    """Return the jobs of a result without their last fields, the causes of failures, which the model does not keep."""
    if method == "get":
        return None if result is None else result[:-1]
    rows = result[0] if method in ("page", "jobs") else result
    return [row[:-1] for row in rows]


def _on_key(call: ModelCall, tx: TransactionOperations) -> Procedure[Any]:
    method, arguments, options = _key_method(call)
    if method not in ("put", "delete"):
        steps = tx._steps(getattr(TransactionOperations, method).plan(tx, call.key, *arguments, **options))
        return _key_result(call, (yield from steps))
    conditional = tx._buffer(getattr(KeyOperations, method).plan(tx, call.key, *arguments, **options))
    return _key_result(call, conditional is None or (yield from conditional))


def _plain_plan(call: ModelCall) -> One[Any]:
    method, arguments, options = _key_method(call)
    plan: One[Any] = getattr(KeyOperations, method).plan(CLIENT, call.key, *arguments, **options)
    finish = plan.finish
    plan.finish = lambda reply, shard_map: _key_result(call, finish(reply, shard_map))
    return plan


def _key_method(call: ModelCall) -> tuple[str, Sequence[Any], dict[str, Any]]:
    """Return the method of `KeyOperations` that makes a call, its arguments after the key, and its options."""
    words: tuple[Any, ...] = call.method, *call.arguments
    match words:
        case ("put" | "getset") as method, value, ttl_ms:
            return method, [value], {"ttl_s": ttl_ms / 1000 or None}
        case "store", value, ttl_ms, condition:
            expiry = {"keep_ttl": True} if ttl_ms is None else {"ttl_s": ttl_ms / 1000 or None}
            if condition == "if_version" and ttl_ms is not None:
                return "cas", [value], expiry | {"version": 0}
            if not condition:
                return "put", [value], expiry
            return "put", [value], expiry | {condition: 0 if condition == "if_version" else True}
        case "incr", by, ttl_ms:
            return "incr", [by], {"ttl_s": ttl_ms / 1000 or None}
        case "incr_present", by:
            return "incr", [by], {"if_present": True}
        case "incr_integer", by:
            return "incr", [by], {"as_integer": True}
        case "touch", ttl_ms:
            return ("touch", [ttl_ms / 1000], {}) if ttl_ms else ("persist", [], {})
        case ("expires",):
            return "ttl", [], {}
    return call.method, call.arguments, {}


def _key_result(call: ModelCall, result: Any) -> Any:
    """Return the result of a method of `KeyOperations` in the form that the model uses."""
    if call.method in ("touch", "store"):
        return bool(result)
    if call.method in ("put", "delete") or result is None:
        return None
    if call.method == "expires":  # the time that is left depends on when it is read, and not on the moment of a commit
        return result < inf
    if call.method == "ttl":
        return round(1000 * result) if result < inf else operations.NO_EXPIRY
    return result.value if call.method == "entry" else result


def _range(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    (prefix,) = call.arguments
    options = call.options
    if tx is not None:
        entries = yield from tx._steps(TransactionOperations.range.plan(tx, prefix, **options))
    else:
        interval = checked_interval(prefix, options["start"], options["stop"])
        limit = checked_limit(options["limit"])
        found = yield from read_range(interval, limit, None, reverse=options["reverse"])
        if found.requests > 1:
            return NO_RESULT  # several pages need not show one moment
        entries = decoded_rows(found.rows, TYPED)
    return [(entry.key, entry.value) for entry in entries]
