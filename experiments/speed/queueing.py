"""Measure the throughput of a queue with four workers, and the CPU time that they use while idle.

Time is measured from the first put until the last job is done. The baseline is an mput and an mdelete of as many keys,
interleaved with the queue's runs.

\b
    python experiments/speed/queueing.py
"""

from __future__ import annotations

import json
import sys
import time
import timeit
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from tests.support.measuring import cpu_s
from tests.support.processes import working
from zkv import Client, LocalCluster

WORKERS: Final = 4
VALUE: Final = bytes(100)
IDLE_S: Final = 30.0
REST_S: Final = 10.0
"""Time without clients after which a cluster is in idle mode."""


def _work(end: Connection, manager: str, batch: int, wait_s: float) -> None:
    with Client(manager, timeout_s=30) as kv:
        jobs, done, last_s = kv.queue("jobs"), 0, 0.0
        jobs.take(0)
        end.send("ready")
        end.recv()
        used_s = time.process_time()
        while taken := jobs.take_many(batch, wait_s):
            done, last_s = done + jobs.done(*taken), time.monotonic()
        end.recv()
        end.send((done, last_s, time.process_time() - used_s))


def through(kv: Client, batch: int, count: int) -> tuple[float, float]:
    """Return the jobs per second of the queue and of the baseline."""
    with working(_work, *[(kv.manager, batch, 1.0)] * WORKERS) as reports:
        jobs, began_s = kv.queue("jobs"), time.monotonic()
        for _ in range(count // batch):
            jobs.put_many([VALUE] * batch)
    assert sum(done for done, _, _ in reports) == count
    took_s, began_s = max(last_s for _, last_s, _ in reports) - began_s, time.monotonic()
    for first in range(0, count, batch):
        keys = [f"key{number}" for number in range(first, first + batch)]
        kv.mput(dict.fromkeys(keys, VALUE))
        kv.mdelete(keys)
    return count / took_s, count / (time.monotonic() - began_s)


def resting(pids: list[int]) -> float:
    """Wait for idle mode, and return the CPU time of these processes in milliseconds per second."""
    time.sleep(REST_S)
    used_s = cpu_s(pids)
    time.sleep(IDLE_S)
    return round(1000 * (cpu_s(pids) - used_s) / IDLE_S, 1)


@experiment(__doc__)
@click.option("--runs", default=3, show_default=True)
def main(runs: int) -> None:
    figures: dict[str, Any] = {}
    with LocalCluster(3, 3) as cluster, cluster.client(timeout_s=30) as kv:
        pids = [node["pid"] for node in cluster.status()["nodes"]]
        figures["nodes_without_workers_ms_a_second"] = resting(pids)
        with working(_work, *[(kv.manager, 1, REST_S + IDLE_S)] * WORKERS) as reports:
            figures["idle_nodes_ms_a_second"] = resting(pids)
        figures["idle_worker_ms_a_second"] = round(1000 * median(one[2] for one in reports) / (REST_S + IDLE_S), 1)
        for batch, count in ((1, 500), (100, 20_000), (500, 30_000)):
            jobs, floor = zip(*(through(kv, batch, count) for _ in range(runs)), strict=True)
            figures[f"batches_of_{batch}"] = {"jobs_per_s": round(median(jobs)), "floor_per_s": round(median(floor))}
        kv.put("config:limit", 1)
        with kv.mirror("config:") as config:
            figures["mirror_read_us"] = round(timeit.timeit(lambda: config["limit"], number=10**6), 2)
    click.echo(json.dumps(figures, indent=1))
    record("queueing", workers=WORKERS, **figures)


if __name__ == "__main__":
    main()
