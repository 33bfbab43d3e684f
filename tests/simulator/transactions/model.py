"""A model of keys, collections, queues and ranges in plain Python. It shares no logic with the nodes.

`model_collections` has the other kinds. The methods of the queue follow its verbs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tests.simulator.transactions.model_collections import (
    READ_METHODS,
    CallContext,
    ModelCollection,
    ModelDeque,
    ModelHash,
    ModelSet,
    ModelSortedSet,
    ModelStream,
    integer_in,
    number_in,
)
from zkv.core.protocol.collections import STATES
from zkv.errors import ConditionFailed, LockLost, WrongType

Key = bytes | tuple[str, int]
Claim = tuple[bytes, int]
"""(id of a job, claim number)"""

VALUE: Final = "value"
"""The kind of the calls that work on a key as a whole."""
RANGE: Final = "range"
LACKING: Final = (KeyError, IndexError, ValueError)
"""The exceptions of a call that lacks an item, or room for one. The node has executed such a call."""
FAILURES: Final = (WrongType, LockLost, ConditionFailed)
"""The exceptions of a call that the node has rejected, together with its transaction."""
ERRORS: Final = (*LACKING, *FAILURES)
"""The exceptions that a call may raise because of what its key holds."""
NO_RESULT: Final = Ellipsis
JOB_STATES: Final = ("delayed", "last", "ready", "taken")
"""In the order in which a queue lists its jobs. A job in the state "last" has no attempts left."""


@dataclass
class ModelCall:
    """A call of a method, and what its client has received."""

    key: Key
    kind: str
    """`VALUE`, `RANGE`, or a key of `COLLECTIONS`."""
    method: str
    arguments: tuple[Any, ...] = ()
    options: dict[str, Any] = field(default_factory=dict)
    result: Any = NO_RESULT
    """The result, or the class of the exception."""
    is_buffered: bool = False
    """Whether a transaction has buffered it without reading, so that it returns None."""
    ttl_ms: int = 0
    """The TTL of the handle through which it uses a collection."""
    is_required: bool = False
    """Whether it is in an atomic pipeline, which fails if the call lacks an item or its condition does not hold."""

    @property
    def is_conditional(self) -> bool:
        """Whether the result False means that a condition did not hold."""
        return (
            bool(self.arguments[-1]) if self.method == "store" else any(name.startswith("if_") for name in self.options)
        )

    def __repr__(self) -> str:
        options = [f"{name}={value}" for name, value in self.options.items()]
        arguments = ", ".join([*map(repr, self.arguments), *options])
        handle = f"{self.key!r}, ttl_ms={self.ttl_ms}" if self.ttl_ms else repr(self.key)
        return " ".join(f"{self.kind}({handle}).{self.method}({arguments}) -> {self.result!r}".split())


class ModelJob(NamedTuple):
    """A job of a `ModelQueue`."""

    value: Any
    priority: int
    state: str
    due_ms: int
    tries: int
    claim: int


class ModelQueue(ModelCollection):
    """A dict from ids to jobs, in the order of their arrival.

    A job that is due counts as ready. Its state changes at the next `take`, and then no longer depends on any clock.
    """

    KIND = "queue"

    def _in_state(self, state: str) -> list[tuple[bytes, ModelJob]]:
        jobs = [(name, job) for name, job in self.items.items() if job.state == state]
        return sorted(jobs, key=lambda item: -item[1].priority if state == "ready" else item[1].due_ms)

    def _status(self, job: ModelJob) -> str:
        if job.state == "last":
            return "dead" if job.due_ms <= self.context.now_ms else "taken"
        return "ready" if job.due_ms <= self.context.now_ms else job.state

    def _delay_ms(self, job: ModelJob) -> int:
        return 0 if job.state == "ready" else max(0, job.due_ms - self.context.now_ms)

    def _change(self, name: bytes, **changes: Any) -> None:
        self.items[name] = self.items[name]._replace(**changes)

    def _for_held(self, claims: Iterable[Claim], change: Callable[..., Any]) -> list[bool]:
        """Call `change(id, job)` for each claim that is current, and return which were."""
        held = []
        for name, claim in claims:
            held.append(name in self.items and self.items[name].claim == claim)
            if held[-1]:
                change(name, self.items[name])
        return held

    def _deliveries(self, names: Iterable[bytes]) -> list[list[Any]]:
        return [[name, self.items[name].claim, self.items[name].tries, self.items[name].value] for name in names]

    def counts(self) -> list[int]:
        statuses = list(map(self._status, self.items.values()))
        return list(map(statuses.count, STATES))

    def dead(self, skipped: int, most: int) -> list[list[Any]]:
        names = [name for name, job in self._in_state("last") if self._status(job) == "dead"]
        return self._deliveries(names[skipped : skipped + most])

    def page(self, first_state: str) -> list[list[Any]]:
        """Return the jobs of the first state from `first_state` on that has any."""
        jobs = next(filter(None, map(self._in_state, JOB_STATES[JOB_STATES.index(first_state) :])), [])
        return [
            [name, job.value, job.priority, self._delay_ms(job), job.tries, job.state == "last"] for name, job in jobs
        ]

    def jobs(self, state: int, after: bytes, most: int) -> list[list[Any]]:
        """Return the first jobs that `counts` counts at the index `state`."""
        return [
            [name, job.value, job.priority, job.tries, job.due_ms - self.context.now_ms if job.due_ms else None]
            for line in ("ready", "delayed", "taken", "last")
            for name, job in self._in_state(line)
            if self._status(job) == STATES[state]
        ][:most]

    def get(self, name: bytes) -> list[Any] | None:
        job = self.items.get(name)
        if job is None:
            return None
        due_in_ms = job.due_ms - self.context.now_ms if job.due_ms else None
        return [STATES.index(self._status(job)), job.claim, job.value, job.priority, job.tries, due_in_ms]

    def add(self, name: bytes, value: Any, priority: int, delay_ms: int) -> bool:
        is_new = name not in self.items
        self.put([(name, value, priority, delay_ms, 0, False)])
        return is_new

    def cancel(self, name: bytes) -> int | None:
        if name not in self.items:
            return None
        status = self._status(self.items[name])
        if status != "taken":
            del self.items[name]
        return STATES.index(status)

    def put(self, jobs: Iterable[Sequence[Any]]) -> None:
        for name, value, priority, delay_ms, tries, is_last in jobs:
            if name not in self.items:
                if is_last:
                    state = "last"
                else:
                    state = "delayed" if delay_ms else "ready"
                due_ms = self.context.now_ms + delay_ms if delay_ms or not is_last else 0
                self.items[name] = ModelJob(value, priority, state, due_ms, tries, self.context.new_claim(name))

    def take(self, most: int, hide_ms: int, max_tries: int | None) -> list[list[Any]]:
        for name, job in self.items.items():
            if self._status(job) == "ready":
                self._change(name, state="ready")
        ready = self._in_state("ready")[:most]
        alone = [at for at, (_, job) in enumerate(ready) if job.tries and max_tries and job.tries + 1 >= max_tries]
        taken = dict(ready[: max(1, alone[0])] if alone else ready)
        for name, job in taken.items():
            state = "taken" if max_tries is None or job.tries + 1 < max_tries else "last"
            due_ms = self.context.now_ms + hide_ms
            claim = self.context.new_claim(name)
            self._change(name, state=state, due_ms=due_ms, tries=job.tries + 1, claim=claim)
        return self._deliveries(taken)

    def extend(self, claims: Iterable[Claim], hide_ms: int, at_least: bool) -> list[bool]:
        def hide(name: bytes, job: ModelJob) -> None:
            self._change(name, state="last" if job.state == "last" else "taken")
            if not at_least or job.due_ms < self.context.now_ms + hide_ms:
                self._change(name, due_ms=self.context.now_ms + hide_ms)

        return self._for_held(claims, hide)

    def release(self, claims: Iterable[Claim], delay_ms: int, is_unused: bool) -> list[bool]:
        def put_back(name: bytes, job: ModelJob) -> None:
            self._change(name, state="ready", due_ms=self.context.now_ms, claim=self.context.new_claim(name))
            if is_unused and job.tries:
                self._change(name, tries=job.tries - 1)
            if job.state == "last" and not is_unused:
                self._change(name, state="last", due_ms=0)
            elif delay_ms:
                self._change(name, state="delayed", due_ms=self.context.now_ms + delay_ms)

        return self._for_held(claims, put_back)

    def revive(self, claims: Iterable[Claim]) -> list[bool]:
        def reset(name: bytes, _: ModelJob) -> None:
            self._change(name, state="ready", due_ms=self.context.now_ms, tries=0, claim=self.context.new_claim(name))

        return self._for_held(claims, reset)

    def done(self, claims: Iterable[Claim], is_required: bool) -> list[bool]:
        held = self._for_held(claims, lambda name, _: self.items.pop(name))
        if is_required and not all(held):
            raise LockLost("a claim is not current")
        return held


COLLECTIONS: Final = {
    model.KIND: model for model in (ModelHash, ModelDeque, ModelSet, ModelSortedSet, ModelQueue, ModelStream)
}


class ModelEntry(NamedTuple):
    """What a key holds: a number, bytes, a collection that is not empty, or None. Calls never change it in place."""

    value: Any = None
    expires_ms: int = 0

    @property
    def listed(self) -> Any:
        """The value as a range shows it."""
        return (self.value.KIND, self.value.length()) if isinstance(self.value, ModelCollection) else self.value


def evaluate(entries: dict[Key, ModelEntry], call: ModelCall, context: CallContext) -> Any:
    """Apply a call to `entries`, and return its result. If it raises one of `ERRORS`, return that class instead."""
    if call.kind == RANGE:
        return _range(entries, *call.arguments, **call.options)
    try:
        entry, result = (_on_key if call.kind == VALUE else _on_collection)(entries[call.key], call, context)
    except FAILURES as error:
        return type(error)
    is_unmet = result is False and call.is_conditional
    if call.is_required and (result in LACKING or is_unmet):
        return ConditionFailed
    entries[call.key] = entry
    return None if call.is_buffered else result


def _range(
    entries: dict[Key, ModelEntry], prefix: tuple[str], *, start: int, stop: int, reverse: bool, limit: int | None
) -> list[tuple[Key, Any]]:
    keys: list[Key] = [(*prefix, number) for number in sorted(range(start, stop), reverse=reverse)]
    return [(key, entries[key].listed) for key in keys if entries.get(key, ModelEntry()).value is not None][:limit]


def _on_collection(entry: ModelEntry, call: ModelCall, context: CallContext) -> tuple[ModelEntry, Any]:
    model = COLLECTIONS[call.kind]
    if entry.value is not None and not isinstance(entry.value, model):
        raise WrongType("another kind")
    collection = model(model.EMPTY() if entry.value is None else entry.value.items.copy(), context)
    try:
        result = getattr(collection, call.method)(*call.arguments, **call.options)
    except LACKING as error:
        result = type(error)
    expires_ms = context.now_ms + call.ttl_ms if call.ttl_ms and call.method not in READ_METHODS else entry.expires_ms
    return ModelEntry(collection, expires_ms) if collection.items else ModelEntry(), result


def _on_key(entry: ModelEntry, call: ModelCall, context: CallContext) -> tuple[ModelEntry, Any]:
    exists = entry.value is not None
    words: tuple[Any, ...] = call.method, *call.arguments
    match words:
        case ("get",) | ("entry",):
            if isinstance(entry.value, ModelCollection):
                raise WrongType("a collection")
            return entry, entry.value
        case ("kind",):
            return entry, getattr(entry.value, "KIND", VALUE) if exists else None
        case ("expires",):
            return entry, bool(entry.expires_ms) if exists else None
        case "append", piece:
            if exists and not isinstance(entry.value, bytes):
                raise WrongType("not bytes")
            joined = (entry.value or b"") + piece
            return ModelEntry(joined, entry.expires_ms), len(joined)
        case "store", value, ttl_ms, condition:  # a put with options; `ttl_ms` is None to keep the expiry
            if condition and exists != (condition == "if_present"):  # "if_version" is given the version 0
                return entry, False
            if ttl_ms is None:
                return ModelEntry(value, entry.expires_ms), True
            return ModelEntry(value, context.now_ms + ttl_ms if ttl_ms else 0), True
        case ("exists",):
            return entry, exists
        case ("ttl",):
            if not exists:
                return entry, None
            return entry, entry.expires_ms - context.now_ms if entry.expires_ms else -1
        case ("delete",):
            return ModelEntry(), None
        case "put", value, ttl_ms:
            return ModelEntry(value, context.now_ms + ttl_ms if ttl_ms else 0), None
        case "touch", ttl_ms:
            return ModelEntry(entry.value, context.now_ms + ttl_ms if ttl_ms and exists else 0), exists
        case "getset", value, ttl_ms:
            _, former = _on_key(entry, ModelCall(call.key, VALUE, "get"), context)
            return ModelEntry(value, context.now_ms + ttl_ms if ttl_ms else 0), former
        case "incr_present", _ if not exists:
            if call.is_required:
                raise ConditionFailed("no number")
            return entry, None
        case "incr", by, ttl_ms if not exists:
            return ModelEntry(by, context.now_ms + ttl_ms if ttl_ms else 0), by
        case ("incr" | "incr_present" | "incr_integer") as method, by, *_:
            read_number = integer_in if method == "incr_integer" else number_in
            before = read_number(entry.value) if exists else 0
            total = before + by
            return ModelEntry(total, entry.expires_ms), total
    raise AssertionError(f"the model does not know the call {call}")
