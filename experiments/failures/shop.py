"""Measure the slowest request of `examples/shop` during a rolling restart and a kill.

The shop has two uvicorn workers and two workers for its jobs. Its cluster has three nodes, a WAL and the default
timers. Each customer signs in, places orders and reads pages, with a pause of 20 ms after each request, and never
repeats a request. The manager and each node restart in turn, and then the primary of the shop's queue is killed. The
step "start" includes the start of uvicorn's workers.

\b
    python experiments/failures/shop.py
    python experiments/failures/shop.py --customers 100

Exit status 1 if a request fails or an order does not have exactly one invoice. Exit status 3 marks a regression: a
request takes over a second.
"""

from __future__ import annotations

import sys
from itertools import groupby
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.verdict import conclude
from tests.support.shop import NAMESPACE, run_trial
from zkv import LocalCluster
from zkv.client.options import DEFAULT_TIMEOUT_S


@click.command(help=__doc__)
@click.option("--customers", type=click.IntRange(1), default=4, show_default=True, help="Concurrent customers.")
@click.option("--requests", type=click.IntRange(1), default=500, show_default=True, help="Minimum after each step.")
@click.option("--namespace", default=NAMESPACE, show_default=True, help="Without braces, it uses all shards.")
@announced(45)
def main(customers: int, requests: int, namespace: str) -> None:
    with (
        TemporaryDirectory(prefix="zkv-shop-") as directory,
        LocalCluster(3, shards=1024, data_dir=directory) as cluster,
    ):
        trial, wrong = run_trial(cluster, customers, requests, DEFAULT_TIMEOUT_S, namespace)
    missed = []
    for step, group in groupby(trial.requests, key=lambda request: request.step):
        of_step = list(group)
        slowest = max(of_step, key=lambda request: request.took_s)
        median_ms = 1000 * median(request.took_s for request in of_step)
        line = f"{step}: the slowest request is {slowest.route} with {1000 * slowest.took_s:,.0f} ms"
        click.echo(f"{line}; the median of {len(of_step):,} is {median_ms:,.0f} ms")
        if slowest.took_s > 1 and step != "start":
            missed.append(line)
    wrong += [f"{count} times: {failure}" for failure, count in trial.failures().items()]
    click.echo("\n".join(wrong) or f"each of {sum(map(len, trial.orders.values())):,} orders has exactly one invoice")
    conclude(missed, is_wrong=bool(wrong))


if __name__ == "__main__":
    main()
