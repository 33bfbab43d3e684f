"""Chaos test workers that run operations of every kind on shared keys.

`CallChooser` chooses the calls for all three kinds of clients: blocking, shared between threads, and asynchronous.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from typing import Any, ClassVar, Final, NamedTuple

from tests.chaos.processes import TIMEOUT_S, Worker
from tests.chaos.recorder import RecordingAsyncClient, RecordingClient, last_results, value_of
from tests.chaos.watch import follow_async
from zkv.client import AsyncClient, Client, DeleteResult, Entry, PutResult
from zkv.errors import ZkvError
from zkv.values import TYPED

TTLS_S: Final = (None, 0.15, 0.4, 0.4, 1.0, 2.5, 6.0)
SHORT_TIMEOUTS_S: Final = (0.1, 0.3, 0.6)
"""Timeouts of some calls, which are so short that the outcome is sometimes unknown."""
THREADS: Final = 3
COROUTINES: Final = 6
EARLY_ACK_SHARE: Final = 0.02
"""The fraction of single writes that request an early acknowledgement from the primary."""
CLUSTER_KINDS: Final = (*("plain",) * 9, *("ttl",) * 6, "raw", "raw", "count", "count", "log", "log")
"""The kinds of keys used on the main cluster. Repeated kinds are chosen more often."""
CACHE_KINDS: Final = ("plain", "plain", "ttl")


class CallSpec(NamedTuple):
    """One call: the name of a client method and its arguments. For a pipeline, `queued` has its operations."""

    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    queued: tuple[CallSpec, ...] = ()


class CallChooser:
    """Chooses the calls of one thread or coroutine."""

    def __init__(self, worker: Worker, number: int) -> None:
        self.worker = worker
        self.rng = random.Random(f"{worker.job.seed} {worker.job.name} {number}")
        self.kinds = CLUSTER_KINDS if "count" in worker.job.kinds else CACHE_KINDS

    def next(self) -> CallSpec:
        """Return the next call."""
        rng = self.rng
        if rng.random() < 0.12:
            queued = tuple(self._single(piped=True) for _ in range(rng.choice((2, 3, 8))))
            options: dict[str, Any] = {"return_exceptions": rng.random() < 0.5, **self._deadline()}
            return CallSpec("pipeline", (), options, queued)
        if rng.random() < 0.2:
            return self._multi_key()
        call = self._single(piped=False)
        call.options.update(self._deadline())
        return call

    def _deadline(self) -> dict[str, float]:
        return {"timeout_s": self.rng.choice(SHORT_TIMEOUTS_S) if self.rng.random() < 0.1 else TIMEOUT_S}

    def _multi_key(self) -> CallSpec:
        """Return a call on several keys of one kind."""
        rng = self.rng
        kind = self.rng.choice(self.kinds)
        keys = list({self.worker.pick(kind, rng): None for _ in range(rng.choice((2, 4, 12)))})
        options: dict[str, Any] = {"return_exceptions": rng.random() < 0.5, **self._deadline()}
        choice = rng.random()
        if choice < 0.5 or kind in ("count", "log"):
            return CallSpec("mget", (keys,), options | self._read_options())
        if choice < 0.85:
            if kind == "ttl":
                options["ttl_s"] = rng.choice(TTLS_S)
            return CallSpec("mput", ({key: value_of(self.worker.new_value_name()) for key in keys},), options)
        return CallSpec("mdelete", (keys,), options)

    def _read_options(self) -> dict[str, Any]:
        choice = self.rng.random()
        if choice < 0.2:
            return {"read": "any"}
        if choice < 0.3:
            return {"read": "stale"}
        return {}

    def _single(self, *, piped: bool) -> CallSpec:
        rng = self.rng
        kind = self.rng.choice(self.kinds)
        key = self.worker.pick(kind, rng)
        reading = {} if piped else self._read_options()
        if kind == "count" and rng.random() < 0.6:
            return CallSpec("incr", (key,), {})
        if kind == "log" and rng.random() < 0.7:
            return CallSpec("append", (key, f" {self.worker.new_value_name()}"), {})
        if kind in ("count", "log"):
            return CallSpec("get", (key,), reading)
        if kind == "ttl" and rng.random() < 0.3:
            choice = rng.random()
            if choice < 0.35:
                return CallSpec("touch", (key, rng.choice(TTLS_S[1:])), {})
            return CallSpec("persist", (key,), {}) if choice < 0.5 else CallSpec("ttl", (key,), {})
        if rng.random() < 0.45:
            method = rng.choice(("get", "get", "entry", "exists"))
            return CallSpec(method, (key,), {} if method == "exists" else reading)
        return self._write(key, expiring=kind == "ttl", piped=piped)

    def _write(self, key: Any, *, expiring: bool, piped: bool) -> CallSpec:
        rng = self.rng
        options: dict[str, Any] = {}
        if not piped and rng.random() < EARLY_ACK_SHARE:
            options["ack"] = "primary"
        known = self.worker.recorder.known.get(key if isinstance(key, str) else key.decode(), 0)
        choice = rng.random()
        if choice < 0.16:
            return CallSpec("delete", (key,), options)
        if choice < 0.22:
            return CallSpec("delete", (key,), options | {"if_version": known})
        if expiring:
            options["ttl_s"] = rng.choice(TTLS_S)
        value = value_of(self.worker.new_value_name())
        if choice < 0.3:
            return CallSpec("getset", (key, value), options)
        if choice < 0.42:
            return CallSpec("cas", (key, value), options | {"version": known})
        if choice < 0.47:
            return CallSpec("put", (key, value), options | {"if_version": known})
        if choice < 0.55:
            return CallSpec("put", (key, value), options | {rng.choice(("if_absent", "if_present")): True})
        return CallSpec("put", (key, value), options)


def describe_mismatch(call: CallSpec, result: Any) -> str:
    """Describe how a client's result differs from the replies that its connection received, or return ""."""
    versions, values, statuses, failures = last_results.get()
    results = result if call.method in ("mput", "mget", "mdelete", "pipeline") else [result]
    for place, outcome in enumerate(results):
        method = call.queued[place].method if call.queued else call.method
        if place in failures or isinstance(outcome, ZkvError):
            wrong = isinstance(outcome, ZkvError) is not (place in failures) and not statuses[place]
        elif isinstance(outcome, PutResult | DeleteResult | Entry):
            wrong = outcome.version != versions[place]
        elif method in ("get", "mget", "getset"):
            wrong = outcome != TYPED.decode(values[place])
        elif method == "incr":
            wrong = outcome != values[place]
        elif method in ("put", "cas", "touch", "persist"):
            wrong = outcome is not None or not statuses[place]
        else:
            wrong = False
        if wrong:
            reply = f"{versions[place]:#x} {statuses[place]} {str(values[place])[:200]}"
            return f"{call.method} returned {str(outcome)[:200]}, but the reply was {reply}"
    return ""


