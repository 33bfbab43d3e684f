"""Turns in which each of several threads or asyncio tasks makes one call after another.

The callers start calls for a fixed time, and the turn ends when the last call has returned.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from typing import Any, Final, NamedTuple

import redis.asyncio

from experiments.shared.turns import TURN_S, Turn
from experiments.speed.everyday.workloads import Call, finish, finish_async
from zkv import AsyncClient, LocalCluster

KINDS: Final = ("one", "threads", "tasks")
THREADS: Final = 4
TASKS: Final = 100
TASKS_TURN_S: Final = 3 * TURN_S
TIMEOUT_S: Final = 60.0


class Clients(NamedTuple):
    """The clients of one store."""

    of_threads: list[Any]
    of_tasks: Any
    runner: asyncio.Runner

    def turn(self, call: Call, callers: str) -> Turn:
        """Return a turn of the "tasks", of the "threads", or else of one thread."""
        if callers == "tasks":
            return in_tasks(call, self.of_tasks, self.runner)
        return in_threads(call, self.of_threads[: THREADS if callers == "threads" else 1])


def zkv_clients(stack: ExitStack, runner: asyncio.Runner, cluster: LocalCluster) -> Clients:
    """Return a client that the threads share, and one that the tasks share. They are closed with `stack`."""
    kv = stack.enter_context(cluster.client(timeout_s=TIMEOUT_S))
    async_kv = AsyncClient(cluster.manager, timeout_s=TIMEOUT_S, secret=cluster.secret)
    stack.callback(lambda: runner.run(async_kv.close()))
    return Clients([kv] * THREADS, async_kv, runner)


def redis_clients(stack: ExitStack, runner: asyncio.Runner, address: dict[str, Any]) -> Clients:
    """Return clients of redis-py with a connection for each caller, which is its fastest setting."""
    options = address | {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
    links = [stack.enter_context(redis.Redis(**options, single_connection_client=True)) for _ in range(THREADS)]
    pool = redis.asyncio.Redis(**options, max_connections=TASKS)
    stack.callback(lambda: runner.run(pool.aclose()))
    return Clients(links, pool, runner)


def in_threads(call: Call, clients: Sequence[Any]) -> Turn:
    """Return a turn with one thread for each of these clients."""
    numbers = count()

    def work(client: Any, end_s: float) -> int:
        calls = 0
        while time.perf_counter() < end_s:
            finish(call(client, next(numbers)))
            calls += 1
        return calls

    def turn() -> float:
        with ThreadPoolExecutor(len(clients)) as pool:
            began_s = time.perf_counter()
            others = [pool.submit(work, client, began_s + TURN_S) for client in clients[1:]]
            calls = work(clients[0], began_s + TURN_S) + sum(other.result() for other in others)
            return calls / (time.perf_counter() - began_s)

    return turn


def in_tasks(call: Call, client: Any, runner: asyncio.Runner) -> Turn:
    """Return a turn of `TASKS` tasks that share a client."""
    numbers = count()

    async def work(end_s: float) -> int:
        calls = 0
        while not calls or time.perf_counter() < end_s:
            await finish_async(call(client, next(numbers)))
            calls += 1
        return calls

    async def turn() -> float:
        began_s = time.perf_counter()
        calls = await asyncio.gather(*(work(began_s + TASKS_TURN_S) for _ in range(TASKS)))
        return sum(calls) / (time.perf_counter() - began_s)

    return lambda: runner.run(turn())
