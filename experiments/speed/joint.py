"""Compare the default cluster, whose 1,024 shards are joint, with that of zkv 0.8, which has one shard.

Both have three nodes and a secret, and sync each write. They run at the same time and take short turns. Each figure is
a median, and a ratio above 1 favours the current code. Two clusters of the same version can differ by a few per cent,
so several pairs are measured.

\b
    python experiments/speed/joint.py
    python experiments/speed/joint.py --only watch --only prefix
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, step
from experiments.shared.record import experiment, record
from experiments.speed.release import ROOT, Costs, Worker, checked_out, in_turn, medians, show

ONE_SHARD_COMMIT: Final = "f7ad89cb"
WORKER: Final = Path(__file__).with_name("joint_worker.py")
EVENTS: Final = ("start", "restart", "failover")
EVENT_ROUNDS: Final = 3


def measure(old: Path, only: Sequence[str], rounds: int) -> dict[str, Costs]:
    """Return the costs of the chosen cases on one pair of clusters."""
    costs = {}
    with ExitStack() as stack:
        earlier, current = (Worker(stack, home, script=WORKER) for home in (old, ROOT))
        for case in (*earlier.ask("calls").split(";"), *EVENTS):
            if only and not any(word in case for word in only):
                continue
            step(case)
            if case in EVENTS:
                costs[case] = in_turn(case, earlier, current, EVENT_ROUNDS)
            else:
                costs[case] = in_turn(case, earlier, current, 1 + rounds)[1:]  # the first round only warms up
    return costs


@experiment(__doc__)
@click.option("--only", multiple=True, metavar="WORD", help="Measure the cases with this word. May be repeated.")
@click.option("--rounds", type=click.IntRange(min=1), default=15, show_default=True, help="Turns of each call.")
@click.option("--clusters", type=click.IntRange(min=1), default=3, show_default=True, help="Pairs of clusters.")
@announced(240)
def main(only: Sequence[str], rounds: int, clusters: int) -> None:
    costs: defaultdict[str, Costs] = defaultdict(list)
    with checked_out(ONE_SHARD_COMMIT) as old:
        for _ in range(clusters):
            for case, found in measure(old, only, rounds).items():
                costs[case] += found
    click.echo(f"{'milliseconds':44}{'one shard':>10}{'joint':>10}{'ratio':>8}")
    for case, found in costs.items():
        show(case, found)
        one_shard_ms, joint_ms = medians(found)
        record("joint", key=("case",), case=case, one_shard_ms=round(one_shard_ms, 4), joint_ms=round(joint_ms, 4))


if __name__ == "__main__":
    main()