class Loader(Worker):
    """A blocking client that makes one call at a time."""

    options: ClassVar[dict[str, Any]] = {}
    at_once = 1
    """The number of threads that share the client."""

    def run(self) -> None:
        """Work until `stopped` is set."""
        with RecordingClient(self.job.manager, self.recorder, timeout_s=TIMEOUT_S, **self.options) as kv:
            self.spawn(*(self._loader(kv, number) for number in range(self.at_once)))

    def _loader(self, kv: Client, number: int) -> Callable[[], None]:
        chooser = CallChooser(self, number)

        def load() -> None:
            pace = RateLimiter(self.job.per_s / self.at_once)
            while not self.stopped.wait(pace.delay_s()):
                self._call(kv, chooser.next())

        return load

    def _call(self, kv: Client, call: CallSpec) -> None:
        began_ms = self.recorder.now_ms()
        try:
            if call.queued:
                pipeline = kv.pipeline(**call.options)
                for queued in call.queued:
                    getattr(pipeline, queued.method)(*queued.arguments, **queued.options)
                result = pipeline.execute()
            else:
                result = getattr(kv, call.method)(*call.arguments, **call.options)
        except ZkvError as error:
            self.record_failure(call, error, began_ms)
        else:
            self.record_result(call, result, began_ms)

    def record_failure(self, call: CallSpec, error: ZkvError, began_ms: float) -> None:
        """Count a call that has raised an error."""
        self.record_error(call.method, error)
        self._record_failed_wait(call, error, began_ms)

    def _record_failed_wait(self, call: CallSpec, error: ZkvError, began_ms: float) -> None:
        if call.options.get("timeout_s") not in SHORT_TIMEOUTS_S:  # those are meant to expire
            self.record_latency(call.method, began_ms, error)

    def record_result(self, call: CallSpec, result: Any, began_ms: float) -> None:
        """Count a call that has returned, and check its result. A batch that returns an error has failed."""
        outcomes = result if isinstance(result, list) else ()
        errors = [outcome for outcome in outcomes if isinstance(outcome, ZkvError)]
        for error in errors:
            self.record_error(call.method, error)
        if errors:
            self._record_failed_wait(call, errors[0], began_ms)
        else:
            self.record_success(f"call: {call.method}", began_ms)
            self.record_latency(call.method, began_ms)
        wrong = describe_mismatch(call, result)
        if wrong:
            self.recorder.violation("wrong-result", wrong)


