"""Measure client latency while nodes join and leave.

Four client processes read and write on 5 nodes with 3 replicas. Two nodes join, and then one is drained. For each step
the script reports the duration, the slowest call, the mean latency (with a baseline), and the entries sent. The lower
bound for the entries sent is what the new nodes hold afterwards, or what the drained node held.

\b
    python experiments/elasticity/elasticity.py
    python experiments/elasticity/elasticity.py --keys 20000 --trials 1

Exit status 1 if a call failed or a write was lost.
"""

from __future__ import annotations

import statistics
import sys
import time
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import fill
from experiments.shared.healing import LOOK_S, Meter
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from zkv import LocalCluster
from zkv.runtime.client.admin_link import AdminLink

QUIET_S = 4.0


def keys_of(status: dict[str, Any], names: list[str]) -> int:
    """Return the number of entries on the named nodes."""
    return sum(node["keys"] for node in status["nodes"] if node["name"] in names)


def trial(keys: int, pace_s: float) -> list[dict[str, Any]]:
    """Add two nodes and drain one, under load. Return one row for each step."""
    steps: list[tuple[str, float, float, dict[str, int]]] = []
    with LocalCluster(nodes=5, replicas=3) as cluster, AdminLink(cluster.manager, timeout_s=10) as link:
        meter = Meter(link)
        with cluster.client(timeout_s=60) as kv:
            fill(kv, range(keys), 100)
        with loaded(cluster.manager, pace_s=pace_s) as load:
            began_s = time.monotonic()
            time.sleep(QUIET_S)  # a measurement interval, not a wait for a condition
            quiet = (began_s, time.monotonic())

            meter.read()
            start_s = time.monotonic()
            sent = -meter.total()[0]
            joined = [str(cluster.add(wait=False)) for _ in range(2)]
            cluster.wait_healthy(120)
            end_s = time.monotonic()
            time.sleep(QUIET_S)
            after = meter.read()
            sent += meter.total()[0]
            steps.append(("join of two", start_s, end_s, {"sent": sent, "least": keys_of(after, joined)}))

            before, start_s = after, time.monotonic()
            sent = -meter.total()[0]
            cluster.drain("server1", wait=False)
            while any(node["name"] == "server1" for node in meter.read()["nodes"]):
                time.sleep(LOOK_S)
            end_s = time.monotonic()
            time.sleep(QUIET_S)
            meter.read()
            sent += meter.total()[0]
            steps.append(("drain of one", start_s, end_s, {"sent": sent, "least": keys_of(before, ["server1"])}))
    calm = load.latencies_ms(*quiet)
    rows = [{"step": "quiet", "mean_ms": round(statistics.fmean(calm), 2), "longest_ms": round(calm[-1], 1)}]
    for title, start_s, end_s, counts in steps:
        calls = load.latencies_ms(start_s, end_s)
        rows.append(
            {
                "step": title,
                "took_s": round(end_s - start_s, 2),
                "mean_ms": round(statistics.fmean(calls), 2),
                "longest_ms": round(calls[-1], 1),
                **counts,
            }
        )
    rows.append({"step": "all", "errors": len(load.errors), "lost": load.lost, "acknowledged": load.acknowledged})
    for error in load.errors[:5]:
        click.echo(error)
    return rows


@experiment(__doc__)
@click.option("--keys", default=200_000, show_default=True)
@click.option("--trials", default=3, show_default=True)
@click.option("--pace-ms", default=0.0, show_default=True, help="Pause of each client process between two calls.")
@announced(150)
def main(keys: int, trials: int, pace_ms: float) -> None:
    failed = False
    for number in steps("trial", range(trials)):
        rows = trial(keys, pace_ms / 1000)
        for row in rows:
            click.echo(f"trial {number + 1}: " + ", ".join(f"{name} {figure}" for name, figure in row.items()))
        record("elasticity", keys=keys, pace_ms=pace_ms, rows=rows)
        failed = failed or bool(rows[-1]["errors"] or rows[-1]["lost"])
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
