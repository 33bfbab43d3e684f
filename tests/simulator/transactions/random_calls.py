"""Draw random calls on the modelled keys."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final

from tests.simulator.transactions.model import JOB_STATES, VALUE, Claim, Key, ModelCall
from zkv.core.protocol.collections import STATES

HASH, DEQUE, SET, SORTED_SET, QUEUE, STREAM = KINDS = "hash", "deque", "set", "sorted set", "queue", "stream"
BLIND: Final = {
    HASH: ("put", "update"),
    DEQUE: ("append", "appendleft", "extend", "extendleft"),
    SET: ("add", "update"),
    SORTED_SET: ("add", "update"),
    QUEUE: ("put",),
    STREAM: ("add", "add_many"),
    VALUE: ("put",),
}
"""The methods that add something, and that a transaction buffers without reading, unless they are a set's."""
CHANGING: Final = {
    HASH: ("incr", "incr", "setdefault", "delete", "pop", "popitem", "put if"),
    DEQUE: (*("insert",) * 4, "put", "pop", "popleft", "pop_many", "popleft_many", "remove", "discard", "trim"),
    SET: ("discard", "remove", "pop", "pop_many"),
    SORTED_SET: (
        *("incr", "add if", "update if") * 2,
        *("remove", "remove_by_rank", "remove_by_score", "remove_by_member", "pop_min", "pop_max"),
    ),
    QUEUE: (*("take", "take", "release", "extend") * 2, "revive", "done", "add", "cancel"),
    STREAM: ("trim", "add"),
    VALUE: (
        *("incr", "incr", "incr_present", "put", "delete", "getset") * 2,
        *("incr_integer", "store", "store", "store", "store", "append"),
    ),
}
"""The other methods that write. A name that ends in " if" stands for a method of `BLIND` with conditions."""
READING: Final = {
    HASH: ("get", "mget", "contains", "copy", "copy", "length"),
    DEQUE: ("get", "get", "get", "index", "count", "length"),
    SET: ("contains", "contains_many", "copy", "length"),
    SORTED_SET: (
        *("score", "contains", "top", "count", "count_by_member", "length"),
        *("rank", "range_by_rank", "range_by_rank", "range_by_score", "range_by_member") * 2,
    ),
    QUEUE: ("counts", "counts", "dead", "dead", "page", "jobs", "length", "get", "get"),
    STREAM: ("read", "read", "length"),
    VALUE: ("get", "get", "entry", "exists", "kind", "expires"),
}
HIDE_MS: Final = (0, 5, 20, 20, 400)
"""How long a job is hidden or delayed. Most times are short, so that workers lose claims."""
_CONDITIONS: Final = (
    *("if_absent", "if_present", "if_greater", "if_less"),
    *("if_present if_greater", "if_present if_less"),
)