class ThreadsLoader(Loader):
    """A client that is shared between threads, and sends hedged reads to any replica."""

    options: ClassVar[dict[str, Any]] = {"read": "any", "hedge": True}
    at_once = THREADS


class AsyncLoader(Loader):
    """An asynchronous client that is shared between coroutines, of which one scans and one watches."""

    def run(self) -> None:
        """Work until `stopped` is set."""
        asyncio.run(self._run())

    def on_stop(self, message: Any) -> None:
        """Store the tokens that the watch must reach before it stops."""
        self.until = message

    until: Any = None

    async def _run(self) -> None:
        options = {"timeout_s": TIMEOUT_S, "read": "any"}
        async with RecordingAsyncClient(self.job.manager, self.recorder, **options) as kv, asyncio.TaskGroup() as group:
            for number in range(COROUTINES):
                group.create_task(self._load(kv, CallChooser(self, number)))
            group.create_task(self._scan(kv))
            group.create_task(follow_async(self, kv, "ttl-", lambda: self.until))

    async def _load(self, kv: AsyncClient, chooser: CallChooser) -> None:
        pace = RateLimiter(self.job.per_s / COROUTINES)
        while not self.stopped.is_set():
            await asyncio.sleep(pace.delay_s())
            call = chooser.next()
            began_ms = self.recorder.now_ms()
            try:
                if call.queued:
                    pipeline = kv.pipeline(**call.options)
                    for queued in call.queued:
                        getattr(pipeline, queued.method)(*queued.arguments, **queued.options)
                    result = await pipeline.execute()
                else:
                    result = await getattr(kv, call.method)(*call.arguments, **call.options)
            except ZkvError as error:
                self.record_failure(call, error, began_ms)
            else:
                self.record_result(call, result, began_ms)

    async def _scan(self, kv: AsyncClient) -> None:
        while not self.stopped.is_set():
            await asyncio.sleep(0.4)
            kind = self.rng.choice(sorted(self.job.kinds.keys() - {"raw"}))
            prefix = f"{kind}-{self.generation():04d}-"
            began_ms = self.recorder.now_ms()
            try:
                seen = [entry.key async for entry in kv.scan(prefix)]
            except ZkvError as error:
                self.record_error("scan", error)
                continue
            self.recorder.note("scan", prefix=prefix, start_ms=began_ms, end_ms=self.recorder.now_ms(), seen=seen)
            self.record_success("call: scan", began_ms)


class RateLimiter:
    """Spreads calls evenly over time. After a long delay it catches up by at most half a second."""

    def __init__(self, per_s: float) -> None:
        self._interval_s = 1 / per_s
        self._due_s = time.monotonic()

    def delay_s(self) -> float:
        """Return how long to wait before the next call."""
        now_s = time.monotonic()
        self._due_s = max(self._due_s + self._interval_s, now_s - 0.5)
        return max(0.0, self._due_s - now_s)
