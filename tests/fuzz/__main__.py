"""`make fuzz`: check that no frame raises an exception in a decoder or a core.

Each target gets FRAMES randomly mutated frames, a tenth as many from a coverage-guided fuzzer, and a hundredth as many
from Hypothesis. A failed run prints the command that replays it.
"""

from __future__ import annotations

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from importlib import import_module
from typing import Final

import click

SHARES: Final = {"mutants": 1, "guided": 10, "generated": 100}


def run(name: str, engine: str, frames: int, seed: int) -> bool:
    """Fuzz one target with one engine in a subprocess, and return whether it passed."""
    arguments = f"-m tests.fuzz --only {name} {engine} --frames {frames} --seed {seed}"
    done = subprocess.run([sys.executable, *arguments.split()], capture_output=True, text=True, check=False)
    outcome = (
        f"FAILED\n{done.stdout[-3000:]}{done.stderr[-3000:]}replay: python {arguments}" if done.returncode else "passed"
    )
    click.echo(f"{name}, {frames:,} frames, {engine}: {outcome}")
    return not done.returncode


@click.command(help=__doc__)
@click.option("--frames", default=1_000_000, show_default=True)
@click.option("--seed", type=int, default=lambda: int(time.time()), help="A new one if not given.")
@click.option("--jobs", default=2, show_default=True)
@click.option("--only", nargs=2, metavar="TARGET ENGINE")
def main(frames: int, seed: int, jobs: int, only: tuple[str, str] | None) -> None:
    is_guided = only is not None and only[1] == "guided"
    with import_module("atheris").instrument_imports(include=["zkv.core"]) if is_guided else nullcontext():
        from tests.fuzz import engines, targets
    if only is not None:
        getattr(engines, only[1])(targets.Target(only[0], seed), frames, seed)
        return
    with ThreadPoolExecutor(jobs) as pool:
        runs = [
            pool.submit(run, name, engine, max(1, frames // share), seed)
            for engine, share in SHARES.items()
            for name in targets.NAMES
        ]
    sys.exit(not all(future.result() for future in runs))


if __name__ == "__main__":
    main()
