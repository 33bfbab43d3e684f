"""The client process of `versions`. It times calls of whichever version of zkv is on its path.

Each input line is a count and the name of a call. It imports only `zkv`, and uses only what every version provides.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from zkv import AsyncClient, Client, LocalCluster

KEYS: Final = [f"key{number}" for number in range(1000)]
VALUE: Final = b"x" * 100
LARGE: Final = b"x" * 1_000_000
COROUTINES: Final = 256


async def awaited(kv: Any, count: int) -> None:
    """Make gets from one coroutine."""
    for number in range(count):
        await kv.get(KEYS[number % len(KEYS)])


async def coroutines(kv: Any, count: int) -> None:
    """Make puts and gets from many coroutines, each with one operation in flight."""

    async def one(first: int) -> None:
        for number in range(first, count, 2 * COROUTINES):
            key = KEYS[number % len(KEYS)]
            await kv.put(key, VALUE)
            await kv.get(key)

    await asyncio.gather(*map(one, range(0, 2 * COROUTINES, 2)))


def calls_of(kv: Client) -> dict[str, Callable[[int], Any]]:
    """Return, by name, functions that make a given number of calls."""

    def repeated(call: Callable[[str], Any]) -> Callable[[int], None]:
        def calls(count: int) -> None:
            for number in range(count):
                call(KEYS[number % len(KEYS)])

        return calls

    return {
        "get": repeated(kv.get),
        "put": repeated(lambda key: kv.put(key, VALUE)),
        "put of 1 MB": repeated(lambda key: kv.put(key[:4], LARGE)),
    }


def main() -> None:
    nodes, copies = map(int, sys.argv[1:])
    with LocalCluster(nodes=nodes, replicas=copies) as cluster, cluster.client() as kv, asyncio.Runner() as runner:
        kv.mput(dict.fromkeys(KEYS, VALUE))
        calls = calls_of(kv)
        waiting = AsyncClient(cluster.manager)
        calls["awaited get"] = lambda count: runner.run(awaited(waiting, count))
        calls["256 coroutines"] = lambda count: runner.run(coroutines(waiting, count))
        print("ready", flush=True)
        for line in sys.stdin:
            count, _, name = line.strip().partition(" ")
            began_s = time.perf_counter()
            calls[name](int(count))
            print(time.perf_counter() - began_s, flush=True)
        runner.run(waiting.close())


if __name__ == "__main__":
    main()
