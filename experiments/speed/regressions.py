"""Measure the benchmarks' rows on locks, overload and Celery with two commits in turn, to tell noise from regression.

Each commit runs its own scripts in a temporary checkout, so uncommitted changes are not measured and results/ does not
change. For each row, the script prints the median and the range of both commits' rates, and the ratio of the medians.
If the ranges overlap, the run does not show a difference. A round takes about five minutes.

\b
    python experiments/speed/regressions.py main
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import SILENT_VARIABLE, announced, steps
from experiments.shared.record import RECORD, ROOT

SCRIPTS: Final = {
    "lock": "speed/contention.py --part callers --workload lock --callers 32 --no-redis",
    "overload": "speed/contention.py --part overload --workload order --no-redis",
    "celery": "frameworks/celery_tasks.py --part speed --rounds 2",
}
TIMEOUT_S: Final = 600


def check_out(commit: str, folder: Path) -> Path:
    """Extract a commit, without its results, into a new folder."""
    command = ["git", "archive", "--end-of-options", commit, ":!results"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise click.UsageError(f"{commit} is not a commit of this repository")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


def rates_in(line: dict[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield the name and the rate of each row in a recorded line."""
    if line["experiment"] == "celery":
        yield "Celery, many tasks", line["tasks_per_s"]["zkv"]
        yield "Celery, one at a time", line["round_trips_per_s"]["zkv"]
        return
    loads = line["sides"]["zkv"] if "sides" in line else {load: line[load] for load in ("normal", "overloaded")}
    for load, figures in loads.items():
        row = f"{line['workload']}, {line['mode']}, {load}"
        if not figures["consistent"]:
            raise click.ClickException(f"the totals are wrong in the row {row}")
        yield row, figures["per_s"]


def measure(checkout: Path, script: str) -> dict[str, float]:
    """Run a script, and return its rates. A script that fails records nothing, which raises ClickException."""
    command = [sys.executable, *f"experiments/{script}".split(), RECORD]
    variables = os.environ | {"PYTHONPATH": str(checkout), SILENT_VARIABLE: "1"}
    subprocess.run(command, cwd=checkout, env=variables, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, check=False)
    if (file := next(checkout.glob("results/*.jsonl"), None)) is None:
        raise click.ClickException(f"{script} has recorded nothing: see its error above")
    lines = map(json.loads, file.read_text().splitlines())
    file.unlink()
    return {row: per_s for line in lines for row, per_s in rates_in(line)}


def median_and_range(rates: list[float]) -> str:
    return f"{median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"


@click.command(help=__doc__)
@click.argument("earlier")
@click.argument("later", default="HEAD")
@click.option("--part", "parts", type=click.Choice(list(SCRIPTS)), multiple=True, help="May be repeated.")
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True, help="Turns of each commit.")
@announced(900)
def main(earlier: str, later: str, parts: tuple[str, ...], rounds: int) -> None:
    with tempfile.TemporaryDirectory(prefix="checkouts-") as top:
        checkouts = [check_out(earlier, Path(top, "earlier")), check_out(later, Path(top, "later"))]
        click.echo(f"{'calls per second':30}{earlier:>26}{later:>26}{'ratio':>8}")
        for part in steps("part", parts or SCRIPTS):
            runs: defaultdict[Path, list[dict[str, float]]] = defaultdict(list)
            for number in range(rounds):
                for checkout in checkouts[:: -1 if number % 2 else 1]:
                    runs[checkout].append(measure(checkout, SCRIPTS[part]))
            for row in runs[checkouts[0]][0]:
                old, new = ([run[row] for run in runs[checkout]] for checkout in checkouts)
                ratio = median(new) / median(old)
                click.echo(f"{row:30}{median_and_range(old):>26}{median_and_range(new):>26}{ratio:8.2f}")


if __name__ == "__main__":
    main()
