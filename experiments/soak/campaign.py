"""Run a chaos test and check every guarantee under combined faults.

This runs `python -m tests.chaos` and records its results. Real processes are killed, paused and partitioned under load,
and everything that the clients observed is checked. This includes transactions, ranges, collections and a work queue,
whose clients are killed and interrupted, and the reads that clients answer from their caches.

\b
    python experiments/soak/campaign.py                 ten minutes
    python experiments/soak/campaign.py --quick         half a minute
    python experiments/soak/campaign.py --minutes 60

Exit status 1 if a guarantee was violated, or if a run of five minutes or more had no cache hits.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from tests.chaos.__main__ import format_report, run_chaos_test

QUICK_MINUTES: Final = 0.5


def expected_s(minutes: float, quick: bool, **_: object) -> float:
    """Return how long the script takes. The checks follow the faults, and their time grows with the run."""
    return 1.2 * 60 * (QUICK_MINUTES if quick else minutes) + 20


@experiment(__doc__)
@click.option("--minutes", default=10.0, show_default=True, help="Length of the run.")
@click.option("--quick", is_flag=True, help="Half a minute.")
@click.option("--seed", type=int, help="Seed for the faults and the load; random by default.")
@click.option("--per-s", default=100.0, show_default=True, help="Calls per second; more saturate two cores.")
@announced(expected_s, has_own_progress=True)
def main(minutes: float, quick: bool, seed: int | None, per_s: float) -> None:
    figures = run_chaos_test(QUICK_MINUTES if quick else minutes, seed, per_s)
    click.echo(format_report(figures))
    record("campaign", quick=quick, **figures)
    sys.exit(1 if figures["violations"] else 0)


if __name__ == "__main__":
    main()
