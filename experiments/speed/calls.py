"""Measure everyday calls on three nodes with three replicas and each write on disk, in turn with Redis.

Redis has two replicas and `appendfsync always`. Each of its writes is followed by WAIT 2 in the same round trip.
Neither store encrypts, except with --secret: zkv then has a secret and Redis has TLS, but the gateway has no TLS.
everyday/workloads.py defines the calls.

\b
callers  who makes the calls
one      one thread
threads  four threads
tasks    100 asyncio tasks
beside   one thread, while another process waits for a lock and reads a key ten times a second

Threads and tasks share one client of zkv. With redis-py, each has its own connection, which is its fastest setting.
A turn takes a tenth of a second, or three tenths with tasks. A ratio is zkv's median rate divided by that of Redis.
Calls that are the same on Redis, such as `put` and `gateway-set`, take turns with each other and share Redis's figure.
For some calls, a second cluster with one shard takes part too.

The exit status is 1 if a call fails, and 3 if one caller on one shard stays below a ratio in `ONE_SHARD_TARGETS`.

\b
    python experiments/speed/calls.py
    python experiments/speed/calls.py --call get --call counter --secret
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import click
import redis.asyncio

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.gateway.processes import password_of
from experiments.shared import redis_servers
from experiments.shared.clusters import stored_cluster
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from experiments.shared.turns import Turn, interleave
from experiments.shared.verdict import conclude
from experiments.speed.contention import selection
from experiments.speed.everyday import workloads
from experiments.speed.everyday.bystander import bystander
from experiments.speed.everyday.callers import TASKS, in_tasks, in_threads
from experiments.speed.everyday.workloads import WORKLOADS, Call
from tests.support.processes import Children
from zkv import AsyncClient

CALLERS: Final = ("one", "threads", "tasks", "beside")
KEY: Final = ("call", "callers", "secret")
THREADS: Final = 4
TIMEOUT_S: Final = 60.0
APPENDFSYNC: Final = {"disk": "always", "process": "everysec"}
"""For each durability, the setting with which Redis syncs as often."""
ONE_SHARD_CALLS: Final = ("put", "mget-5", "two-shards", "counter")
ONE_SHARD_TARGETS: Final = {"mget-5": 0.55, "two-shards": 0.18}

Rates = dict[str, list[float]]
"""The calls per second in each turn, by side."""


class Clients(NamedTuple):
    """The clients of one store."""

    of_threads: list[Any]
    of_tasks: Any


class Stores:
    """A cluster with a gateway, Redis, and their clients. They hold the data, and run until `stack` is closed."""

    def __init__(
        self, stack: ExitStack, *, secret: bool, shards: int = 1024, nodes: int = 3, durability: str = "disk"
    ) -> None:
        self._stack, self._runner = stack, stack.enter_context(asyncio.Runner())
        children = stack.enter_context(Children())
        options: dict[str, Any] = {"secret": secret, "shards": shards, "durability": durability, "gateway": True}
        cluster = self._cluster = stack.enter_context(stored_cluster(nodes, 3, **options))
        port = redis_servers.start_redis(children, 2, tls=secret, appendfsync=APPENDFSYNC[durability])
        self._redis_options = redis_servers.client_options(children, port, tls=secret)
        kv = stack.enter_context(cluster.client(timeout_s=TIMEOUT_S))
        async_kv = AsyncClient(cluster.manager, timeout_s=TIMEOUT_S, secret=cluster.secret)
        stack.callback(lambda: self._runner.run(async_kv.close()))
        self.zkv, self.redis = Clients([kv] * THREADS, async_kv), self._connect(self._redis_options)
        password = password_of(cluster.secret)
        self.gateway = self._connect({**redis.asyncio.connection.parse_url(cluster.gateway_url), "password": password})
        workloads.fill(kv)
        workloads.fill_redis(self.redis.of_threads[0])
        with cluster.client(namespace="redis", timeout_s=TIMEOUT_S) as behind_gateway:
            behind_gateway.mput(workloads.ITEMS)
        workloads.fill_hashes(self.gateway.of_threads[0])

    @contextmanager
    def turns(self, names: Sequence[str], callers: str) -> Iterator[dict[str, Turn]]:
        """Provide the turns of a group of calls and of Redis, and run the other client if the callers need one."""
        turns = {"Redis": self._turn(WORKLOADS[names[0]].redis, self.redis, callers)}
        for name in names:
            workload = WORKLOADS[name]
            turns[name] = self._turn(workload.zkv, self.gateway if workload.uses_gateway else self.zkv, callers)
        other = bystander(self._cluster.manager, self._cluster.secret, self._redis_options)
        with other if callers == "beside" else nullcontext():
            yield turns

    def _turn(self, call: Call, clients: Clients, callers: str) -> Turn:
        if callers == "tasks":
            return in_tasks(call, clients.of_tasks, self._runner)
        return in_threads(call, clients.of_threads[: THREADS if callers == "threads" else 1])

    def _connect(self, address: dict[str, Any]) -> Clients:
        options = address | {"socket_timeout": TIMEOUT_S, "socket_connect_timeout": TIMEOUT_S}
        links = [redis.Redis(**options, single_connection_client=True) for _ in range(THREADS)]
        pool = redis.asyncio.Redis(**options, max_connections=TASKS)
        self._stack.callback(lambda: self._runner.run(pool.aclose()))
        return Clients([self._stack.enter_context(link) for link in links], pool)


def groups_of(calls: Sequence[str]) -> list[list[str]]:
    """Group the calls that are the same on Redis."""
    groups: dict[Call, list[str]] = {}
    for name in dict.fromkeys(calls):
        groups.setdefault(WORKLOADS[name].redis, []).append(name)
    return list(groups.values())


def measure(spread: Stores, single: Stores, group: list[str], callers: str, rounds: int) -> dict[str, Rates]:
    """Return the rates of each call of a group. The cluster of `single` has one shard."""
    with ExitStack() as stack:
        turns = stack.enter_context(spread.turns(group, callers))
        if in_one_shard := [name for name in group if name in ONE_SHARD_CALLS]:
            single_turns = stack.enter_context(single.turns(in_one_shard, callers))
            turns |= {f"{name}, one shard": single_turns[name] for name in in_one_shard}
        per_s = interleave(turns, rounds)
    rates = {name: {"zkv": per_s[name], "Redis": per_s["Redis"]} for name in group}
    for name in in_one_shard:
        rates[name]["one shard"] = per_s[f"{name}, one shard"]
    return rates


def show(name: str, callers: str, per_s: Rates) -> None:
    ours, theirs, *in_one_shard = map(median, per_s.values())
    ratios = "".join(f"{rate / theirs:11.3f}" for rate in (ours, *in_one_shard))
    click.echo(f"{name:21}{callers:9}{ours:10,.1f}{theirs:10,.1f}{ratios}")


def missed_targets(name: str, callers: str, per_s: Rates) -> Iterator[str]:
    if callers == "one" and name in ONE_SHARD_TARGETS:
        ratio = median(per_s["one shard"]) / median(per_s["Redis"])
        if ratio < ONE_SHARD_TARGETS[name]:
            yield f"{name} with one shard: the rate is {ratio:.3f} of Redis's, not {ONE_SHARD_TARGETS[name]}"


@experiment(__doc__)
@selection("call", list(WORKLOADS))
@click.option("--callers", "kinds", type=click.Choice(CALLERS), multiple=True, default=CALLERS, help="May be repeated.")
@click.option("--rounds", type=click.IntRange(min=1), default=7, show_default=True, help="Turns of each side.")
@click.option("--secret", is_flag=True, help="Encrypt the connections.")
@click.option(
    "--nodes", type=click.IntRange(min=3), default=3, show_default=True, help="Only runs with 3 are recorded."
)
@announced(260)
def main(calls: Sequence[str], kinds: Sequence[str], rounds: int, secret: bool, nodes: int) -> None:
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    common = {"secret": secret, "peers": redis_servers.versions()}
    click.echo(f"{'call':21}{'callers':9}{'zkv/s':>10}{'Redis/s':>10}{'ratio':>11}{'one shard':>11}")
    missed: list[str] = []
    with ExitStack() as stack:
        spread = Stores(stack, secret=secret, nodes=nodes)
        single = Stores(stack, secret=secret, nodes=nodes, shards=1)
        for group in groups_of(calls or list(WORKLOADS)):
            for callers in (kind for kind in kinds if WORKLOADS[group[0]].is_concurrent or kind in ("one", "beside")):
                for name, per_s in measure(spread, single, group, callers, rounds).items():
                    show(name, callers, per_s)
                    missed += missed_targets(name, callers, per_s)
                    if nodes == 3:
                        record("calls", key=KEY, call=name, callers=callers, per_s=per_s, **common)
    conclude(missed)


if __name__ == "__main__":
    main()
