"""The worker of `joint`. It measures the default cluster of whichever version of zkv is on its path.

Each input line names a function of `commands`, whose result is printed. A measurement returns milliseconds.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import redis

from zkv import AsyncClient, Client, LocalCluster

sys.path.insert(0, str(Path(__file__).parent))  # the repository's root would hide the zkv that is to be measured
from release_worker import KEYS, TIMEOUT_S, VALUE, async_transfer, tasks_ms, transfer, turn_ms  # type: ignore[import-not-found]

LARGE_BATCH: Final = {f"batch:{number}": VALUE for number in range(1000)}
LISTED: Final = {f"listed:{number}": VALUE for number in range(20)}
HOT_KEYS: Final = KEYS[:4]
SCRIPT: Final = "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])"

Cases = dict[str, Callable[[], float]]


def blocking_cases(kv: Client) -> Cases:
    def pipeline(key: str) -> None:
        with kv.pipeline(atomic=True) as batch:
            for number in range(10):
                batch.incr(f"{key}:{number}")

    def watch(key: str) -> None:
        with kv.watch(f"watched:{key}"):
            pass

    calls: dict[str, Callable[[str], object]] = {
        "put": lambda key: kv.put(key, VALUE),
        "`mget` of 5": lambda _: kv.mget(KEYS[:5]),
        "`mput` of 1,000": lambda _: kv.mput(LARGE_BATCH),
        "transfer": lambda key: kv.transact(transfer, f"from:{key}", f"to:{key}"),
        "atomic pipeline of 10": pipeline,
        "keys by prefix": lambda _: list(kv.keys("listed:")),
        "opening a watch": watch,
    }
    return {name: partial(turn_ms, call) for name, call in calls.items()}


def concurrent_cases(kv: AsyncClient, runner: asyncio.Runner) -> Cases:
    numbers = count()

    def hot_transfer(_: str) -> Any:
        number = next(numbers)
        source, target = (f"hot:{HOT_KEYS[at % len(HOT_KEYS)]}" for at in (number, number + 1))
        return kv.transact(async_transfer, source, target)

    def run(call: Callable[[str], Any], tasks: int) -> float:
        return float(runner.run(tasks_ms(call, KEYS[:tasks])))

    return {
        "put, 100 tasks": partial(run, lambda key: kv.put(key, VALUE), 100),
        "transfer, 50 tasks": partial(run, lambda key: kv.transact(async_transfer, f"from:{key}", f"to:{key}"), 50),
        "transfer, 50 tasks on 4 keys": partial(run, hot_transfer, 50),
    }


def gateway_cases(store: redis.Redis) -> Cases:
    script = store.register_script(SCRIPT)

    def pipeline(_: str) -> None:
        batch = store.pipeline(transaction=False)
        for key in KEYS[:100]:
            batch.set(key, VALUE)
        batch.execute()

    calls: dict[str, Callable[[str], object]] = {
        "gateway: `MGET` of 5": lambda _: store.mget(KEYS[:5]),
        "gateway: 100 `SET`s": pipeline,
        "gateway: `MSET` of 5": lambda _: store.mset(dict.fromkeys(KEYS[:5], VALUE)),
        "gateway: script": lambda key: script(keys=[f"from:{key}", f"to:{key}"]),
    }
    return {name: partial(turn_ms, call) for name, call in calls.items()}


def start_ms(*, is_restart: bool) -> float:
    """Return the time from the start of a cluster until it has acknowledged a write."""
    with TemporaryDirectory() as directory:
        for _ in range(2 if is_restart else 1):
            began_s = time.perf_counter()
            with LocalCluster(data_dir=directory) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:
                kv.put(KEYS[0], VALUE)
                took_ms = 1000 * (time.perf_counter() - began_s)
                kv.mput(LARGE_BATCH)
    return took_ms


def failover_ms(cluster: LocalCluster, kv: Client) -> float:
    """Return the time of a put whose primary has just been killed."""
    turn_ms(lambda key: kv.put(key, VALUE))
    primary = kv.put(KEYS[0], VALUE).server
    began_s = time.perf_counter()
    cluster.kill(primary)
    kv.put(KEYS[0], VALUE)
    took_ms = 1000 * (time.perf_counter() - began_s)
    cluster.add()
    cluster.wait_healthy()
    return took_ms


def main() -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(data_dir=stack.enter_context(TemporaryDirectory()), gateway=True))
        kv = stack.enter_context(cluster.client(timeout_s=TIMEOUT_S))
        kv.mput(dict.fromkeys(KEYS, VALUE) | LARGE_BATCH | LISTED)
        runner = stack.enter_context(asyncio.Runner())
        async_kv = AsyncClient(kv.manager, TIMEOUT_S, secret=cluster.secret)
        stack.callback(lambda: runner.run(async_kv.close()))
        store = stack.enter_context(redis.Redis.from_url(cluster.gateway_url))
        calls = blocking_cases(kv) | concurrent_cases(async_kv, runner) | gateway_cases(store)
        commands: dict[str, Callable[[], object]] = {
            "manager": lambda: kv.manager,
            "calls": lambda: ";".join(calls),
            "start": partial(start_ms, is_restart=False),
            "restart": partial(start_ms, is_restart=True),
            "failover": partial(failover_ms, cluster, kv),
            **calls,
        }
        for line in sys.stdin:
            print(commands[line.strip()](), flush=True)


if __name__ == "__main__":
    main()
