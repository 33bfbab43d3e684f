"""Compare single operations with a bare round trip, the floor, Redis and an earlier commit of zkv.

All sides run at the same time and alternate every tenth of a second, so that a temporary slowdown of the machine
affects them equally. Each result is the median, over all rounds, of the other side's time per call divided by zkv's.
Above 1, zkv is faster. The target is printed next to it.

\b
    python experiments/speed/alone.py 6c4b3b7
    python experiments/speed/alone.py 6c4b3b7 --rounds 10 --row put

The other sides are an echo server (`floor_echo`), a minimal store with the same topology and no guarantees (`floor`),
redis-py with hiredis on one Redis server or on Redis Cluster, and zkv at COMMIT. Redis is skipped if it is not
installed.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import ROOT, experiment, record
from experiments.speed.floor import EchoServers, FloorServers
from experiments.speed.floor_client import EchoClient, FloorClient
from experiments.speed.throughput_rounds import real_bytes
from experiments.speed.versions import Version, unpack
from experiments.speed.versions_client import COROUTINES, KEYS, LARGE, VALUE, awaited, coroutines
from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST

TURN_S: Final = 0.1
BARE: Final = "a bare round trip"
FLOOR: Final = "the floor"
REDIS: Final = "Redis"
BEFORE: Final = "before"

Calls = Callable[[int], float]
"""Makes the given number of calls and returns the seconds that they took."""


class Row(NamedTuple):
    """A line of the table."""

    name: str
    call: str
    """The name of a call in `versions_client`."""
    nodes: int
    copies: int
    aims: dict[str, float]
    """Other side -> target for zkv's speed relative to it."""


ROWS: Final = (
    Row("get", "get", 1, 1, {BARE: 0.7, REDIS: 0.7, BEFORE: 2.2}),
    Row("put, one copy", "put", 1, 1, {BARE: 0.6, BEFORE: 2.0}),
    Row("put, three copies on three nodes", "put", 3, 3, {FLOOR: 0.7, BEFORE: 1.8}),
    Row("get, seven nodes and three copies", "get", 7, 3, {BEFORE: 2.0}),
    Row("AsyncClient, one get at a time", "awaited get", 1, 1, {REDIS: 0.8}),
    Row("AsyncClient, 256 coroutines, one copy", "256 coroutines", 7, 1, {REDIS: 5.0}),
    Row("AsyncClient, 256 coroutines, three copies", "256 coroutines", 7, 3, {REDIS: 4.0}),
    Row("put of 1 MB, three copies", "put of 1 MB", 3, 3, {FLOOR: 0.75}),
)


def timed(call: Callable[[str], Any]) -> Calls:
    """Return a function that times sequential calls."""

    def calls(count: int) -> float:
        began_s = time.perf_counter()
        for number in range(count):
            call(KEYS[number % len(KEYS)])
        return time.perf_counter() - began_s

    return calls


def floor(stack: ExitStack, row: Row) -> Calls:
    """Start a floor cluster of the row's size and return its timed calls."""
    servers = stack.enter_context(FloorServers(row.nodes, row.copies))
    client = stack.enter_context(FloorClient(servers.address))
    value = LARGE if "MB" in row.call else VALUE
    return timed(lambda key: client.put(key, value))


def bare(stack: ExitStack, row: Row) -> Calls:
    """Start an echo server and return timed round trips with the bytes of a real get."""
    servers = stack.enter_context(EchoServers(*real_bytes(VALUE), VALUE))
    return timed(stack.enter_context(EchoClient(servers.address)).get)