class RandomCalls:
    """Draws the arguments of calls from small sets, so that calls meet each other's items."""

    def __init__(self, rng: random.Random, padding: str, ttls_ms: Sequence[int]) -> None:
        self._rng = rng
        self._padding = padding
        self._ttls_ms = ttls_ms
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
            SET: self._for_set,
            SORTED_SET: self._for_sorted_set,
            QUEUE: self._for_queue,
            STREAM: self._for_stream,
            VALUE: self._for_value,
        }[kind]
        name = method.removesuffix(" if")
        call = ModelCall(key, kind, name, tuple(draw(key, name)), self._options(kind, method))
        if kind == DEQUE and name.endswith("_many") and call.arguments == (1,):
            call = ModelCall(key, kind, "_pop_text", (), {"left": name == "popleft_many"})
        if (kind, name) == (HASH, "incr") and call.arguments[1] < 0:
            call.options["as_integer"] = True
        if kind not in (QUEUE, STREAM, VALUE) and self._rng.random() < 0.2:
            call.ttl_ms = self._rng.choice(self._ttls_ms)
        return call

    def record_result(self, call: ModelCall) -> None:
        """Keep the claims that a call has returned, for later calls."""
        if call.method in ("take", "dead") and isinstance(call.result, list):
            self._claims[call.key].extend((name, claim) for name, claim, *_ in call.result)

    def _options(self, kind: str, method: str) -> dict[str, Any]:
        rng = self._rng
        options = dict[str, Any]()
        if kind in (DEQUE, STREAM) and method in (*BLIND[kind], "insert"):
            options["maxlen"] = rng.choice((None, None, self._size, self._size, rng.randrange(4)))
        if (
            method.startswith("range_by")
            or method in ("rank", "remove_by_rank")
            or (kind, method) == (DEQUE, "discard")
        ):
            options["reverse"] = rng.random() < 0.5
        if (kind, method) == (STREAM, "read"):
            options.update(limit=rng.choice((None, None, 0, 1, 2)), reverse=rng.random() < 0.5)
        if method in ("range_by_score", "range_by_member"):
            options.update(limit=rng.choice((None, None, 0, 1, 2)), offset=rng.choice((0, 0, 1, 2)))
        if method.endswith(("by_score", "by_member")) or (kind, method) == (SORTED_SET, "count"):
            options.update(exclude_low=rng.random() < 0.4, exclude_high=rng.random() < 0.4)
        if method.endswith(" if"):
            options = dict.fromkeys(("if_absent" if kind == HASH else rng.choice(_CONDITIONS)).split(), True)
        if method == "update if":
            options = rng.choice((options, options | {"count_changed": True}, {"count_changed": True}))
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
            case "mget":
                return [self._several(name)]
        return ()

    def _for_deque(self, key: Key, method: str) -> Sequence[Any]:
        def common() -> int | bytes:
            return self._rng.choice((0, f"{self._padding}0".encode()))

        def value() -> int | bytes | tuple[int]:
            chance = self._rng.random()
            chosen = common() if chance < 0.4 else self._value()
            return (chosen,) if chance > 0.8 and isinstance(chosen, int) else chosen  # `_pop_text` refuses a tuple

        match method:
            case "append" | "appendleft":
                return [value()]
            case "extend" | "extendleft":
                return [self._several(value)]
            case "put" | "insert":
                return self._index(), value()
            case "count" | "remove":
                return [common()]
            case "index":
                return common(), self._bound(), self._bound()
            case "discard":
                return common(), self._rng.choice((None, 0, 1, 1, 2))
            case "trim":
                return self._bound(), self._bound()
            case "pop_many" | "popleft_many":
                return [self._rng.randint(1, 3)]
            case "get" if self._rng.random() < 0.3:
                return [self._index()]
            case "get":
                return [slice(self._bound(), self._bound(), self._rng.choice((None, None, 2, -1, -2)))]
        return ()

    def _member(self) -> str:
        return f"m{self._rng.randrange(self._size)}"

    def _for_set(self, key: Key, method: str) -> Sequence[Any]:
        match method:
            case "add" | "remove" | "contains":
                return [self._member()]
            case "update" | "contains_many":
                return [self._several(self._member)]
            case "discard":
                return self._several(self._member)
            case "pop_many":
                return [self._rng.randint(1, 3)]
        return ()

    def _for_sorted_set(self, key: Key, method: str) -> Sequence[Any]:
        member = self._member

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
            case "pop_min" | "pop_max":
                return [self._rng.randint(1, 3)]
            case "range_by_member" | "remove_by_member" | "count_by_member":
                return [None if self._rng.random() < 0.3 else bound for bound in sorted((member(), member()))]
            case "range_by_rank" | "remove_by_rank":
                return self._bound(), self._bound()
            case "range_by_score" | "remove_by_score" | "count":
                return [None if self._rng.random() < 0.3 else score() + margin for margin in (-1, 1)]
        return ()

    def _for_queue(self, key: Key, method: str) -> Sequence[Any]:
        rng = self._rng
        known = list(self._claims[key]) or [(b"unknown", 1)]
        claims = known[-1:] if rng.random() < 0.6 else rng.choices(known, k=2)

        def used_id() -> bytes:
            return rng.choice([*self._job_ids[key], known[-1][0]])

        def job(reused_share: float = 0.15) -> list[Any]:
            is_reused = self._job_ids[key] and rng.random() < reused_share
            name = rng.choice(self._job_ids[key]) if is_reused else b"%d" % next(self._numbers)
            self._job_ids[key].append(name)
            delay_ms = rng.choice((0, rng.choice(HIDE_MS)))
            is_migrated = rng.random() < 0.1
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
                return claims, rng.choice((0, rng.choice(HIDE_MS))), rng.random() < 0.5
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

    def _for_stream(self, key: Key, method: str) -> Sequence[Any]:
        match method:
            case "add":
                return [self._value()]
            case "add_many":
                return [self._several(self._value)]
            case "trim":
                return [self._rng.randrange(4)]
        return ()

    def _for_value(self, key: Key, method: str) -> Sequence[Any]:
        match method:
            case "put" | "getset":
                return next(self._numbers), self._rng.choice(self._ttls_ms)
            case "store":
                ttl_ms = self._rng.choice((None, None, self._rng.choice(self._ttls_ms)))
                return next(self._numbers), ttl_ms, self._rng.choice(("", "", "if_absent", "if_present", "if_version"))
            case "append":
                return [f"{self._padding}{next(self._numbers)}".encode()]  # a str would count as a token
            case "touch":
                return [self._rng.choice(self._ttls_ms)]
            case "incr":
                return self._rng.choice((1, -2, 0.5)), self._rng.choice((0, self._rng.choice(self._ttls_ms)))
            case "incr_present" | "incr_integer":
                return [self._rng.choice((1, -2))]
        return ()
