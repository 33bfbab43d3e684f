"""Draw random calls for the model, and run them with the production client's code."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import count
from math import inf
from typing import Any, Final

from zkv.client.arguments import checked_key, keeping_ttl, put_condition
from zkv.client.collections.calls import CollectionCalls
from zkv.client.collections.deques import DequeOperations
from zkv.client.collections.hashes import HashOperations
from zkv.client.collections.sorted_sets import SortedSetOperations
from zkv.client.plans import One, Procedure
from zkv.client.ranges import checked_interval, checked_limit, read_range
from zkv.client.transactions.interface import TransactionOperations
from zkv.client.translate import check_status, kind_name
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.node.collections import job_lines
from zkv.core.protocol.collections import STATES
from zkv.core.shardmap import ShardMap
from zkv.sim.processes import MANAGER_PID
from zkv.sim.transactions.interpreter import DEFAULT_TIMEOUT_S
from zkv.sim.transactions.model import JOB_STATES, NO_RESULT, RANGE, VALUE, Claim, Key, ModelCall
from zkv.values import TYPED

HASH, DEQUE, SORTED_SET, QUEUE = KINDS = "hash", "deque", "sorted set", "queue"
BLIND: Final = {
    HASH: ("put", "update"),
    DEQUE: ("append", "appendleft", "extend", "extendleft"),
    SORTED_SET: ("add", "update"),
    QUEUE: ("put",),
    VALUE: ("put",),
}
"""The methods that add something, and that a transaction buffers without reading."""
CHANGING: Final = {
    HASH: ("incr", "incr", "setdefault", "delete", "pop", "popitem"),
    DEQUE: ("put", "pop", "popleft"),
    SORTED_SET: ("incr", "incr", "remove", "remove_by_rank", "remove_by_score"),
    QUEUE: (*("take", "take", "release", "extend") * 2, "revive", "done", "add", "cancel"),
    VALUE: (*("incr",) * 5, "put", "put", "delete", "delete", "store", "store", "store", "append"),
}
READING: Final = {
    HASH: ("get", "contains", "copy", "copy", "length"),
    DEQUE: ("get", "get", "get", "length"),
    SORTED_SET: (
        *("score", "contains", "top", "count", "length"),
        *("rank", "range_by_rank", "range_by_rank", "range_by_score") * 2,
    ),
    QUEUE: ("counts", "counts", "dead", "dead", "page", "jobs", "length", "get", "get"),
    VALUE: ("get", "get", "entry", "exists", "kind", "expires"),
}
HIDE_MS: Final = (0, 5, 20, 20, 400)
"""How long a job is hidden or delayed. Most times are short, so that workers lose claims."""
_CLASSES: Final = {HASH: HashOperations, DEQUE: DequeOperations, SORTED_SET: SortedSetOperations}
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
    """All that a collection needs of a client."""

    namespace: str | None = None
    manager, timeout_s, _codec = MANAGER_PID, DEFAULT_TIMEOUT_S, TYPED


CLIENT: Final = _Client()


class RandomCalls:
    """Draws the arguments of calls from small sets, so that calls meet each other's items."""

    def __init__(self, rng: random.Random, padding: str, ttls_ms: Sequence[int]) -> None:
        self._rng, self._padding, self._ttls_ms = rng, padding, ttls_ms
        self._size = rng.choice((3, 6, 6, 10))
        """The number of different fields and members."""
        self._numbers = count(1)
        self._claims: dict[Key, deque[Claim]] = defaultdict(lambda: deque(maxlen=3))
        """The latest claims that clients have received for each queue. Some are no longer current."""
        self._job_ids: dict[Key, deque[bytes]] = defaultdict(lambda: deque(maxlen=5))
        """The ids of the jobs that were put last."""

    def draw(self, key: Key, kind: str, method: str) -> ModelCall:
        """Return a call of `method` with random arguments."""
        draw: Callable[[Key, str], Sequence[Any]] = {
            HASH: self._for_hash,
            DEQUE: self._for_deque,
            SORTED_SET: self._for_sorted_set,
            QUEUE: self._for_queue,
            VALUE: self._for_value,
        }[kind]
        return ModelCall(key, kind, method, tuple(draw(key, method)), self._options(kind, method))

    def record_result(self, call: ModelCall) -> None:
        """Keep the claims that a call has returned, for later calls."""
        if call.method in ("take", "dead") and isinstance(call.result, list):
            self._claims[call.key].extend((name, claim) for name, claim, *_ in call.result)

    def _options(self, kind: str, method: str) -> dict[str, Any]:
        rng, options = self._rng, dict[str, Any]()
        if kind == DEQUE and method in BLIND[DEQUE]:
            options["maxlen"] = rng.choice((None, None, self._size, self._size, rng.randrange(4)))
        if method in ("rank", "range_by_rank", "range_by_score", "remove_by_rank"):
            options["reverse"] = rng.random() < 0.5
        if method == "range_by_score":
            options["limit"] = rng.choice((None, None, 0, 1, 2))
        return options

    def _value(self) -> int | bytes:
        number = next(self._numbers)
        return number if self._rng.random() < 0.7 else f"{self._padding}{number}".encode()

    def _index(self) -> int:
        return self._rng.choice((0, 1, 1, 2, 3, -1, -1, -2, -3, self._size, -self._size))

    def _bound(self) -> int | None:
        return None if self._rng.random() < 0.35 else self._index()

    def _several(self, draw: Callable[[], Any]) -> list[Any]:
        return [draw() for _ in range(self._rng.choice((1, 2, 3, 5)))]

    def _for_hash(self, key: Key, method: str) -> Sequence[Any]:
        def name() -> int:
            return self._rng.randrange(self._size) - 1

        match method:
            case "get" | "contains" | "pop":
                return [name()]
            case "put" | "setdefault":
                return name(), self._value()
            case "update":
                return [{name(): value for value in self._several(self._value)}]
            case "incr":
                return name(), self._rng.choice((1, -2, 0.5))
            case "delete":
                return self._several(name)
        return ()

    def _for_deque(self, key: Key, method: str) -> Sequence[Any]:
        match method:
            case "append" | "appendleft":
                return [self._value()]
            case "extend" | "extendleft":
                return [self._several(self._value)]
            case "put":
                return self._index(), self._value()
            case "get" if self._rng.random() < 0.3:
                return [self._index()]
            case "get":
                return [slice(self._bound(), self._bound(), self._rng.choice((None, None, 2, -1, -2)))]
        return ()

    def _for_sorted_set(self, key: Key, method: str) -> Sequence[Any]:
        def member() -> str:
            return f"m{self._rng.randrange(self._size)}"

        def score() -> float:
            return self._rng.choice((-1.5, -1, 0, 1, 1, 2, 2.5, 3))

        match method:
            case "score" | "contains" | "rank":
                return [member()]
            case "add" | "incr":
                return member(), score()
            case "update":
                return [{name: score() for name in self._several(member)}]
            case "remove":
                return self._several(member)
            case "top":
                return [self._rng.randrange(4)]
            case "range_by_rank" | "remove_by_rank":
                return self._bound(), self._bound()
            case "range_by_score" | "remove_by_score" | "count":
                return [None if self._rng.random() < 0.3 else score() + margin for margin in (-1, 1)]
        return ()

    def _for_queue(self, key: Key, method: str) -> Sequence[Any]:
        rng, known = self._rng, list(self._claims[key]) or [(b"unknown", 1)]
        claims = known[-1:] if rng.random() < 0.6 else rng.choices(known, k=2)

        def used_id() -> bytes:
            return rng.choice([*self._job_ids[key], known[-1][0]])

        def job(reused_share: float = 0.15) -> list[Any]:
            is_reused = self._job_ids[key] and rng.random() < reused_share
            name = rng.choice(self._job_ids[key]) if is_reused else b"%d" % next(self._numbers)
            self._job_ids[key].append(name)
            delay_ms, is_migrated = rng.choice((0, rng.choice(HIDE_MS))), rng.random() < 0.1
            return [name, self._value(), rng.choice((0, 0, 1, -100, 100)), delay_ms, int(is_migrated), is_migrated]

        match method:
            case "put":
                return [[job() for _ in range(rng.choice((1, 1, 2)))]]
            case "add":
                return job(0.6)[:4]
            case "get" | "cancel":
                return [used_id()]
            case "take":
                return rng.choice((1, 1, 3)), rng.choice(HIDE_MS), rng.choice((None, 1, 2, 2, 3))
            case "extend":
                return claims, rng.choice(HIDE_MS), rng.random() < 0.5
            case "release":
                return [(*claim, rng.choice((0, rng.choice(HIDE_MS)))) for claim in claims], rng.random() < 0.5
            case "revive":
                return [claims]
            case "done":
                return claims, rng.random() < 0.5
            case "dead":
                return rng.choice((0, 0, 1, 2)), rng.choice((1, 5))
            case "page":
                return [rng.choice(JOB_STATES)]
            case "jobs":
                return rng.choice(range(len(STATES))), b"", 5
        return ()

    def _for_value(self, key: Key, method: str) -> Sequence[Any]:
        match method:
            case "put":
                return next(self._numbers), self._rng.choice(self._ttls_ms)
            case "store":
                ttl_ms = self._rng.choice((None, None, self._rng.choice(self._ttls_ms)))
                return next(self._numbers), ttl_ms, self._rng.choice(("", "", "if_absent", "if_present", "if_version"))
            case "append":
                return [f"{self._padding}{next(self._numbers)}".encode()]  # a str would count as a token
            case "touch":
                return [self._rng.choice(self._ttls_ms)]
            case "incr":
                return [self._rng.choice((1, -2, 0.5))]
        return ()


def perform(call: ModelCall, tx: TransactionOperations | None) -> Procedure[Any]:
    """Run a call in `tx` or else outside a transaction, and return its result in the form that the model uses."""
    if call.kind == RANGE:
        return (yield from _range(call, tx))
    if call.kind == VALUE:
        return (yield _plain_plan(call)) if tx is None else (yield from _on_key(call, tx))
    if call.kind == QUEUE:
        return (yield from _on_queue(call, tx))
    call.is_buffered = tx is not None and call.method in BLIND[call.kind]
    options, kind = call.options.copy(), _CLASSES[call.kind]
    collection = kind(tx or CLIENT, call.key, *([options.pop("maxlen")] if "maxlen" in options else []))
    plan = getattr(kind, call.method).plan(collection, *call.arguments, **options)
    result = (yield plan) if isinstance(plan, One) else (yield from plan)
    return list(result.items()) if isinstance(result, dict) else result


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
