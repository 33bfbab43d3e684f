"""Check that locks with the default arguments are no slower than at an earlier commit.

Both versions run at the same time and take turns, as in `release.py`. The callers are the threads of one `Client` or
the tasks of one `AsyncClient`. They acquire and release a lock each, or all the same one. Each figure is the median
time of a turn divided by its number of acquisitions, and a ratio above 1 favours the current code. Nothing is
recorded.

\b
    python experiments/speed/locks.py main
"""

from __future__ import annotations

import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.speed.release import ROOT, Costs, Worker, checked_out, in_turn, show


@click.command(help=__doc__)
@click.argument("commit")
@click.option("--rounds", type=click.IntRange(min=1), default=10, show_default=True, help="Turns on each cluster.")
@click.option("--clusters", type=click.IntRange(min=1), default=3, show_default=True, help="Pairs of clusters.")
@announced(120)
def main(commit: str, rounds: int, clusters: int) -> None:
    costs: defaultdict[str, Costs] = defaultdict(list)
    with checked_out(commit) as old:
        for _ in range(clusters):
            with ExitStack() as stack:
                earlier, current = (Worker(stack, home, "3", "open") for home in (old, ROOT))
                for case in earlier.ask("locks").split(";"):
                    costs[case] += in_turn(case, earlier, current, 1 + rounds)[1:]  # the first round only warms up
    click.echo(f"{'':44}{commit:>10}{'current':>10}{'ratio':>8}")
    for case, found in costs.items():
        show(f"{case}, ms", found)


if __name__ == "__main__":
    main()
