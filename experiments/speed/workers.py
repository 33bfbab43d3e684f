"""Run empty jobs with `zkv worker` on three replicas, in turn with RQ's workers on one Redis server.

A turn fills a queue and runs a worker. It lasts from the start of the first job to the start of the last, so it does
not include the start of the worker. Each side also runs beside a client that reads a key every 5 ms, and with jobs of
which every tenth fails. These jobs have one attempt.

With `--failures`, it instead measures which share of its rate of good jobs `zkv worker` keeps if every tenth job fails
in all its attempts. It does so with `--tries 1` and with the default, and for a quick and a slow import. Each turn
counts the good jobs in the first seconds of a backlog. This takes about three minutes, and is not recorded.

Each attempt at a failing job takes the time of a good one. The share can therefore be at most 0.9 with `--tries 1`.
With the default backoff, it can be at most 0.76 in the first ten seconds, and 0.64 in the long run.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from itertools import product
from pathlib import Path
from subprocess import Popen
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

Read = Callable[[str], object]

TIMEOUT_S: Final = 120.0
READ_EVERY_S: Final = 0.005
MODULE: Final = """\
import time

def stamp(value):
    if value == "fails":
        raise KeyError(value)
    if value == "timed":
        with open("times", "a") as file:
            print(time.monotonic(), file=file)

def plain(job):
    stamp(job.value)

async def awaiting(job):
    plain(job)
"""
COUNTING_MODULE: Final = """\
import os
import time

until_s = time.process_time() + {import_s} / 2
while time.process_time() < until_s:
    pass
time.sleep({import_s} / 2)
good = os.open("good", os.O_WRONLY | os.O_APPEND)

def plain(job):
    if job.value == "fails":
        raise KeyError(job.value)
    os.write(good, b".")

async def awaiting(job):
    plain(job)
"""
SLOW_IMPORT_S: Final = 2
"""The slow module computes for half of this time, and waits for the other half."""
BACKLOG_PER_S: Final = {"plain": 2000, "awaiting --concurrency 100": 8000}
"""For each function, more jobs than a worker can run in a second."""


def values_of(jobs: int, has_failures: bool) -> list[str]:
    return ["timed", *("fails" if has_failures and number % 10 == 0 else "" for number in range(jobs - 2)), "timed"]


def wait_for_worker(worker: Popen[bytes], condition: Callable[[], bool], read: Read | None = None) -> None:
    """Wait until a condition holds, and call `read` meanwhile."""
    until_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if worker.poll() is not None or time.monotonic() > until_s:
            raise click.ClickException("the worker has not run its jobs")
        if read is not None:
            read("key")
        time.sleep(READ_EVERY_S)


@contextmanager
def running(children: Children, arguments: str) -> Iterator[Popen[bytes]]:
    worker = children.start("worker", [sys.executable, "-m", *arguments.split()])
    yield worker
    worker.terminate()
    worker.wait(TIMEOUT_S)


def jobs_per_s(children: Children, arguments: str, jobs: int, read: Read | None) -> float:
    """Run a worker until its last job has started, and call `read` meanwhile."""
    times = children.directory / "times"
    times.write_text("")
    with running(children, arguments) as worker:
        wait_for_worker(worker, lambda: times.read_text().count("\n") == 2, read)
    first_s, last_s = sorted(map(float, times.read_text().split()))
    return (jobs - 1) / (last_s - first_s)


def zkv_turn(children: Children, kv: Client, arguments: str, jobs: int, has_reader: bool, has_failures: bool) -> float:
    values = values_of(jobs, has_failures)
    kv.queue("jobs").clear()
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


def good_jobs_per_s(
    children: Children, kv: Client, function: str, seconds: float, *, failing: str | None = None, import_s: float = 0
) -> float:
    """Return a worker's rate of good jobs. `failing` holds the worker's options if every tenth job fails."""
    (children.directory / "counted_jobs.py").write_text(COUNTING_MODULE.format(import_s=import_s))
    good = children.directory / "good"
    good.write_text("")
    ten_jobs = [""] * 9 + ["" if failing is None else "fails"]
    kv.queue("jobs").clear()
    kv.queue("jobs").put_many(ten_jobs * round(BACKLOG_PER_S[function] * seconds / 10))
    command = f"zkv worker counted_jobs:{function} --queue jobs --manager {kv.manager} {failing or ''}"
    with running(children, command) as worker:
        wait_for_worker(worker, lambda: good.stat().st_size > 0)
        began_s = time.monotonic()
        before = good.stat().st_size
        time.sleep(seconds)
        rate = (good.stat().st_size - before) / (time.monotonic() - began_s)
    if not kv.queue("jobs").counts()["ready"]:
        raise click.ClickException("the backlog was too short for this machine: raise BACKLOG_PER_S")
    return rate


def compare_rates_with_failures(children: Children, kv: Client, seconds: float) -> None:
    """Print the share for each case. The rate without failures is measured before and after the others."""
    for function in BACKLOG_PER_S:
        step(function)
        turn = partial(good_jobs_per_s, children, kv, function, seconds)
        before = turn()
        cases = product(("--tries 1", ""), (0, SLOW_IMPORT_S))
        rates = {(options, import_s): turn(failing=options, import_s=import_s) for options, import_s in cases}
        after = turn()
        click.echo(f"{function}, no failures: {before:.0f} and {after:.0f} good jobs per second")
        for (options, import_s), rate in rates.items():
            share = rate / statistics.mean((before, after))
            case = f"{options or 'default tries'}, {'slow' if import_s else 'quick'} import"
            click.echo(f"{function}, {case}: {rate:.0f} good jobs per second, a share of {share:.2f}")


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True, help="Turns of each side.")
@click.option("--jobs", type=click.IntRange(min=10), default=1000, show_default=True, help="Jobs in a turn.")
@click.option("--failures", is_flag=True, help="Only measure what failing jobs cost the good ones.")
@click.option("--seconds", type=click.FloatRange(min=1), default=10, show_default=True, help="A turn of --failures.")
@announced(410)
def main(rounds: int, jobs: int, failures: bool, seconds: float) -> None:
    if failures:
        with LocalCluster(3, 3, shards=1024) as cluster, cluster.client() as kv, Children() as children:
            compare_rates_with_failures(children, kv, seconds)
        return
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    with LocalCluster(3, 3, shards=1024) as cluster, cluster.client() as kv, Children() as children:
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
