"""The worker of `release`. It measures whichever version of zkv is on its path.

Its arguments are a number of nodes and "secure", "open" or "disk", to start a cluster with three replicas and 1,024
shards, or else the endpoint of a manager. Each input line names a function of `commands`, whose result is printed.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from zkv import AsyncClient, Client, LocalCluster

KEYS: Final = [f"key{number}" for number in range(200)]
VALUE: Final = b"x" * 100
SMALL_BATCH: Final = dict.fromkeys(KEYS[:100], VALUE)
BATCH: Final = {f"batch{number}": VALUE for number in range(4096)}
LARGE_BATCH: Final = {f"large{number}": bytes(1000) for number in range(2048)}
FIELDS: Final = dict.fromkeys(KEYS, VALUE)
SETTLE_S: Final = 3.0
"""How long a cluster may take to enter idle mode."""
IDLE_S: Final = 2.0
TURN_S: Final = 0.03
"""Turns are short, so that both versions see the same state of the machine."""
CONCURRENT_TURN_S: Final = 0.1
CONCURRENT_CALLS: Final = ("get", "put", "100 puts", "transfer in two shards", "put, take and done")
TIMEOUT_S: Final = 60.0

Cases = dict[str, Callable[[], float]]
"""Measurements by name."""


def call_ms(call: Callable[[str], object], keys: list[str] = KEYS) -> float:
    """Return the mean time of a call for each key."""
    began_s = time.perf_counter()
    for key in keys:
        call(key)
    return 1000 * (time.perf_counter() - began_s) / len(keys)


def turn_ms(call: Callable[[str], object]) -> float:
    """Repeat a call on one key after another for a turn, and return its mean time."""
    calls, began_s = 0, time.perf_counter()
    while (passed_s := time.perf_counter() - began_s) < TURN_S:
        call(KEYS[calls % len(KEYS)])
        calls += 1
    return 1000 * passed_s / calls


async def async_turn_ms(call: Callable[[str], Awaitable[object]]) -> float:
    """Like `turn_ms`, for a coroutine function."""
    calls, began_s = 0, time.perf_counter()
    while (passed_s := time.perf_counter() - began_s) < TURN_S:
        await call(KEYS[calls % len(KEYS)])
        calls += 1
    return 1000 * passed_s / calls


def transfer(tx: Any, source: object, target: object) -> None:
    tx.put(source, tx.get(source, 0) - 1)
    tx.put(target, tx.get(target, 0) + 1)


async def async_transfer(tx: Any, source: object, target: object) -> None:
    await tx.put(source, await tx.get(source, 0) - 1)
    await tx.put(target, await tx.get(target, 0) + 1)


def single_calls(kv: Any) -> dict[str, Callable[[str], Any]]:
    """Return the calls of a blocking or asyncio client, as functions of a key."""

    def lock(key: str) -> None:
        with kv.lock(key):
            pass

    async def async_lock(key: str) -> None:
        async with kv.lock(key):
            pass

    def job(key: str) -> None:
        kv.queue("jobs").put(key)
        with kv.queue("jobs").take():
            pass

    async def async_job(key: str) -> None:
        await kv.queue("jobs").put(key)
        async with await kv.queue("jobs").take():
            pass

    is_async = isinstance(kv, AsyncClient)
    function = async_transfer if is_async else transfer
    return {
        "get": kv.get,
        "put": lambda key: kv.put(key, VALUE),
        "100 puts": lambda _: kv.mput(SMALL_BATCH),
        "update": lambda key: kv.update(f"total:{key}", lambda total: total + 1, 0),
        "lock": async_lock if is_async else lock,
        "put, take and done": async_job if is_async else job,
        "stream add": lambda _: kv.stream("events").add(VALUE),
        "stream add with maxlen": lambda _: kv.stream("recent", maxlen=10).add(VALUE),
        "transfer in one shard": lambda key: kv.transact(function, (key, 1), (key, 2)),
        "transfer in two shards": lambda key: kv.transact(function, f"from:{key}", f"to:{key}"),
        "atomic batch": lambda key: kv.mput({f"left:{key}": VALUE, f"right:{key}": VALUE}, atomic=True),
    }


def threads_ms(call: Callable[[str], object], pool: ThreadPoolExecutor, keys: list[str]) -> float:
    """Let a thread for each of `keys` repeat a call on it for a turn. Return the time per call."""

    def repeat(key: str) -> int:
        count = 0
        while not count or time.perf_counter() - began_s < CONCURRENT_TURN_S:
            call(key)
            count += 1
        return count

    began_s = time.perf_counter()
    total = sum(pool.map(repeat, keys))
    return 1000 * (time.perf_counter() - began_s) / total


async def tasks_ms(call: Callable[[str], Awaitable[object]], keys: list[str]) -> float:
    """Like `threads_ms`, with tasks."""

    async def repeat(key: str) -> int:
        count = 0
        while not count or time.perf_counter() - began_s < CONCURRENT_TURN_S:
            await call(key)
            count += 1
        return count

    began_s = time.perf_counter()
    total = sum(await asyncio.gather(*map(repeat, keys)))
    return 1000 * (time.perf_counter() - began_s) / total


def concurrent_cases(kv: Client, async_kv: AsyncClient, runner: asyncio.Runner) -> Cases:
    """Return the measurements of calls with several callers."""
    pool = ThreadPoolExecutor(4)  # it starts its threads only when they are needed
    blocking_calls = single_calls(kv)
    async_calls = single_calls(async_kv)

    def run_threads(name: str, keys: list[str]) -> float:
        return threads_ms(blocking_calls[name], pool, keys)

    def run_tasks(name: str, keys: list[str]) -> float:
        return runner.run(tasks_ms(async_calls[name], keys))

    cases: Cases = {}
    for name in CONCURRENT_CALLS:
        cases[f"{name} by 4 threads"] = partial(run_threads, name, KEYS[:4])
        cases[f"{name} by 100 tasks"] = partial(run_tasks, name, KEYS[:100])
    return cases


def cpu_ms(cluster: LocalCluster) -> float:
    """Return the CPU time of all threads of the manager and the nodes."""
    status = cluster.status()
    pids = [process["pid"] for process in (status["manager"], *status["nodes"])]
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def commands(
    kv: Client, async_kv: AsyncClient, runner: asyncio.Runner, cluster: Any
) -> dict[str, Callable[[], object]]:
    """Return the measurements by name. Without a cluster, only the calls work."""

    def idle() -> float:
        time.sleep(SETTLE_S)
        before_ms = cpu_ms(cluster)
        time.sleep(IDLE_S)
        return (cpu_ms(cluster) - before_ms) / IDLE_S

    def failover() -> float:
        call_ms(put)
        began_s = time.perf_counter()
        cluster.kill(put(KEYS[0]).server)
        put(KEYS[0])
        took_ms = 1000 * (time.perf_counter() - began_s)
        cluster.add()
        cluster.wait_healthy()
        return took_ms

    def put(key: str) -> Any:
        return kv.put(key, VALUE)

    def run_async(call: Callable[[str], Awaitable[object]]) -> float:
        return runner.run(async_turn_ms(call))

    calls: dict[str, Callable[[], float]] = {name: partial(turn_ms, call) for name, call in single_calls(kv).items()}
    calls |= {f"{name} with asyncio": partial(run_async, call) for name, call in single_calls(async_kv).items()}
    calls["mget"] = lambda: call_ms(lambda _: kv.mget(list(BATCH)), KEYS[:2])
    calls["mput"] = lambda: call_ms(lambda _: kv.mput(BATCH), KEYS[:2])
    calls |= concurrent_cases(kv, async_kv, runner)
    names = ";".join(calls)
    calls["mput-large"] = lambda: call_ms(lambda _: kv.mput(LARGE_BATCH), KEYS[:1])
    calls["hash"] = lambda: call_ms(lambda key: kv.hash(f"hash:{key}").update(FIELDS), KEYS[:2])
    return {"manager": lambda: kv.manager, "idle": idle, "failover": failover, "calls": lambda: names, **calls}


def main() -> None:
    with ExitStack() as stack:
        cluster = None
        if len(sys.argv) == 3:
            options: dict[str, Any] = {"secure": sys.argv[2] == "secure"}
            if sys.argv[2] == "disk":
                options |= {"data_dir": stack.enter_context(TemporaryDirectory()), "durability": "disk"}
            cluster = stack.enter_context(LocalCluster(int(sys.argv[1]), 3, shards=1024, **options))
        kv = stack.enter_context(
            Client(sys.argv[1], TIMEOUT_S) if cluster is None else cluster.client(timeout_s=TIMEOUT_S)
        )
        kv.mput(dict.fromkeys(KEYS, VALUE))
        kv.mput(BATCH)
        runner, async_kv = stack.enter_context(asyncio.Runner()), AsyncClient(kv.manager, TIMEOUT_S)
        stack.callback(lambda: runner.run(async_kv.close()))
        named = commands(kv, async_kv, runner, cluster)
        for line in sys.stdin:
            print(named[line.strip()](), flush=True)


if __name__ == "__main__":
    main()
