"""Run Celery with zkv as its broker and result backend, on three nodes with two replicas.

\b
speed    Tasks per second, and the rate of delay().get(), in turn with one Redis server. Each side has one prefork
         worker with two processes. A round publishes empty tasks one by one and then waits for all their results.
faults   Tasks with acks_late, half of them in chords, while nodes and workers are killed with SIGKILL. Exit status 1 if
         a task did not run to its end, or a result is missing or wrong. This part is not recorded.
"""

from __future__ import annotations

import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import click
from celery import chord
from celery.result import ResultSet

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from tests.support.celery_workers import Deployment
from tests.support.processes import Children
from zkv import LocalCluster
from zkv.launcher.ports import HOST

ROUND_TASKS: Final = 500
ROUND_CALLS: Final = 50
TIMEOUT_S: Final = 300.0
WORKERS: Final = 3
CHORD_SIZE: Final = 10
TASK_S: Final = 0.02
FAULT_INTERVAL_S: Final = 3.0


def report(part: str, **figures: Any) -> None:
    click.echo(f"{part}: {figures}")
    record("celery", key=("part",), part=part, celery=version("celery"), **figures)


def url_of(cluster: LocalCluster) -> str:
    return cluster.manager.replace("tcp://", "zkv://")


def tasks_per_s(side: Deployment) -> float:
    started_s = time.perf_counter()
    results = ResultSet([side.tasks["echo"].delay(number) for number in range(ROUND_TASKS)], app=side.app)
    if results.get(timeout=TIMEOUT_S) != list(range(ROUND_TASKS)):
        raise click.ClickException("a task returned a wrong result")
    return ROUND_TASKS / (time.perf_counter() - started_s)


def round_trips_per_s(side: Deployment) -> float:
    started_s = time.perf_counter()
    for _ in range(ROUND_CALLS):
        side.tasks["echo"].delay().get(timeout=TIMEOUT_S)
    return ROUND_CALLS / (time.perf_counter() - started_s)


def medians(measure: Callable[[Deployment], float], sides: dict[str, Deployment], rounds: int) -> dict[str, float]:
    """Measure the sides in turn. The first round is a warm-up."""
    figures = [{name: measure(side) for name, side in sides.items()} for _ in range(1 + rounds)][1:]
    return {name: round(statistics.median(run[name] for run in figures), 2) for name in sides}


def speed(rounds: int) -> None:
    with ExitStack() as stack:
        urls = {"zkv": url_of(stack.enter_context(LocalCluster(nodes=3, replicas=2)))}
        if missing := redis_servers.missing():
            click.echo(f"Redis is left out: install {missing}", err=True)
        else:
            urls["Redis"] = f"redis://{HOST}:{redis_servers.start_redis(stack.enter_context(Children()))}"
        sides = {name: stack.enter_context(Deployment(url)) for name, url in urls.items()}
        for side in sides.values():
            side.start_worker("worker", "--concurrency=2")
        rates, trips = medians(tasks_per_s, sides, rounds), medians(round_trips_per_s, sides, rounds)
        report("speed", rounds=rounds, tasks=ROUND_TASKS, tasks_per_s=rates, round_trips_per_s=trips)


def count_wrong_results(deployment: Deployment, names: list[str]) -> int:
    """Publish a task for each name, wait for all, and return the number of results that are missing or wrong."""
    work, echo = deployment.tasks["work"], deployment.tasks["echo"]
    expected: list[tuple[Any, object]] = []
    for start in range(0, len(names), 2 * CHORD_SIZE):
        header, singles = names[start : start + CHORD_SIZE], names[start + CHORD_SIZE : start + 2 * CHORD_SIZE]
        expected.append((chord([work.s(name, TASK_S) for name in header], echo.s(), app=deployment.app)(), header))
        expected += [(work.delay(name, TASK_S), name) for name in singles]
    until_s, wrong = time.monotonic() + TIMEOUT_S, 0
    for result, value in expected:
        try:
            wrong += result.get(timeout=max(0.1, until_s - time.monotonic())) != value
        except Exception as error:  # noqa: BLE001 - a task can raise anything
            click.echo(f"{result.id}: {error!r}", err=True)
            wrong += 1
    return wrong


def faults(tasks: int) -> None:
    settings = {"task_acks_late": True, "broker_transport_options": {"hide_s": 10}}
    names, kills = [str(number) for number in range(tasks)], Counter[str]()
    with (
        LocalCluster(nodes=3, replicas=2, respawn=True) as cluster,
        Deployment(url_of(cluster), **settings) as deployment,
        ThreadPoolExecutor(1) as thread,
    ):
        workers = [deployment.start_worker(f"worker{number}", "--concurrency=2") for number in range(WORKERS)]
        running = thread.submit(count_wrong_results, deployment, names)
        while not running.done():
            time.sleep(FAULT_INTERVAL_S)
            if kills["nodes"] <= kills["workers"]:
                cluster.wait_healthy(TIMEOUT_S)  # two replicas survive one failure at a time
                cluster.kill(random.choice(cluster.names))
                kills["nodes"] += 1
            elif len(set(deployment.journal())) < 2 * tasks:
                number = random.randrange(WORKERS)
                deployment.kill(workers[number])
                workers[number] = deployment.start_worker(f"worker{number}", "--concurrency=2")
                kills["workers"] += 1
        wrong, runs = running.result(), Counter(deployment.journal())
    lost, repeated = sum(not runs[f"end {name}"] for name in names), sum(runs[f"begin {name}"] > 1 for name in names)
    click.echo(f"{tasks} tasks, killed {dict(kills)}: {lost} lost, {wrong} wrong results, {repeated} ran twice")
    if lost or wrong:
        sys.exit(1)


@experiment(__doc__)
@click.option("--part", "parts", type=click.Choice(["speed", "faults"]), multiple=True)
@click.option("--rounds", type=click.IntRange(min=1), default=9, show_default=True, help="Turns of each side.")
@click.option("--tasks", type=click.IntRange(min=1), default=10_000, show_default=True, help="Tasks under faults.")
@announced(240)
def main(parts: tuple[str, ...], rounds: int, tasks: int) -> None:
    for part, run in {"speed": lambda: speed(rounds), "faults": lambda: faults(tasks)}.items():
        if not parts or part in parts:
            run()


if __name__ == "__main__":
    main()
