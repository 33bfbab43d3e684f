"""Measure the gateway beside Redis, in turn.

Single commands and pipelines come from redis-py, and `redis-benchmark` uses 50 connections. Their cluster has one node.
The job queues RQ and BullMQ use a cluster of three nodes and three replicas. Redis then has two replicas, and does not
wait for them. RQ's default worker forks for each job, and its `SimpleWorker` does not. BullMQ adds and processes each
job with Lua scripts. The rows for one shard show the cost of transactions across shards.
Each figure is the median of the rounds. The exit status is 1 if a ratio is below its limit.

The part `namespaces` runs only if it is named, and is saved in results/one_shard.jsonl. One cluster of three nodes and
three replicas has two gateways, one for the namespace `redis` and one for `{redis}`, which lives in one shard. Both
take turns with Redis. This part also measures a job in three Lua scripts (lua_jobs.py), and takes about two minutes.

BullMQ is measured only if Node.js finds it: run `npm install bullmq ioredis` outside the repository, and set NODE_PATH
to the folder `node_modules` there.

With --against, the script compares the single commands of this checkout with those of another checkout or commit. It
uses `redis-benchmark` with 1 and with 100 connections. Each side has a cluster of one node that runs its own code. The
exit status is 1 if this checkout reaches less than 95 % of the other's rate. The results are saved only with --record.

\b
    python experiments/gateway/speed.py
    python experiments/gateway/speed.py --rounds 2 --part rq --no-record
    python experiments/gateway/speed.py --part namespaces
    python experiments/gateway/speed.py --against HEAD~10
"""

from __future__ import annotations

import csv
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from statistics import geometric_mean, median
from typing import Final

import click
import redis
from click.core import ParameterSource
from rq import Queue, SimpleWorker, Worker

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.gateway.lua_jobs import LuaQueue
from experiments.gateway.processes import checkout_of, start_gateway, start_gateway_of
from experiments.shared.record import ROOT, experiment, record
from experiments.shared.redis_servers import start_redis, versions
from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.core.settings import ClusterSettings
from zkv.launcher.ports import HOST

KEYS: Final = [f"key{number}" for number in range(100)]
VALUE: Final = "v" * 100
TURN_S: Final = 0.1
JOBS: Final = 50
BULLMQ_RATE: Final = Path(__file__).with_name("bullmq_rate.js")
BULLMQ_TIMEOUT_S: Final = 60.0
LIMITS: Final = {"GET": 0.3, "100 GETs": 0.1, "100 GETs, `--order key`": 0.35, "RQ worker": 0.35}
NAMESPACES: Final = {"spread": "redis", "one shard": "{redis}"}
ONE_SHARD_LIMITS: Final = {
    "RQ `enqueue`": 0.1,
    "RQ `SimpleWorker`": 0.11,
    "job in three Lua scripts": 0.02,
    "100 SETs": 0.18,
}
COMPARED_COMMANDS: Final = ("SET", "GET", "INCR", "LPUSH", "RPOP", "HSET")
"""GET finds keys that SET has written, and RPOP takes the items of LPUSH."""
REQUESTS: Final = {1: 500, 100: 2000}
"""The number of callers -> the requests of one turn in a comparison of two checkouts."""
STARTS: Final = 2
"""Both checkouts are started this often, because the speed of a program varies a little from one start to the next."""
MIN_RATIO_TO_OTHER: Final = 0.95

Measure = Callable[[redis.Redis], float]
"""Returns commands or jobs per second."""
Row = tuple[str, Measure, Mapping[str, int]]
"""Its name, its measurement, and the port of each side."""


def rate(work: Callable[[], object], operations: int) -> float:
    """Repeat `work` for one turn, and return its operations per second."""
    count, began_s = 0, time.perf_counter()
    while (passed_s := time.perf_counter() - began_s) < TURN_S:
        work()
        count += operations
    return count / passed_s


def singly(command: str, arguments: tuple[str, ...], link: redis.Redis) -> float:
    return rate(lambda: [link.execute_command(command, key, *arguments) for key in KEYS], len(KEYS))


def pipelined(command: str, arguments: tuple[str, ...], link: redis.Redis) -> float:
    def work() -> None:
        pipeline = link.pipeline(transaction=False)
        for key in KEYS:
            pipeline.execute_command(command, key, *arguments)
        pipeline.execute()

    return rate(work, len(KEYS))


