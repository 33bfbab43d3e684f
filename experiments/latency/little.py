"""Measure the fixed cost of scans, watches and job queues on a small data set.

The cluster has 5 nodes and 3 replicas. The script times `get`, `keys`, `count`, `len` of a `Map` and `scan` on 100
keys, and as a lower bound an `mget` of one key per node. It then measures the nodes' CPU time when idle, with an idle
watch, and with a client that polls for jobs ten times per second. Finally it times examples/work_queue.py with 500 jobs
and four workers, and an `mput` and a `flush` of many keys.

\b
    python experiments/latency/little.py
    python experiments/latency/little.py --quick

Exit status 1 if `keys` or `count` took more than 3 times as long as `get`, or `flush` took longer than `mput`.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from examples.work_queue import work
from experiments.shared.filling import fill
from experiments.shared.record import experiment, record
from tests.support.measuring import cpu_s, median_of
from zkv import Client, LocalCluster, Map

REST_S: Final = 8.0
"""Time without clients after which a cluster is in idle mode."""
KEYS: Final = 100
TIMES: Final = 3.0
WORKERS: Final = 4


def in_turn(kv: Client, rounds: int) -> dict[str, float]:
    """Return the median time of each operation, in milliseconds."""
    names = [f"key{number}" for number in range(KEYS)]
    kv.mput(dict.fromkeys(names, "value"))
    one_a_node = list({kv.locate(name): name for name in names}.values())
    everything = Map(kv, "key")
    calls: dict[str, Callable[[], Any]] = {
        "get": lambda: kv.get(names[0]),
        "mget_of_each_node": lambda: kv.mget(one_a_node),
        "keys": kv.keys,
        "count": kv.count,
        "len": lambda: len(everything),
        "scan": lambda: list(kv.scan()),
    }
    took_ms: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            began_s = time.perf_counter()
            call()
            took_ms[name].append(1000 * (time.perf_counter() - began_s))
    return {name: round(statistics.median(found), 3) for name, found in took_ms.items()}


def asleep(kv: Client, pids: list[int], seconds: float) -> dict[str, float]:
    """Return the CPU time of all nodes together, in milliseconds per second."""

    def used(rest: Callable[[], Any]) -> float:
        before_s, began_s = cpu_s(pids), time.monotonic()
        while time.monotonic() < began_s + seconds:
            rest()
        return round(1000 * (cpu_s(pids) - before_s) / (time.monotonic() - began_s), 1)

    def look() -> None:
        kv.keys("job:")
        time.sleep(0.1)

    time.sleep(REST_S)
    found = {"idle": used(lambda: time.sleep(0.1)), "with_somebody_who_looks": used(look)}
    with kv.watch() as events:
        return found | {"with_a_watch": used(lambda: events.poll(0.5))}


def shared_out(kv: Client, number: int) -> float:
    """Return the seconds that the workers need for `number` jobs, excluding process startup."""
    jobs, results = Map(kv, "queue:job:"), Map(kv, "queue:result:")
    spawn = get_context("spawn")
    workers = [spawn.Process(target=work, args=(kv.manager, False)) for _ in range(WORKERS)]
    jobs.update({f"job{number}": number for number in range(number)})
    for worker in workers:
        worker.start()
    while not results:
        time.sleep(0.001)
    began_s = time.monotonic()
    while jobs:
        time.sleep(0.01)
    took_s = time.monotonic() - began_s
    for worker in workers:
        worker.join()
    assert len(results) == number
    return round(took_s, 2)


def put_and_flushed(kv: Client, number: int) -> dict[str, float]:
    """Return how long it takes to write keys, and to delete them all, in seconds."""
    kv.flush()
    put_s = fill(kv, range(number), 100)
    began_s = time.monotonic()
    assert kv.flush() == number
    return {"mput_s": round(put_s, 2), "flush_s": round(time.monotonic() - began_s, 2)}


@experiment(__doc__)
@click.option("--rounds", default=1000, show_default=True, help="Repetitions of each operation.")
@click.option("--seconds", default=5.0, show_default=True, help="Length of each CPU measurement.")
@click.option("--jobs", default=500, show_default=True)
@click.option("--keys", default=1_000_000, show_default=True, help="Keys to write and flush.")
@click.option("--runs", default=3, show_default=True, help="Runs of the write and flush.")
@click.option("--quick", is_flag=True, help="Smoke test: 100 rounds, 100 jobs, 50,000 keys.")
def main(rounds: int, seconds: float, jobs: int, keys: int, runs: int, quick: bool) -> None:
    if quick:
        rounds, seconds, jobs, keys, runs = 100, 1.0, 100, 50_000, 1
    with LocalCluster(nodes=5, replicas=3) as cluster, cluster.client(timeout_s=60) as kv:
        took_ms = in_turn(kv, rounds)
        times = {name: round(of / took_ms["get"], 2) for name, of in took_ms.items()}
        click.echo(f"{KEYS} keys, median in ms: {took_ms}; times a get: {times}")
        nodes_ms = asleep(kv, [node["pid"] for node in cluster.status()["nodes"]], seconds)
        click.echo(f"all nodes together, ms of CPU time per second: {nodes_ms}")
        jobs_s = shared_out(kv, jobs)
        click.echo(f"{jobs} jobs, {WORKERS} workers: {jobs_s} s")
        rows = [put_and_flushed(kv, keys) for _ in range(runs)]
        flushed = {name: median_of(rows, name) for name in rows[0]}
        click.echo(f"{keys} keys: {flushed}")
    record(
        "little",
        rounds=rounds,
        seconds=seconds,
        keys=keys,
        runs=runs,
        quick=quick,
        took_ms=took_ms,
        times=times,
        nodes_ms_per_s=nodes_ms,
        jobs=jobs,
        jobs_s=jobs_s,
        flushed=flushed,
        rows=rows,
    )
    sys.exit(0 if max(times["keys"], times["count"]) <= TIMES and flushed["flush_s"] <= flushed["mput_s"] else 1)


if __name__ == "__main__":
    main()
