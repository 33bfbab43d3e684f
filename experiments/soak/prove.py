"""Search for safety violations in the simulator, with new random seeds.

This runs `python -m tests.simulator`, as `make prove` does, and records its summary.

\b
    python experiments/soak/prove.py                 ten minutes
    python experiments/soak/prove.py --quick         half a minute
    python experiments/soak/prove.py --minutes 60
    python experiments/soak/prove.py --transactions --seeds 2000

Exit status 1 if there was a violation. Its seed is printed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import ROOT, experiment, record
from tests.simulator.checks.rule_coverage import RULE_COUNTERS

QUICK_MINUTES: Final = 0.5
SEED_S: Final = 2.8
"""The mean time for each seed, when two cores share the seeds."""
MIX: Final = (
    *("--standbys", 10, "--limiters", 10, "--dumps", 10, "--disks", 10),
    *("--transactions", 5, "--watched", 10, "--users", 10),
    *("--groups", 20, "--loads", 20, "--quotas", 10, "--bulk", 50),
    *("--gateway", 10, "--recipes", 10),
)


def expected_s(minutes: float, quick: bool, seeds: int | None, **_: object) -> float:
    """Return how long the script takes."""
    if seeds:
        return SEED_S * seeds
    return 60 * (QUICK_MINUTES if quick else minutes)


@experiment(__doc__)
@click.option("--minutes", default=10.0, show_default=True, help="Length of the run.")
@click.option("--quick", is_flag=True, help="Half a minute.")
@click.option("--seeds", type=click.IntRange(min=1), help="Run this many seeds, however long they take.")
@click.option("--transactions", is_flag=True, help="Run transactions in every seed. This is recorded separately.")
@announced(expected_s)
def main(minutes: float, quick: bool, seeds: int | None, transactions: bool) -> None:
    options = ["--seeds", seeds] if seeds else ["--minutes", QUICK_MINUTES if quick else minutes]
    options += ["--transactions", 1] if transactions else MIX
    options += ["--cached", 3, "--joint", 2]
    options += ["--first-seed", 100 * int(time.time()), "--jobs", os.cpu_count(), "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulator", *map(str, options)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    figures = json.loads(done.stdout)
    for name in ("seeds", "simulated_hours", "operations", "violations"):
        click.echo(f"{name.replace('_', ' ')}: {figures[name]:,}")
    click.echo(f"rules exercised: {len(figures['rules'])} of {len(RULE_COUNTERS)}")
    record("prove", key=("only_transactions",), only_transactions=transactions or None, quick=quick, **figures)
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
