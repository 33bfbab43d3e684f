"""The processes in which the callers run. They keep their clients from one turn to the next."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import Connection
from threading import Barrier
from typing import Any, NamedTuple

import redis

from experiments.speed.contended import redis_workloads, zkv_workloads
from experiments.speed.contended.redis_workloads import GaveUp, Link
from experiments.speed.contended.workload import NoJobLeft, Workload, result, run_blocking
from zkv import AsyncClient, Client, ZkvError


class Store(NamedTuple):
    """What the callers connect to: a zkv cluster if `manager` is set, and otherwise Redis or a gateway at `port`."""

    manager: str = ""
    timeout_s: float | None = None
    """The timeout of zkv's client. None is its default."""
    port: int = 0
    replicas: int = 0
    """How many replicas WAIT waits for. With 0, it is not sent."""
    namespace: str | None = None
    """The namespace of zkv's client."""
    secret: str | None = None
    """The secret of zkv's client, or the password of a gateway."""

    def workload(self, name: str) -> Workload:
        return (zkv_workloads.WORKLOADS if self.manager else redis_workloads.WORKLOADS)[name]


class Turn(NamedTuple):
    """One measurement. Each caller starts calls for `seconds`, and then completes its last one."""

    store: Store
    workload: str
    prefix: str
    callers: int
    is_async: bool
    seconds: float
    pause_s: float
    """The longest pause of a caller after a failed call."""


@dataclass
class Tally:
    """What one caller has observed. The times are those of `time.monotonic`, which all processes share."""

    began_s: float
    ended_s: float
    durations_s: list[float] = field(default_factory=list)
    committed: dict[int, float] = field(default_factory=dict)
    """When each successful call returned, by its number."""
    unknown: list[int] = field(default_factory=list)
    failures: Counter[str] = field(default_factory=Counter)


def is_outcome_unknown(error: Exception) -> bool:
    if isinstance(error, ZkvError):
        return error.outcome_unknown
    return not isinstance(error, GaveUp | redis.exceptions.TryAgainError)


async def call_repeatedly(turn: Turn, client: Any, caller: int, until_s: float) -> Tally:
    """Make one call after another, and at least one."""
    call, tally = turn.store.workload(turn.workload).call, Tally(time.monotonic(), time.monotonic())
    for number in count(caller, turn.callers):
        began_s = time.monotonic()
        try:
            await call(client, turn.prefix, number)
            tally.committed[number] = time.monotonic()
        except NoJobLeft:
            break
        except (ZkvError, redis.RedisError, GaveUp) as error:
            tally.failures[type(error).__name__] += 1
            if is_outcome_unknown(error):
                tally.unknown.append(number)
        tally.ended_s = time.monotonic()
        tally.durations_s.append(tally.ended_s - began_s)
        if turn.pause_s and number not in tally.committed and tally.ended_s < until_s:
            await result((asyncio.sleep if turn.is_async else time.sleep)(random.uniform(0, turn.pause_s)))
        if time.monotonic() >= until_s:
            break
    return tally


class Clients:
    """The clients of one process. The callers share one client of zkv, and each has its own connection to Redis."""

    def __init__(self, stack: ExitStack, runner: asyncio.Runner) -> None:
        self._stack, self._runner = stack, runner
        self._opened: dict[tuple[Store, bool, int], Any] = {}

    def of(self, turn: Turn, place: int) -> Any:
        """Return the connected client for the caller at this place in the process."""
        key = turn.store, turn.is_async, 0 if turn.store.manager else place
        if key not in self._opened:
            self._opened[key] = self._runner.run(self._open(turn.store, is_async=turn.is_async))
        return self._opened[key]

    async def _open(self, store: Store, *, is_async: bool) -> Any:
        if store.manager:
            options: dict[str, Any] = {} if store.timeout_s is None else {"timeout_s": store.timeout_s}
            kv = (AsyncClient if is_async else Client)(
                store.manager, namespace=store.namespace, secret=store.secret, **options
            )
            self._stack.callback(lambda: self._runner.run(result(kv.close())))
            await result(kv.mget([f"key{number}" for number in range(100)], timeout_s=30))  # connects to every node
            return kv
        link = Link(store.port, store.replicas, store.secret, is_async=is_async)
        close = link.client.aclose if is_async else link.client.close
        self._stack.callback(lambda: self._runner.run(result(close())))
        await result(link.client.ping())
        return link


async def run_tasks(turn: Turn, clients: dict[int, Any]) -> list[Tally]:
    until_s = time.monotonic() + turn.seconds
    return await asyncio.gather(*(call_repeatedly(turn, client, caller, until_s) for caller, client in clients.items()))


def run_threads(turn: Turn, clients: dict[int, Any]) -> list[Tally]:
    ends_s: list[float] = []
    start = Barrier(len(clients), lambda: ends_s.append(time.monotonic() + turn.seconds))

    def run(caller: int) -> Tally:
        start.wait()
        return run_blocking(call_repeatedly(turn, clients[caller], caller, ends_s[0]))

    with ThreadPoolExecutor(len(clients)) as threads:
        return list(threads.map(run, clients))


def serve(end: Connection) -> None:
    """Receive a turn with the numbers of this process's callers, connect, wait for the start, and send the tallies."""
    with asyncio.Runner() as runner, ExitStack() as stack:
        pool = Clients(stack, runner)
        while True:
            turn: Turn
            callers: Iterable[int]
            turn, callers = end.recv()
            clients = {caller: pool.of(turn, place) for place, caller in enumerate(callers)}
            end.send("ready")
            end.recv()
            end.send(runner.run(run_tasks(turn, clients)) if turn.is_async else run_threads(turn, clients))
