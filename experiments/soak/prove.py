"""Search for safety violations in the simulator, with new random seeds.

This runs `python -m zkv.sim`, as `make prove` does, and records its summary.

\b
    python experiments/soak/prove.py                 ten minutes
    python experiments/soak/prove.py --quick         half a minute
    python experiments/soak/prove.py --minutes 60

Exit status 1 if there was a violation. Its seed is printed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import ROOT, experiment, record
from zkv.sim.checks.rule_coverage import RULE_COUNTERS

QUICK_MINUTES: Final = 0.5


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the values that the report quotes."""
    newest = records[-1]
    return {
        "prove_minutes": f"{newest['seconds'] / 60:.0f} minutes",
        "prove_seeds": f"{newest['seeds']:,}",
        "prove_hours": f"{newest['simulated_hours']:.1f} hours",
        "prove_operations": f"{newest['operations']:,}",
        "prove_faults": f"{sum(newest['faults'].values()):,}",
        "prove_violations": f"{newest['violations']:,}",
        "prove_rules": f"{len(newest['rules'])} of {len(newest['rules']) + len(newest['rules_not_exercised'])}",
    }


@experiment(__doc__)
@click.option("--minutes", default=10.0, show_default=True, help="Length of the run.")
@click.option("--quick", is_flag=True, help="Half a minute.")
def main(minutes: float, quick: bool) -> None:
    options = ["--minutes", QUICK_MINUTES if quick else minutes, "--first-seed", 100 * int(time.time())]
    options += ["--dumps", 10, "--disks", 10, "--jobs", os.cpu_count(), "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "zkv.sim", *map(str, options)], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False
    )
    figures = json.loads(done.stdout)
    for name in ("seeds", "simulated_hours", "operations", "violations"):
        click.echo(f"{name.replace('_', ' ')}: {figures[name]:,}")
    click.echo(f"rules exercised: {len(figures['rules'])} of {len(RULE_COUNTERS)}")
    record("prove", quick=quick, **figures)
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
