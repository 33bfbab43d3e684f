"""Run a cluster and a client of any commit of zkv, for comparison with the current code."""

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

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import ROOT, experiment, record

CLIENT: Final = Path(__file__).with_name("versions_client.py")
CALLS: Final = {"get": 200, "put": 200, "mget of 1000": 10, "mput of 1000": 10}
"""Call -> how often it is made in a turn."""


class Version:
    """A client process with its own cluster, both running the zkv in a given directory."""

    def __init__(self, stack: ExitStack, home: Path, nodes: int, copies: int) -> None:
        self._process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-P", str(CLIENT), str(nodes), str(copies)],
                env=os.environ | {"PYTHONPATH": str(home)},
                stdin=subprocess.PIPE,  # the process exits when this is closed
                stdout=subprocess.PIPE,
                text=True,
            )
        )
        self._answer()

    def seconds(self, call: str, count: int) -> float:
        """Make `count` calls and return the seconds that they took."""
        assert self._process.stdin is not None
        print(count, call, file=self._process.stdin, flush=True)
        return float(self._answer())

    def _answer(self) -> str:
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return line
        raise click.ClickException("a client process exited: see its error above")


def unpack(commit: str, home: str) -> None:
    """Write the files of a commit to a directory."""
    packed = subprocess.run(["git", "-C", str(ROOT), "archive", commit, "zkv"], stdout=subprocess.PIPE, check=False)
    if packed.returncode:
        raise click.BadParameter(f"unknown commit {commit!r}", param_hint="COMMIT")
    subprocess.run(["tar", "-x", "-C", home], input=packed.stdout, check=True)


@experiment(__doc__)
@click.argument("commit")
@click.option("--nodes", default=1, show_default=True)
@click.option("--copies", default=1, show_default=True)
@click.option("--rounds", default=60, show_default=True)
def main(commit: str, nodes: int, copies: int, rounds: int) -> None:
    figures = {}
    with ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-versions-"))
        unpack(commit, home)
        versions = [Version(stack, place, nodes, copies) for place in (Path(home), ROOT)]
        for call, count in CALLS.items():
            ratios = []
            for number in range(rounds):
                first = number % 2  # each begins half of the rounds
                took_s = {at: versions[at].seconds(call, count) for at in (first, 1 - first)}
                ratios.append(took_s[0] / took_s[1])
            low, median, high = statistics.quantiles(ratios)
            figures[call] = round(median, 3)
            print(f"{call}: {median:.2f} times as fast as at {commit} (half of the rounds: {low:.2f} to {high:.2f})")
    record("versions", before=commit, nodes=nodes, copies=copies, rounds=rounds, times_as_fast=figures)


if __name__ == "__main__":
    main()
