"""Run a cluster and a client of any commit of zkv, for comparison with the current code."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from experiments.shared.record import ROOT

CLIENT: Final = Path(__file__).with_name("versions_client.py")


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
