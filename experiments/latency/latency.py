"""Measure the latency of gets and puts by load and by value size.

The cluster has three nodes and three replicas, and the load is half gets and half puts. First, clients with many
operations in flight measure the maximum throughput. The same clients then send at increasing fractions of that rate.
Finally, one client sends values of 4 KB to 1 MB at a low rate. Latency is measured from when an operation was due,
so it includes queueing.

\b
    python experiments/latency/latency.py
    python experiments/latency/latency.py --quick
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from zkv import Client, LocalCluster
from zkv.bench.clients import Plan, fill, run
from zkv.bench.tally import KINDS
from zkv.bench.workload import Workload

NODES: Final = 3
PARTS: Final = (0.1, 0.25, 0.5, 0.75)
"""The loads, as fractions of the maximum throughput."""
SIZES: Final = {"4 KB": 4096, "64 KB": 65_536, "1 MB": 1_048_576}
CLIENTS: Final = 2
IN_FLIGHT: Final = 64
"""Maximum operations in flight per client."""
SIZES_PER_S: Final = 40.0
"""Operation rate for the comparison of sizes. It is low enough that the largest values do not queue."""
PERCENTILES: Final = ("p50_ms", "p99_ms")


def quiet(done: int, total: int) -> None:
    """Show no progress."""


def latencies(plan: Plan) -> dict[str, Any]:
    """Run a plan, and return the p50 and p99 of its gets and puts."""
    tally = run(plan, quiet)
    assert not tally.failures, f"operations failed: {tally.errors}"
    assert not tally.missed, "a key that had been put was not found"
    kinds = tally.figures()["kinds"]
    return {kind: {percentile: kinds[kind][percentile] for percentile in PERCENTILES} for kind in KINDS}


def by_load(manager: str, seconds: float) -> tuple[float, list[dict[str, Any]]]:
    """Return the maximum throughput and the latencies at each fraction of it."""
    plan = Plan(manager, mode="asyncio", batch=IN_FLIGHT, clients=CLIENTS, seconds=seconds)
    full = run(plan, quiet)
    full_per_s = full.operations / full.seconds
    click.echo(f"maximum throughput: {full_per_s:,.0f} operations per second")
    return full_per_s, [{"part": part, **latencies(replace(plan, per_s=part * full_per_s))} for part in PARTS]


def by_size(manager: str, seconds: float) -> list[dict[str, Any]]:
    """Return the latencies for each value size under light load."""
    plans = {}
    with Client(manager, timeout_s=30) as kv:
        for size, value_bytes in SIZES.items():
            workload = Workload(keys=50, value_bytes=value_bytes, prefix=f"latency {size}:")
            fill(kv, workload, quiet)
            plans[size] = Plan(manager, seconds=seconds, per_s=SIZES_PER_S, workload=workload)
    return [{"size": size, "bytes": SIZES[size], **latencies(plan)} for size, plan in plans.items()]


@experiment(__doc__)
@click.option("--seconds", default=10.0, show_default=True, help="Length of each measurement.")
@click.option("--quick", is_flag=True, help="Smoke test: measurements of one second.")
@announced(100)
def main(seconds: float, quick: bool) -> None:
    if quick:
        seconds = 1.0
    with LocalCluster(nodes=NODES, replicas=NODES, shards=1024) as cluster:
        with cluster.client(timeout_s=30) as kv:
            fill(kv, Workload(), quiet)
        full_per_s, loads = by_load(cluster.manager, seconds)
        sizes = by_size(cluster.manager, seconds)
    for case in (*loads, *sizes):
        name = case["size"] if "size" in case else f"{case['part']:.0%} of it"
        texts = (f"{kind}s p50 {case[kind]['p50_ms']:.2f} ms, p99 {case[kind]['p99_ms']:.2f} ms" for kind in KINDS)
        click.echo(f"{name:12}{'; '.join(texts)}")
    record("latency", quick=quick, nodes=NODES, seconds=seconds, full_per_s=round(full_per_s), loads=loads, sizes=sizes)


if __name__ == "__main__":
    main()
