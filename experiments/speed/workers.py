"""Run empty jobs with `zkv worker` on three replicas, in turn with RQ's workers on one Redis server.

A turn fills a queue and runs a worker in burst mode. It lasts from the start of the first job to the start of the last,
so it does not include the start of the worker. Each side also runs beside a client that reads a key every 5 ms, and
with jobs of which every tenth fails. No job is retried.

With `--failures`, it instead counts the processes and the CPU time that zkv needs if every tenth job fails, with and
without the budget that postpones the replacement of processes. These results are not recorded.
"""

from __future__ import annotations

import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Final

import click
import redis
import rq

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.progress import announced, step
from experiments.shared.record import experiment, record
from tests.support.processes import Children
from zkv import Client, LocalCluster
from zkv.launcher.ports import HOST

TIMEOUT_S: Final = 120.0
READ_EVERY_S: Final = 0.005
MODULE: Final = """\
import time

with open("imports", "a") as file:
    file.write(".")

def stamp(value):
    if value == "fails":
        raise KeyError(value)
    if value == "timed":
        with open("times", "a") as file:
            print(time.monotonic(), file=file)

def plain(job):
    stamp("fails" if job.value == "fails once" and job.tries == 1 else job.value)

async def awaiting(job):
    plain(job)
"""
WITHOUT_BUDGET: Final = """\
import runpy
from zkv.worker.floods import ReplacementBudget

ReplacementBudget.spend = lambda *_: None
runpy.run_module("zkv", run_name="__main__")
"""
FAILURES: Final = ("fails once", 5), ("fails", 5), ("fails", 1)
"""The value of the failing jobs, and `--tries`."""


def values_of(jobs: int, has_failures: bool) -> list[str]:
    return ["timed", *("fails" if has_failures and number % 10 == 0 else "" for number in range(jobs - 2)), "timed"]


def jobs_per_s(children: Children, arguments: str, jobs: int, read: Callable[[str], object] | None) -> float:
    """Run a worker until its queue is empty, and call `read` meanwhile."""
    worker = children.start("worker", [sys.executable, "-m", *arguments.split(), "--burst"])
    until_s = time.monotonic() + TIMEOUT_S
    while read is not None and worker.poll() is None and time.monotonic() < until_s:
        read("key")
        time.sleep(READ_EVERY_S)
    if status := worker.wait(TIMEOUT_S):
        raise subprocess.CalledProcessError(status, arguments)
    times = children.directory / "times"
    first_s, last_s = sorted(map(float, times.read_text().split()))
    times.unlink()
    return (jobs - 1) / (last_s - first_s)


def zkv_turn(children: Children, kv: Client, arguments: str, jobs: int, has_reader: bool, has_failures: bool) -> float:
    if has_failures:  # each dead letter needs a new process
        jobs = max(10, jobs // 5)
    values = values_of(jobs, has_failures)
    kv.flush("")
    kv.queue("jobs").put_many(values)
    command = f"zkv worker empty_jobs:{arguments} --queue jobs --tries 1 --manager {kv.manager}"
    rate = jobs_per_s(children, command, jobs, kv.get if has_reader else None)
    if sum(kv.queue("jobs").counts().values()) != values.count("fails"):
        raise click.ClickException("zkv worker has left jobs in the queue")
    return rate


def rq_turn(children: Children, url: str, kind: str, jobs: int, has_reader: bool, has_failures: bool) -> float:
    """Like zkv, RQ neither stores a result nor logs a job that succeeds."""
    with redis.Redis.from_url(url) as link:
        queue = rq.Queue("jobs", connection=link)
        queue.enqueue_many(
            [queue.prepare_data("empty_jobs.stamp", (value,), result_ttl=0) for value in values_of(jobs, has_failures)]
        )
        command = f"rq.cli worker jobs --url {url} --worker-class rq.{kind} --quiet"
        return jobs_per_s(children, command, jobs, link.get if has_reader else None)


def cost_of_turn(children: Children, arguments: str) -> str:
    """Run a worker until its queue is empty, and describe what it has used."""
    imports = children.directory / "imports"
    imports.write_text("")
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    worker = children.start("worker", [sys.executable, "-m", *arguments.split(), "--burst"])
    if status := worker.wait(5 * TIMEOUT_S):
        raise subprocess.CalledProcessError(status, arguments)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return f"{len(imports.read_text())} processes, {cpu_s:.1f} s of CPU time"


def count_cost_of_failures(children: Children, kv: Client, jobs: int) -> None:
    (children.directory / "without_budget.py").write_text(WITHOUT_BUDGET)
    for function, (value, tries) in product(("plain", "awaiting --concurrency 100"), FAILURES):
        for program in ("zkv", "without_budget") if tries > 1 else ("zkv",):
            kv.flush("")
            kv.queue("jobs").put_many([value if number % 10 == 0 else "" for number in range(jobs)])
            options = f"--queue jobs --tries {tries} --backoff 0 --manager {kv.manager}"
            cost = cost_of_turn(children, f"{program} worker empty_jobs:{function} {options}")
            click.echo(f"{jobs} jobs, {function}, every tenth {value}, {tries=}, {program}: {cost}")


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True, help="Turns of each side.")
@click.option("--jobs", type=click.IntRange(min=10), default=1000, show_default=True, help="Jobs in a turn.")
@click.option("--failures", is_flag=True, help="Only count what failing jobs cost zkv.")
@announced(410)
def main(rounds: int, jobs: int, failures: bool) -> None:
    if failures:
        with LocalCluster(nodes=1) as cluster, cluster.client() as kv, Children() as children:
            (children.directory / "empty_jobs.py").write_text(MODULE)
            count_cost_of_failures(children, kv, jobs)
        return
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    with LocalCluster(nodes=3, replicas=3) as cluster, cluster.client() as kv, Children() as children:
        (children.directory / "empty_jobs.py").write_text(MODULE)
        url = f"redis://{HOST}:{redis_servers.start_redis(children)}"
        sides = {
            "RQ's SimpleWorker": partial(rq_turn, children, url, "SimpleWorker", jobs),
            "RQ's forking worker": partial(rq_turn, children, url, "Worker", max(10, jobs // 5)),
            "zkv, 1 process": partial(zkv_turn, children, kv, "plain", jobs),
            "zkv, 4 processes": partial(zkv_turn, children, kv, "plain --concurrency 4", jobs),
            "zkv, 100 async tasks": partial(zkv_turn, children, kv, "awaiting --concurrency 100", 5 * jobs),
        }
        for has_reader, has_failures in ((False, False), (True, False), (False, True)):
            runs = []
            for number in range(1, rounds + 1):
                step(f"{has_reader=}, {has_failures=}: round {number} of {rounds}")
                runs.append({name: turn(has_reader, has_failures) for name, turn in sides.items()})
            per_s = {name: round(statistics.median(run[name] for run in runs)) for name in sides}
            click.echo(f"jobs per second, {has_reader=}, {has_failures=}: {per_s}")
            record(
                "workers",
                key=("reader", "failures"),
                reader=has_reader,
                failures=has_failures,
                rq=version("rq"),
                rounds=rounds,
                jobs=jobs,
                per_s=per_s,
            )


if __name__ == "__main__":
    main()
