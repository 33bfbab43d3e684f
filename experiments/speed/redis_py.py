"""Compare zkv with Redis Cluster, both called from Python on the same machine.

Seven zkv nodes with R replicas are compared with seven Redis masters that have R-1 replicas each, called through
redis-py with hiredis. The cases are single operations, batches, 256 coroutines, 16 threads that share a client, 1 MB
values and numpy arrays. Runs are interleaved, each on a new cluster, and only one side runs at a time. The script
reports medians and ranges, and checks every value read.

The guarantees differ: zkv acknowledges a write when all replicas have it, and Redis when the master has it.

\b
    python experiments/speed/redis_py.py
    python experiments/speed/redis_py.py --replicas 3 --runs 1 --seconds 0.2
    python experiments/speed/redis_py.py --case threads --case batches

Without redis-server or redis-py, only zkv is measured.
"""

from __future__ import annotations

import statistics
import sys
import time
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.speed.sides import RedisSide, Side, ZkvSide
from experiments.speed.workloads import CASES, Workload

PROMISES: Final = (
    "zkv acknowledges a write when all copies have it; Redis when the master has it, replicas follow asynchronously. "
    "So with several copies zkv does more before it answers."
)
SIDES: Final[dict[str, Any]] = {"zkv": ZkvSide, "redis": RedisSide}


@dataclass(frozen=True)
class Settings:
    """The settings of a comparison."""

    nodes: int
    cases: tuple[str, ...]
    workload: Workload


def one_run(kind: str, copies: int, settings: Settings) -> dict[str, float]:
    """Do all cases once on a fresh cluster of one side. Return figures by name."""
    found: dict[str, float] = {}
    side: Side
    with SIDES[kind](settings.nodes, copies) as side:
        settings.workload.load(side)
        for case in settings.cases:
            side.settle()
            found |= CASES[case](side, settings.workload)
        side.settle()
        if copies > 1:
            found["catch_up_ms"] = 1000 * side.behind_s
            found["full_syncs"] = side.full_syncs()
    return found


def gain(name: str, zkv: float, redis: float) -> float:
    """Return zkv's advantage as a ratio. Lower is better for times, and higher is better for everything else."""
    better, worse = (redis, zkv) if name.endswith("_ms") else (zkv, redis)
    return better / worse if worse else float("nan")


def shown(figures: list[float]) -> str:
    """Format the median and the range."""
    digits = 0 if min(figures) >= 1000 else 1 if min(figures) >= 10 else 3
    return f"{statistics.median(figures):,.{digits}f} ({min(figures):,.{digits}f} to {max(figures):,.{digits}f})"


def report(copies: int, runs: dict[str, list[dict[str, float]]]) -> dict[str, Any]:
    """Print the figures of all runs side by side. Return what is to be recorded."""
    rows: dict[str, Any] = {}
    click.echo(f"\n{copies} {'copies' if copies > 1 else 'copy'} of each key; median (least to greatest) of the runs")
    click.echo(f"{'':30}{'zkv':>34}{'redis-py':>34}{'zkv, times as good':>20}")
    for name in runs["zkv"][0]:
        row: dict[str, Any] = {kind: [round(run[name], 4) for run in found] for kind, found in runs.items() if found}
        line = f"{name:30}{shown(row['zkv']):>34}"
        if "redis" in row and name not in ("catch_up_ms", "full_syncs"):
            pairs = zip(row["zkv"], row["redis"], strict=True)
            row["gain"] = round(statistics.median(gain(name, zkv, redis) for zkv, redis in pairs), 3)
            line += f"{shown(row['redis']):>34}{row['gain']:>19.2f}×"
        elif "redis" in row:
            line += f"{shown(row['redis']):>34}"
        click.echo(line)
        rows[name] = row
    return rows


@experiment(__doc__)
@click.option("--nodes", default=7, show_default=True, help="zkv nodes, and Redis masters.")
@click.option("--replicas", multiple=True, type=int, default=(3, 1), show_default=True, help="Copies of each key.")
@click.option("--runs", default=5, show_default=True, help="Runs of each side for each number of copies.")
@click.option("--seconds", default=2.0, show_default=True, help="Length of each measurement.")
@click.option("--case", "cases", multiple=True, type=click.Choice(list(CASES)), default=tuple(CASES))
@click.option("--keys", default=10_000, show_default=True)
@click.option("--value-bytes", default=100, show_default=True)
@click.option("--step", default=1024, show_default=True, help="Operations of a batch.")
@click.option("--coroutines", default=256, show_default=True)
@click.option("--threads", default=16, show_default=True)
@click.option("--seed", default=1, show_default=True)
def main(
    nodes: int, replicas: tuple[int, ...], runs: int, seconds: float, cases: tuple[str, ...], seed: int, **sizes: int
) -> None:
    settings = Settings(nodes, cases, Workload(seconds=seconds, seed=seed, **sizes))
    kinds = ["zkv", "redis"]
    missing = redis_servers.missing()
    if missing:
        click.echo(f"Redis skipped: this machine lacks {missing}.", err=True)
        kinds.remove("redis")
    versions = {"numpy": metadata.version("numpy")} | ({} if missing else redis_servers.versions())
    try:
        versions["uvloop"] = metadata.version("uvloop")
    except metadata.PackageNotFoundError:
        click.echo("uvloop skipped: pip install '.[experiments]' has it.", err=True)
    click.echo(PROMISES)
    for copies in replicas:
        found: dict[str, list[dict[str, float]]] = {kind: [] for kind in SIDES}
        for number in range(runs):
            for kind in kinds:
                began_s = time.monotonic()
                found[kind].append(one_run(kind, copies, settings))
                click.echo(f"run {number + 1} of {kind}, {copies} copies: {time.monotonic() - began_s:.0f} s", err=True)
        rows = report(copies, found)
        record(
            "redis_py",
            key=("replicas", "cases"),
            nodes=nodes,
            replicas=copies,
            cases=None if set(cases) == set(CASES) else sorted(cases),
            runs=runs,
            seconds=seconds,
            seed=seed,
            **sizes,
            other_versions=versions,
            promises=PROMISES,
            figures=rows,
        )
        if "threads" in cases:
            times = statistics.median(rows["threads_many_to_one"]["zkv"])
            click.echo(f"{sizes['threads']} threads do {times:.2f} times what one does with a zkv client")


if __name__ == "__main__":
    main()
