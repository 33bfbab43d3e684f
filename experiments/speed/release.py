"""Check that the current code is no worse than an earlier commit, in the cases that a change does not aim at.

Both versions run at the same time and take turns. Each figure is a median, and a ratio above 1 favours the current
code. The ratio is followed by its 95 % confidence interval, if there are enough rounds. The cases are the uncontended
calls of both clients, batches, five calls by 4 threads and by 100 tasks, single calls to a cluster with a secret, the
earlier client on the current cluster, the CPU time of an idle cluster, and the time of a put whose primary has just
been killed. All clusters have 1,024 shards. Nothing is recorded.

Two clusters of the same version can differ by a few per cent, so the uncontended calls use several pairs of clusters.
The earlier commit must be that of the last release, or a later one.

\b
    python experiments/speed/release.py main
    python experiments/speed/release.py HEAD~5 --faults 0 --disk
"""

from __future__ import annotations

import os
import random
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced

ROOT: Final = Path(__file__).resolve().parents[2]
WORKER: Final = Path(__file__).with_name("release_worker.py")
RESAMPLES: Final = 1000

Costs = list[tuple[float, float]]
"""The earlier and the current version's cost in each round."""


class Worker:
    """A process that runs the zkv in the directory `home`. See `release_worker` for its arguments and commands."""

    def __init__(self, stack: ExitStack, home: Path, *arguments: str, script: Path = WORKER) -> None:
        self._process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-P", str(script), *arguments],
                env=os.environ | {"PYTHONPATH": str(home)},
                stdin=subprocess.PIPE,  # the process exits when this is closed
                stdout=subprocess.PIPE,
                text=True,
            )
        )
        self.manager = self.ask("manager")

    def ask(self, command: str) -> str:
        """Run a command and return its result."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(command, file=self._process.stdin, flush=True)
        if line := self._process.stdout.readline():
            return line.strip()
        raise click.ClickException("a worker has exited: see its error above")


@contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Yield a temporary directory with the package of a commit."""
    archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit, "zkv"], stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.BadParameter(f"unknown commit {commit!r}", param_hint="COMMIT")
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        yield Path(directory)


def in_turn(command: str, earlier: Worker, current: Worker, rounds: int) -> Costs:
    """Run a command in both versions, in alternating order."""
    costs = []
    for number in range(rounds):
        found = {worker: float(worker.ask(command)) for worker in (earlier, current)[:: -1 if number % 2 else 1]}
        costs.append((found[earlier], found[current]))
    return costs


def medians(costs: Costs) -> tuple[float, float]:
    before, now = map(statistics.median, zip(*costs, strict=True))
    return before, now


def show(case: str, costs: Costs) -> None:
    """Print the median costs, their ratio, and the interval of the ratio, which comes from resampling the rounds."""
    before, now = medians(costs)
    interval = ""
    if len(costs) >= 10:
        resampled = (medians(random.choices(costs, k=len(costs))) for _ in range(RESAMPLES))
        low, *_, high = statistics.quantiles((first / second for first, second in resampled), n=40)
        interval = f"  {low:.2f} to {high:.2f}"
    click.echo(f"{case:44}{before:10.3f}{now:10.3f}{before / now:8.2f}{interval}")


def compare(case: str, command: str, earlier: Worker, current: Worker, rounds: int) -> None:
    show(case, in_turn(command, earlier, current, rounds))


def compare_calls(old: Path, rounds: int, clusters: int, mode: str) -> None:
    """Compare the uncontended calls, with `rounds` turns on each pair of clusters."""
    costs: defaultdict[str, Costs] = defaultdict(list)
    for _ in range(clusters):
        with ExitStack() as stack:
            earlier, current = (Worker(stack, home, "3", mode) for home in (old, ROOT))
            for call in earlier.ask("calls").split(";"):
                costs[call] += in_turn(call, earlier, current, 1 + rounds)[1:]  # the first round only warms up
    for call, found in costs.items():
        show(f"{call}, ms", found)


@click.command(help=__doc__)
@click.argument("commit")
@click.option("--rounds", type=click.IntRange(min=1), default=20, show_default=True, help="Turns of single calls.")
@click.option("--faults", type=click.IntRange(min=0), default=7, show_default=True, help="Failovers; 0 for calls only.")
@click.option("--clusters", type=click.IntRange(min=1), default=4, show_default=True, help="Pairs of clusters.")
@click.option("--disk", is_flag=True, help="Let the clusters of the uncontended calls sync each write to disk.")
@announced(480)
def main(commit: str, rounds: int, faults: int, clusters: int, disk: bool) -> None:
    with checked_out(commit) as old:
        click.echo(f"{'':44}{commit:>10}{'current':>10}{'ratio':>8}")
        compare_calls(old, rounds, clusters, "disk" if disk else "open")
        if not faults:
            return
        with ExitStack() as stack:
            earlier, current = (Worker(stack, home, "3", "secure") for home in (old, ROOT))
            for call in ("get", "put"):
                compare(f"{call} with a secret, ms", call, earlier, current, rounds)
        with ExitStack() as stack:
            earlier, current = (Worker(stack, home, "5", "open") for home in (old, ROOT))
            mixed = Worker(stack, old, current.manager)
            for call in ("get", "put"):
                compare(f"{call} by the earlier client, ms", call, earlier, mixed, rounds)
            compare("idle cluster, ms of CPU time per second", "idle", earlier, current, 3)
            compare("put after a crash of its primary, ms", "failover", earlier, current, faults)


if __name__ == "__main__":
    main()
