"""Compare zkv with Redis and etcd, each called from Python in its fastest way.

All sides of a row run at the same time and take turns of a tenth of a second, so that a temporary slowdown of the
machine affects them equally. A rate is the median of a side's turns, in keys per second, and a ratio is zkv's median
divided by the other side's. Values have 100 bytes, and one call is in flight at a time.

zkv keeps its data in memory where Redis does, and syncs it to disk where etcd does. Where zkv has three replicas, Redis
has two replicas, and each write is followed by WAIT 2 in the same round trip. A peer that is not installed is skipped.

\b
    python experiments/speed/compare.py
    python experiments/speed/compare.py --rows get,put --rounds 10 --no-record
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import etcd_servers, redis_servers
from experiments.shared.filling import key_of
from experiments.shared.record import experiment, record
from tests.support.processes import Children
from zkv import AsyncClient, LocalCluster
from zkv.launcher.ports import HOST

TURN_S: Final = 0.1
TIMEOUT_S: Final = 30
BATCH: Final = 8192
VALUE: Final = b"x" * 100
KEYS: Final = [key_of(number) for number in range(BATCH)]
ITEMS: Final[dict[Any, bytes]] = dict.fromkeys(KEYS, VALUE)

ZKV: Final = "zkv"
REDIS: Final = "Redis"
REDIS_POOL: Final = "Redis, pooled"
REDIS_WAIT: Final = "Redis with WAIT 2"
REDIS_CLUSTER: Final = "Redis Cluster"
ETCD: Final = "etcd"

Turn = Callable[[], float]
"""Makes calls for one turn and returns the keys per second."""


class Setup(NamedTuple):
    """A zkv cluster and the peers that it is compared with."""

    nodes: int
    replicas: int
    durability: str
    peers: tuple[str, ...]


SINGLE: Final = Setup(1, 1, "memory", (REDIS, REDIS_POOL))
SHARDED: Final = Setup(7, 1, "memory", (REDIS, REDIS_CLUSTER))
REPLICATED: Final = Setup(3, 3, "memory", (REDIS_WAIT,))
DURABLE: Final = Setup(3, 3, "disk", (ETCD,))
ROWS: Final = {
    "get": (SINGLE, "get"),
    "put": (SINGLE, "put"),
    "async-get": (SINGLE, "async get"),
    "mput": (SHARDED, "mput"),
    "mget": (SHARDED, "mget"),
    "put-replicated": (REPLICATED, "put"),
    "mput-replicated": (REPLICATED, "mput"),
    "mget-replicated": (REPLICATED, "mget"),
    "put-disk": (DURABLE, "put"),  # last, because gRPC's threads make it unsafe to start further processes
}
"""Name -> (setup, call). Adjacent rows with the same setup share their servers."""


def timed(call: Callable[[str], object], keys_per_call: int = 1) -> Turn:
    """Return a turn of sequential calls, each of which receives the next key."""
    keys = itertools.cycle(KEYS)

    def turn() -> float:
        began_s, calls = time.perf_counter(), 0
        while (took_s := time.perf_counter() - began_s) < TURN_S:
            call(next(keys))
            calls += 1
        return calls * keys_per_call / took_s

    return turn


def awaited(runner: asyncio.Runner, call: Callable[[str], Awaitable[object]]) -> Turn:
    """Do the same as `timed` for a coroutine function."""
    keys = itertools.cycle(KEYS)

    async def turn() -> float:
        began_s, calls = time.perf_counter(), 0
        while (took_s := time.perf_counter() - began_s) < TURN_S:
            await call(next(keys))
            calls += 1
        return calls / took_s

    return lambda: runner.run(turn())


def batch_turns(mput: Callable[[Any], object], mget: Callable[[Any], Any]) -> dict[str, Turn]:
    """Store all keys, check that they can be read, and return the turns of the multi-key calls."""
    mput(ITEMS)
    if list(mget(KEYS)) != [VALUE] * BATCH:
        raise RuntimeError("a store did not return the values that were written")
    return {"mput": timed(lambda _: mput(ITEMS), BATCH), "mget": timed(lambda _: mget(KEYS), BATCH)}


def zkv_turns(stack: ExitStack, setup: Setup) -> dict[str, Turn]:
    """Start a zkv cluster and return its turns by call."""
    home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-compare-")))
    options: dict[str, Any] = {}
    if setup.durability != "memory":
        options = {"data_dir": home / "data", "durability": setup.durability}
    cluster = stack.enter_context(LocalCluster(setup.nodes, setup.replicas, **options))
    kv = stack.enter_context(cluster.client(timeout_s=TIMEOUT_S))
    turns = batch_turns(kv.mput, kv.mget) | {"get": timed(kv.get), "put": timed(lambda key: kv.put(key, VALUE))}
    if setup == SINGLE:
        runner = stack.enter_context(asyncio.Runner())
        async_kv = AsyncClient(cluster.manager, timeout_s=TIMEOUT_S)
        stack.callback(lambda: runner.run(async_kv.close()))
        turns["async get"] = awaited(runner, async_kv.get)
    return turns


def redis_turns(stack: ExitStack, *, pooled: bool = False) -> dict[str, Turn]:
    """Start one Redis server and return its turns by call. redis-py's default, a connection pool, is slower."""
    import redis.asyncio

    port = redis_servers.start_redis(stack.enter_context(Children()))
    client = stack.enter_context(redis.Redis(HOST, port, single_connection_client=not pooled))
    runner = stack.enter_context(asyncio.Runner())
    async_client: Any = redis.asyncio.Redis(host=HOST, port=port, single_connection_client=not pooled)
    stack.callback(lambda: runner.run(async_client.aclose()))
    return batch_turns(client.mset, client.mget) | {
        "get": timed(client.get),
        "put": timed(lambda key: client.set(key, VALUE)),
        "async get": awaited(runner, async_client.get),
    }


