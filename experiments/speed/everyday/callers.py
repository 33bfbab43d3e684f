"""Turns in which each of several threads or asyncio tasks makes one call after another.

The callers start calls for a fixed time, and the turn ends when the last call has returned.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Any, Final

from experiments.shared.turns import TURN_S, Turn
from experiments.speed.everyday.workloads import Call, finish, finish_async

TASKS: Final = 100
TASKS_TURN_S: Final = 3 * TURN_S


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