def benchmark(test: str, link: redis.Redis, callers: int = 50, requests: int = 5000) -> float:
    port = str(link.get_connection_kwargs()["port"])
    command = ["redis-benchmark", "-h", HOST, "-p", port, "-r", "1000", "-t", test, "--csv"]
    command += ["-c", str(callers), "-n", str(requests)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return float(list(csv.reader(output.splitlines()))[-1][1])


def enqueue(link: redis.Redis) -> float:
    queue = Queue("waiting", connection=link)
    return rate(lambda: queue.enqueue("operator.neg", 1), 1)


def work_off(worker_class: type[Worker], link: redis.Redis) -> float:
    """Return the rate between the starts of the first and the last job, which leaves out the worker's own start."""
    queue = Queue(connection=link)
    jobs = [queue.enqueue("operator.neg", number) for number in range(JOBS)]
    worker = worker_class([queue], connection=link)
    worker.subscribe = lambda: None  # the thread for its control channel can take a minute to stop, also on Redis
    worker.work(burst=True, logging_level="ERROR")
    first, last = (queue.fetch_job(job.id) for job in (jobs[0], jobs[-1]))
    assert last.return_value() == 1 - JOBS
    return (JOBS - 1) / (last.started_at - first.started_at).total_seconds()


def lua_jobs(link: redis.Redis) -> float:
    return rate(LuaQueue(link).run_job, 1)


def bullmq_jobs(link: redis.Redis) -> float:
    environment = os.environ | {"REDIS_URL": f"redis://{HOST}:{link.get_connection_kwargs()['port']}"}
    return float(subprocess.check_output(["node", BULLMQ_RATE], env=environment, timeout=BULLMQ_TIMEOUT_S))


def bullmq_version() -> str:
    """Return the version of BullMQ, or "" if it or Node.js is not installed."""
    if shutil.which("node") is None:
        return ""
    command = ["node", "--print", "require('bullmq/package.json').version"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def command_rows(children: Children) -> Iterator[Row]:
    with LocalCluster(1, 1) as cluster:
        ordered, by_key = free_ports(2)
        start_gateway(children, "ordered", cluster.manager, ordered)
        start_gateway(children, "by-key", cluster.manager, by_key, "--order", "key")
        ports = {"zkv": ordered, "redis": start_redis(children)}
        for command, arguments in (("SET", (VALUE,)), ("GET", ())):
            yield command, partial(singly, command, arguments), ports
            yield f"100 {command}s", partial(pipelined, command, arguments), ports
            yield f"100 {command}s, `--order key`", partial(pipelined, command, arguments), ports | {"zkv": by_key}
            yield f"`redis-benchmark` {command}", partial(benchmark, command), ports


def replicated_rows(measures: Mapping[str, Measure], children: Children) -> Iterator[Row]:
    redis_port = start_redis(children, 2)
    for suffix, shards in (("", ClusterSettings().shards), (", one shard", 1)):
        with LocalCluster(3, 3, shards=shards) as cluster:
            (port,) = free_ports(1)
            start_gateway(children, f"replicated{port}", cluster.manager, port)
            for name, measure in measures.items():
                yield name + suffix, measure, {"zkv": port, "redis": redis_port}


RQ: Final[dict[str, Measure]] = {
    "RQ `enqueue`": enqueue,
    "RQ worker": partial(work_off, Worker),
    "RQ `SimpleWorker`": partial(work_off, SimpleWorker),
}
PARTS: Final[dict[str, Callable[[Children], Iterator[Row]]]] = {
    "commands": command_rows,
    "rq": partial(replicated_rows, RQ),
    "bullmq": partial(replicated_rows, {"BullMQ job": bullmq_jobs}),
}


def take_turns(measure: Measure, ports: Mapping[str, int], rounds: int) -> dict[str, list[float]]:
    """Return the rates of each side, without those of a first round that only warms up."""
    rates = defaultdict(list)
    links = {side: redis.Redis(HOST, port) for side, port in ports.items()}
    for number in range(1 + rounds):
        for side in list(links)[:: -1 if number % 2 else 1]:
            rates[side].append(measure(links[side]))
    return {side: found[1:] for side, found in rates.items()}


def medians(rates: Mapping[str, list[float]]) -> dict[str, float]:
    return {side: round(median(found), 1) for side, found in rates.items()}


def compare_namespaces(rounds: int) -> bool:
    """Measure and record a spread namespace and one in one shard. Return whether the latter misses a limit."""
    measures = {name: RQ[name] for name in ("RQ `enqueue`", "RQ `SimpleWorker`")}
    measures |= {"100 SETs": partial(pipelined, "SET", (VALUE,)), "job in three Lua scripts": lua_jobs}
    peers, has_missed = versions(), False
    if version := bullmq_version():
        measures["BullMQ job"], peers = bullmq_jobs, peers | {"bullmq": version}
    with LocalCluster(3, 3) as cluster, Children() as children:
        ports = dict(zip(NAMESPACES, free_ports(len(NAMESPACES)), strict=True))
        for side, port in ports.items():
            start_gateway(children, f"gateway{port}", cluster.manager, port, "--namespace", NAMESPACES[side])
        ports["redis"] = start_redis(children, 2)
        for name, measure in measures.items():
            per_s = medians(take_turns(measure, ports, rounds))
            ratios = {side: per_s[side] / per_s["redis"] for side in NAMESPACES}
            has_missed |= ratios["one shard"] < ONE_SHARD_LIMITS.get(name, 0)
            shown = ", ".join(f"{NAMESPACES[side]} {per_s[side]:,.0f} ({ratios[side]:.3f})" for side in NAMESPACES)
            click.echo(f"{name}: Redis {per_s['redis']:,.0f} a second, {shown}")
            record("one_shard", key=("part", "row"), part="gateway", row=name, per_s=per_s, peers=peers)
    return has_missed


def compare_checkouts(other: str, rounds: int, *, records: bool) -> bool:
    """Print the rates of this checkout and of another one, and return whether this one is too slow in some row."""
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with checkout_of(other) as checkout:
        for start in range(STARTS):
            with Children() as children:
                sides = [("this", ROOT), ("other", checkout)][:: -1 if start % 2 else 1]
                ports = {side: start_gateway_of(children, side, root) for side, root in sides}
                for callers, requests in REQUESTS.items():
                    for command in COMPARED_COMMANDS:
                        measure = partial(benchmark, command, callers=callers, requests=requests)
                        for side, found in take_turns(measure, ports, rounds).items():
                            rates[f"{command}, {callers} at once"][side] += found
    ratios = []
    for name, found_by_side in rates.items():
        per_s = medians(found_by_side)
        ratios.append(per_s["this"] / per_s["other"])
        click.echo(f"{name}: {per_s['this']:,.0f} a second, {ratios[-1]:.3f} of the other's {per_s['other']:,.0f}")
        if records:
            record("gateway", key=("part", "row"), part="checkouts", row=name, per_s=per_s)
    click.echo(f"Geometric mean of the ratios: {geometric_mean(ratios):.3f}")
    return min(ratios) < MIN_RATIO_TO_OTHER


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=7, show_default=True, help="Turns for each side.")
@click.option("--part", "parts", type=click.Choice([*PARTS, "namespaces"]), multiple=True, default=list(PARTS))
@click.option("--against", metavar="FOLDER|COMMIT", help="Compare with this version of zkv instead of Redis.")
def main(rounds: int, parts: tuple[str, ...], against: str | None) -> None:
    if against is not None:
        records = click.get_current_context().get_parameter_source("record") == ParameterSource.COMMANDLINE
        sys.exit(compare_checkouts(against, rounds, records=records))
    has_missed = False
    for part in parts:
        if part == "namespaces":
            has_missed |= compare_namespaces(rounds)
            continue
        peers = versions() | ({"bullmq": bullmq_version()} if part == "bullmq" else {})
        if not all(peers.values()):
            click.echo("BullMQ is skipped, because Node.js does not find it. See --help.")
            continue
        with Children() as children:
            for name, measure, ports in PARTS[part](children):
                per_s = medians(take_turns(measure, ports, rounds))
                ratio = per_s["zkv"] / per_s["redis"]
                has_missed |= ratio < LIMITS.get(name, 0)
                click.echo(f"{name}: {per_s['zkv']:,.0f} a second, {ratio:.3f} of Redis's {per_s['redis']:,.0f}")
                record("gateway", key=("part", "row"), part=part, row=name, per_s=per_s, peers=peers)
    sys.exit(has_missed)


if __name__ == "__main__":
    main()
