"""Check that the current code is no worse than an earlier commit, in the cases that a change does not aim at.

Both versions run at the same time and take turns. Each figure is a median, and a ratio above 1 favours the current
code. The cases are single calls and batches, single calls to a cluster with a secret, the earlier client on the current
cluster, the CPU time of an idle cluster, and the time of a put whose primary has just been killed. Nothing is recorded.

\b
    python experiments/speed/release.py af4916d
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

ROOT: Final = Path(__file__).resolve().parents[2]
WORKER: Final = Path(__file__).with_name("release_worker.py")


class Worker:
    """A process that runs the zkv in the directory `home`. See `release_worker` for its arguments and commands."""

    def __init__(self, stack: ExitStack, home: Path, *arguments: str) -> None:
        self._process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-P", str(WORKER), *arguments],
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


def compare(case: str, command: str, earlier: Worker, current: Worker, rounds: int) -> None:
    """Print the median costs of a command, in alternating order, and their ratio."""
    costs: dict[Worker, list[float]] = {earlier: [], current: []}
    for number in range(rounds):
        for worker in (earlier, current)[:: -1 if number % 2 else 1]:
            costs[worker].append(float(worker.ask(command)))
    before, now = (statistics.median(found) for found in costs.values())
    click.echo(f"{case:44}{before:10.3f}{now:10.3f}{before / now:8.2f}")


@click.command(help=__doc__)
@click.argument("commit")
@click.option("--rounds", type=click.IntRange(min=1), default=15, show_default=True, help="Turns of single calls.")
@click.option("--faults", type=click.IntRange(min=0), default=7, show_default=True, help="Failovers; 0 for calls only.")
def main(commit: str, rounds: int, faults: int) -> None:
    archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit, "zkv"], stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.BadParameter(f"unknown commit {commit!r}", param_hint="COMMIT")
    click.echo(f"{'':44}{commit:>10}{'current':>10}{'ratio':>8}")
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        old = Path(directory)
        with ExitStack() as stack:
            earlier, current = (Worker(stack, home, "3", "open") for home in (old, ROOT))
            for call in ("get", "put", "mget", "mput"):
                compare(f"{call}, ms", call, earlier, current, rounds)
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
