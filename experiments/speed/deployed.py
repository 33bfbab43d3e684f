"""Measure zkv as it is deployed: with and without a secret, in memory and with the default durability.

Each row compares a workload with a reference that runs under the same conditions, in alternating turns of a tenth of a
second. The result is the ratio of the median rates. Where zkv has a secret, Redis has TLS. Where zkv has a WAL with the
default durability, Redis has an append-only file that it syncs every second. Rows that need Redis are skipped if it is
not installed.

\b
    python experiments/speed/deployed.py
    python experiments/speed/deployed.py --rows get,put --deployment secret --no-record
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
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.speed.collection_costs import run_job
from experiments.speed.compare import ITEMS, KEYS, TIMEOUT_S, TURN_S, VALUE, Turn, interleave, replicate, timed
from experiments.speed.transactions import in_other_shard, transfer
from tests.support.processes import Children
from zkv import AsyncClient, Client, LocalCluster

COROUTINES: Final = 256
BATCH: Final = 4096
SMALL_VALUE: Final = b"x" * 16


class Deployment(NamedTuple):
    """The conditions under which both sides of a row run."""

    secret: bool
    wal: bool


DEPLOYMENTS: Final = {
    "memory": Deployment(secret=False, wal=False),
    "secret": Deployment(secret=True, wal=False),
    "wal": Deployment(secret=False, wal=True),
    "wal+secret": Deployment(secret=True, wal=True),
}


class Servers:
    """The servers and clients of one deployment and size. Each starts when it is first used, and ends with `stack`."""

    def __init__(self, stack: ExitStack, deployment: Deployment, nodes: int, replicas: int) -> None:
        self.stack, self.deployment, self.nodes, self.replicas = stack, deployment, nodes, replicas
        self.runner = stack.enter_context(asyncio.Runner())

    def without_secret(self) -> Servers:
        return Servers(self.stack, self.deployment._replace(secret=False), self.nodes, self.replicas)

    @cached_property
    def cluster(self) -> LocalCluster:
        home = self.stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-deployed-"))
        data_dir = home if self.deployment.wal else None
        cluster = LocalCluster(self.nodes, self.replicas, secure=self.deployment.secret, data_dir=data_dir)
        return self.stack.enter_context(cluster)

    @cached_property
    def kv(self) -> Client:
        kv = self.stack.enter_context(self.cluster.client(timeout_s=TIMEOUT_S))
        kv.mput(ITEMS)
        kv.hash("hash").update(ITEMS)
        kv.sorted_set("scores").update(dict.fromkeys(KEYS, 0))
        return kv

    @cached_property
    def async_kv(self) -> AsyncClient:
        kv = AsyncClient(self.cluster.manager, timeout_s=TIMEOUT_S, secret=self.cluster.secret)
        self.stack.callback(lambda: self.runner.run(kv.close()))
        return kv

    @cached_property
    def _redis_options(self) -> dict[str, Any]:
        children, (secret, wal) = self.stack.enter_context(Children()), self.deployment
        port = redis_servers.start_redis(children, self.replicas - 1, tls=secret, append_only=wal)
        return redis_servers.client_options(children, port, tls=secret)

    @cached_property
    def redis(self) -> Any:
        import redis

        client: Any = self.stack.enter_context(redis.Redis(**self._redis_options, single_connection_client=True))
        client.mset(ITEMS)
        client.hset("hash", mapping=ITEMS)
        client.zadd("scores", dict.fromkeys(KEYS, 0))
        return client

    @cached_property
    def async_redis(self) -> Any:
        """A client with a pool, which is faster for many coroutines than a single connection."""
        import redis.asyncio

        client = redis.asyncio.Redis(**self._redis_options, max_connections=COROUTINES)
        self.stack.callback(lambda: self.runner.run(client.aclose()))
        return client


def puts(put: Callable[[str, bytes], object]) -> Turn:
    return timed(lambda key: put(key, VALUE))


def batches(mput: Callable[[Any], object], mget: Callable[[Any], Any], count: int, value: bytes) -> Turn:
    """Return a turn that writes `count` keys of type bytes in one call, and reads them back in another."""
    keys = [b"batch:" + key.encode() for key in KEYS[:count]]
    items = dict.fromkeys(keys, value)

    def write_and_read(_: str) -> None:
        mput(items)
        if mget(keys)[-1] != value:
            raise RuntimeError("a store did not return the value that was written")

    return timed(write_and_read, 2 * count)


def coroutines(
    runner: asyncio.Runner, put: Callable[[str, bytes], Awaitable[object]], get: Callable[[str], Awaitable[object]]
) -> Turn:
    """Return a turn in which each coroutine writes a key and reads it back, again and again.

    Half of them begin with the read, and the turn is long, because the coroutines of a server do not run in step.
    """
    keys = [f"coroutine:{number}" for number in range(COROUTINES)]

    async def work(key: str, writes: bool, end_s: float) -> int:
        operations = 0
        while time.perf_counter() < end_s:
            if writes:
                await put(key, SMALL_VALUE)
            elif await get(key) != SMALL_VALUE:
                raise RuntimeError("a store did not return the value that was written")
            writes, operations = not writes, operations + 1
        return operations

    async def turn() -> float:
        began_s = time.perf_counter()
        workers = (work(key, number % 2 == 0, began_s + 4 * TURN_S) for number, key in enumerate(keys))
        return sum(await asyncio.gather(*workers)) / (time.perf_counter() - began_s)

    async def fill() -> None:
        for key in keys:
            await put(key, SMALL_VALUE)

    runner.run(fill())
    return lambda: runner.run(turn())


def zkv_coroutines(servers: Servers) -> Turn:
    return coroutines(servers.runner, servers.async_kv.put, servers.async_kv.get)


def redis_coroutines(servers: Servers) -> Turn:
    return coroutines(servers.runner, servers.async_redis.set, servers.async_redis.get)


def redis_replicated_puts(servers: Servers) -> Turn:
    pipeline = servers.redis.pipeline(transaction=False)
    return puts(lambda key, value: replicate(pipeline.set(key, value)))


def transfers(servers: Servers) -> Turn:
    """Return a turn of transfers between two shards."""
    return timed(lambda key: servers.kv.transact(transfer, (source := f"account:{key}"), in_other_shard(source)))


class Row(NamedTuple):
    """A workload and its reference."""

    nodes: int
    replicas: int
    workload: Callable[[Servers], Turn]
    reference: Callable[[Servers], Turn]
    needs_redis: bool = True
    needs_secret: bool = False


def batch_row(value: bytes) -> Row:
    return Row(
        7,
        1,
        lambda on: batches(on.kv.mput, on.kv.mget, BATCH, value),
        lambda on: batches(on.redis.mset, on.redis.mget, BATCH, value),
    )


ROWS: Final = {
    "get": Row(1, 1, lambda on: timed(on.kv.get), lambda on: timed(on.redis.get)),
    "put": Row(1, 1, lambda on: puts(on.kv.put), lambda on: puts(on.redis.set)),
    "hash-get": Row(1, 1, lambda on: timed(on.kv.hash("hash").get), lambda on: timed(partial(on.redis.hget, "hash"))),
    "sorted-incr": Row(
        1,
        1,
        lambda on: timed(on.kv.sorted_set("scores").incr),
        lambda on: timed(partial(on.redis.zincrby, "scores", 1)),
    ),
    "coroutines": Row(1, 1, zkv_coroutines, redis_coroutines),
    "put-replicated": Row(3, 3, lambda on: puts(on.kv.put), redis_replicated_puts),
    "job": Row(3, 3, lambda on: timed(run_job(on.kv)), lambda on: puts(on.kv.put), needs_redis=False),
    "transfer": Row(3, 3, transfers, lambda on: puts(on.kv.put), needs_redis=False),
    "put-secret": Row(
        3,
        3,
        lambda on: puts(on.kv.put),
        lambda on: puts(on.without_secret().kv.put),
        needs_redis=False,
        needs_secret=True,
    ),
    "batches-16": batch_row(SMALL_VALUE),
    "batches-100": batch_row(VALUE),
    "coroutines-replicated": Row(
        7, 3, zkv_coroutines, lambda on: batches(on.kv.mput, on.kv.mget, COROUTINES, SMALL_VALUE), needs_redis=False
    ),
}
"""Adjacent rows with the same numbers of nodes and replicas share their servers."""


def measure(deployment: str, names: list[str], rounds: int) -> None:
    """Measure, print and record these rows in one deployment."""
    for (nodes, replicas), group in itertools.groupby(names, lambda name: (ROWS[name].nodes, ROWS[name].replicas)):
        with ExitStack() as stack:
            servers = Servers(stack, DEPLOYMENTS[deployment], nodes, replicas)
            for name in group:
                row = ROWS[name]
                rates = interleave({"zkv": row.workload(servers), "reference": row.reference(servers)}, rounds)
                ours, theirs = (round(statistics.median(found)) for found in rates.values())
                click.echo(f"{deployment:12}{name:23}{ours:10,}{theirs:13,}{ours / theirs:8.2f}{theirs / ours:9.2f}")
                record(
                    "deployed",
                    key=("deployment", "row"),
                    deployment=deployment,
                    row=name,
                    nodes=nodes,
                    replicas=replicas,
                    medians={"zkv": ours, "reference": theirs},
                    per_s=rates,
                )


@experiment(__doc__)
@click.option("--rows", default=",".join(ROWS), help=f"Rows to measure, separated by commas: {', '.join(ROWS)}.")
@click.option("--deployment", "deployments", type=click.Choice(list(DEPLOYMENTS)), multiple=True, help="Default: all.")
@click.option("--rounds", type=click.IntRange(min=1), default=21, show_default=True, help="Turns of each side.")
def main(rows: str, deployments: tuple[str, ...], rounds: int) -> None:
    chosen = rows.split(",")
    if unknown := [name for name in chosen if name not in ROWS]:
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(ROWS)}", param_hint="--rows")
    if lack := redis_servers.missing():
        click.echo(f"Redis skipped: this machine lacks {lack}.", err=True)
    possible = [name for name, row in ROWS.items() if name in chosen and not (lack and row.needs_redis)]
    click.echo(f"{'deployment':12}{'row':23}{'zkv/s':>10}{'reference/s':>13}{'ratio':>8}{'inverse':>9}")
    for deployment in deployments or DEPLOYMENTS:
        has_secret = DEPLOYMENTS[deployment].secret
        measure(deployment, [name for name in possible if has_secret or not ROWS[name].needs_secret], rounds)


if __name__ == "__main__":
    main()