def replicate(pipeline: Any) -> None:
    """Execute a pipeline of redis-py, and wait in the same round trip until two replicas have its writes."""
    if pipeline.wait(2, 1000 * TIMEOUT_S).execute()[-1] != 2:
        raise RuntimeError("a Redis replica did not acknowledge a write")


def redis_wait_turns(stack: ExitStack) -> dict[str, Turn]:
    """Start one Redis server with two replicas and return its turns by call. Writes wait for both replicas."""
    import redis

    client = stack.enter_context(redis.Redis(HOST, redis_servers.start_redis(stack.enter_context(Children()), 2)))
    pipeline: Any = client.pipeline(transaction=False)
    turns = batch_turns(lambda items: replicate(pipeline.mset(items)), client.mget)
    return turns | {"put": timed(lambda key: replicate(pipeline.set(key, VALUE)))}


def redis_cluster_turns(stack: ExitStack) -> dict[str, Turn]:
    """Start a Redis Cluster without replicas and return its turns by call."""
    from redis.cluster import RedisCluster

    host, port = stack.enter_context(redis_servers.RedisServers(SHARDED.nodes, 0)).address
    client: Any = RedisCluster(host=host, port=port)
    stack.callback(client.close)
    return batch_turns(client.mset_nonatomic, client.mget_nonatomic)


def etcd_turns(stack: ExitStack) -> dict[str, Turn]:
    """Start three etcd members and return their turns by call."""
    put = etcd_servers.start_etcd(stack).put
    return {"put": timed(lambda key: put(key, VALUE))}


PEERS: Final[dict[str, Callable[[ExitStack], dict[str, Turn]]]] = {
    REDIS: redis_turns,
    REDIS_POOL: partial(redis_turns, pooled=True),
    REDIS_WAIT: redis_wait_turns,
    REDIS_CLUSTER: redis_cluster_turns,
    ETCD: etcd_turns,
}


def interleave(turns: dict[str, Turn], rounds: int) -> dict[str, list[int]]:
    """Return the rates of each side's turns. The order rotates, and a first round for warming up is not counted."""
    rates: dict[str, list[int]] = {side: [] for side in turns}
    order = list(turns)
    for _ in range(1 + rounds):
        for side in order:
            rates[side].append(round(turns[side]()))
        order.append(order.pop(0))
    return {side: found[1:] for side, found in rates.items()}


def installed_peers() -> tuple[set[str], dict[str, str]]:
    """Return the peers that can run here and their versions, and print a message about the others."""
    peers: set[str] = set()
    versions: dict[str, str] = {}
    for module, names in ((redis_servers, (REDIS, REDIS_POOL, REDIS_WAIT, REDIS_CLUSTER)), (etcd_servers, (ETCD,))):
        if lack := module.missing():
            click.echo(f"{names[0]} skipped: this machine lacks {lack}.", err=True)
        else:
            peers.update(names)
            versions |= module.versions()
    return peers, versions


@experiment(__doc__)
@click.option("--rows", default=",".join(ROWS), help=f"Rows to measure, separated by commas: {', '.join(ROWS)}.")
@click.option("--rounds", type=click.IntRange(min=1), default=25, show_default=True, help="Turns of each side.")
def main(rows: str, rounds: int) -> None:
    chosen = rows.split(",")
    if unknown := [name for name in chosen if name not in ROWS]:
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(ROWS)}", param_hint="--rows")
    peers, versions = installed_peers()
    click.echo(f"{'row':17}{'nodes':>5}{'replicas':>10}  {'durability':12}{'side':19}{'keys/s':>10}{'zkv / side':>12}")
    for setup, names in itertools.groupby((name for name in ROWS if name in chosen), lambda name: ROWS[name][0]):
        with ExitStack() as stack:
            sides = {ZKV: zkv_turns(stack, setup)}
            sides |= {peer: PEERS[peer](stack) for peer in setup.peers if peer in peers}
            for name in names:
                call = ROWS[name][1]
                rates = interleave({side: turns[call] for side, turns in sides.items()}, rounds)
                medians = {side: round(statistics.median(found)) for side, found in rates.items()}
                head = f"{name:17}{setup.nodes:5}{setup.replicas:10}  {setup.durability:12}"
                for side, rate in medians.items():
                    ratio = "" if side == ZKV else f"{medians[ZKV] / rate:12.2f}"
                    click.echo(f"{head if side == ZKV else '':46}{side:19}{rate:10,}{ratio}")
                record(
                    "compare",
                    key=("row",),
                    row=name,
                    call=call,
                    **setup._asdict(),
                    rounds=rounds,
                    other_versions=versions,
                    medians=medians,
                    keys_per_s=rates,
                )


if __name__ == "__main__":
    main()
