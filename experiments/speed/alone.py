"""One operation at a time: how near is zkv to a bare round trip, to the floor and to Redis, and how much faster than at
an earlier commit?

All sides run at the same time and take turns every tenth of a second: so a machine that is slow for a while is slow for
all. A figure is the median, over all rounds, of the other side's time for a call divided by zkv's: above 1 zkv is
faster. Beside it stands what was aimed at.

\b
    python experiments/speed/alone.py 6c4b3b7
    python experiments/speed/alone.py 6c4b3b7 --rounds 10 --row put

The other sides: a process that only answers (`floor_echo`), a bare program with the same topology and no guarantees
(`floor`), redis-py with hiredis on one Redis server or on Redis Cluster, and zkv at that commit. Where redis-server or
redis-py is missing the others are compared.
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
"""Makes so many calls; returns how many seconds that took."""


class Row(NamedTuple):
    """A line of the table."""

    name: str
    call: str
    """One of those of `versions_client`."""
    nodes: int
    copies: int
    aims: dict[str, float]
    """Other side -> how many times as fast as that one zkv is to be."""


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
    """Calls made one after the other."""

    def calls(count: int) -> float:
        began_s = time.perf_counter()
        for number in range(count):
            call(KEYS[number % len(KEYS)])
        return time.perf_counter() - began_s

    return calls


def floor(stack: ExitStack, row: Row) -> Calls:
    """The floor's client, on a cluster of the same size."""
    servers = stack.enter_context(FloorServers(row.nodes, row.copies))
    client = stack.enter_context(FloorClient(servers.address))
    value = LARGE if "MB" in row.call else VALUE
    return timed(lambda key: client.put(key, value))


def bare(stack: ExitStack, row: Row) -> Calls:
    """Round trips with the bytes of a real get."""
    servers = stack.enter_context(EchoServers(*real_bytes(VALUE), VALUE))
    return timed(stack.enter_context(EchoClient(servers.address)).get)


def redis(stack: ExitStack, row: Row) -> Calls:
    """redis-py: on one server, or on a cluster of the same size, whose replicas follow later."""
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
        if row.nodes > 1:  # each command under way takes a connection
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
    """What the report says of these records: how many times as fast zkv is."""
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
                    print(f", aimed at {aim:g}: {'reached' if median >= aim else 'MISSED'}", end="")
                print(flush=True)
                figures[name] = round(median, 3)
            record("alone", before=commit, row=row.name, rounds=rounds, times_as_fast=figures, aims=row.aims)


if __name__ == "__main__":
    main()