def redis(stack: ExitStack, row: Row) -> Calls:
    """Start one Redis server, or a Redis Cluster of the row's size, and return its timed calls."""
    if row.nodes == 1:
        (port,) = free_ports(1)
        command = ["redis-server", "--port", str(port), "--bind", HOST, "--save", "", "--appendonly", "no"]
        stack.enter_context(Children()).start_listening("redis", command, port)
    else:
        port = stack.enter_context(redis_servers.RedisServers(row.nodes, row.copies - 1)).address[1]
    if row.call == "get":
        from redis import Redis

        client = stack.enter_context(Redis(HOST, port))
        client.mset(dict.fromkeys(KEYS, VALUE))
        return timed(client.get)
    runner = stack.enter_context(asyncio.Runner())
    waiting = _Awaited(row, port)
    runner.run(waiting.put(KEYS[0], VALUE))
    stack.callback(lambda: runner.run(waiting.close()))
    work: Callable[[Any, int], Awaitable[None]] = awaited if row.call == "awaited get" else coroutines

    def calls(count: int) -> float:
        began_s = time.perf_counter()
        runner.run(work(waiting, count))  # type: ignore[arg-type]
        return time.perf_counter() - began_s

    return calls


class _Awaited:
    """redis.asyncio with the names of `AsyncClient`."""

    def __init__(self, row: Row, port: int) -> None:
        from redis import asyncio as own
        from redis.asyncio.cluster import RedisCluster

        client: Any = own.Redis(host=HOST, port=port)
        if row.nodes > 1:  # each command in flight takes a connection
            client = RedisCluster(host=HOST, port=port, max_connections=COROUTINES)
        self.get, self.put, self.close = client.get, client.set, client.aclose


OTHERS: Final[dict[str, Callable[[ExitStack, Row], Calls]]] = {BARE: bare, FLOOR: floor, REDIS: redis}


def compare(row: Row, home: Path, rounds: int) -> dict[str, list[float]]:
    """Return, for each other side, its time for a call divided by zkv's, by round."""
    with ExitStack() as stack:
        sides: dict[str, Calls] = {}
        for name, place in (("zkv", ROOT), (BEFORE, home)):
            version = Version(stack, place, row.nodes, row.copies)
            sides[name] = lambda count, version=version: version.seconds(row.call, count)  # type: ignore[misc]
        for name in row.aims.keys() - {BEFORE}:
            if name != REDIS or not redis_servers.missing():
                sides[name] = OTHERS[name](stack, row)
        least = 2 * COROUTINES if "coroutines" in row.call else 4
        counts = {
            name: max(least, int(least * TURN_S / min(calls(least), calls(least)))) for name, calls in sides.items()
        }
        ratios: dict[str, list[float]] = {name: [] for name in sides if name != "zkv"}
        order = list(sides)
        for _ in range(rounds):
            took_s = {name: sides[name](counts[name]) / counts[name] for name in order}
            order.append(order.pop(0))
            for name, ratio in ratios.items():
                ratio.append(took_s[name] / took_s["zkv"])
        return ratios


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the values that the report quotes: how many times as fast zkv is."""
    return {
        f"alone_{row}_to_{other}".lower().replace(" ", "_").replace(",", ""): f"{times:.2f}"
        for one in records
        for row, other, times in ((one["row"], *pair) for pair in one["times_as_fast"].items())
    }


@experiment(__doc__)
@click.argument("commit")
@click.option("--rounds", default=50, show_default=True)
@click.option("--row", "wanted", default="", help="Only rows with this in their name.")
def main(commit: str, rounds: int, wanted: str) -> None:
    if why := redis_servers.missing():
        print(f"without Redis, which needs {why}")
    with tempfile.TemporaryDirectory(prefix="zkv-alone-") as home:
        unpack(commit, home)
        for row in ROWS:
            if wanted not in row.name:
                continue
            figures = {}
            for name, ratios in compare(row, Path(home), rounds).items():
                low, median, high = statistics.quantiles(ratios)
                what = f"zkv at {commit}" if name == BEFORE else name
                print(f"{row.name}: {median:.2f} times as fast as {what} ({low:.2f} to {high:.2f})", end="")
                if (aim := row.aims.get(name)) is not None:
                    print(f", target {aim:g}: {'reached' if median >= aim else 'MISSED'}", end="")
                print(flush=True)
                figures[name] = round(median, 3)
            record(
                "alone", key=("row",), before=commit, row=row.name, rounds=rounds, times_as_fast=figures, aims=row.aims
            )


if __name__ == "__main__":
    main()
