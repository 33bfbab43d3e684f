"""Measure how fast the cluster restores its replicas after a crash, and the effect on client latency.

In each trial, 7 nodes with 3 replicas hold 1,000,000 keys with 100-byte values, and four client processes read and
write continuously. One node is killed, and the clock stops when every shard has three replicas again. The script also
reports the p99 latency before, during and after, the entries sent, and their lower bound (what the killed node held).

\b
    python experiments/failures/recovery.py
    python experiments/failures/recovery.py --keys 100000 --trials 1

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
from experiments.shared.healing import Meter, wait_healthy
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from tests.support.measuring import percentile
from zkv import LocalCluster
from zkv.runtime.client.admin_link import AdminLink

QUIET_S = 1.5
"""How long the load runs before the fault, and after the healing."""


def trial(nodes: int, keys: int, value_bytes: int, victim: str, pace_s: float) -> dict[str, Any]:
    """Kill one node under load, and measure until the cluster is healthy again."""
    with LocalCluster(nodes=nodes, replicas=3) as cluster, AdminLink(cluster.manager, timeout_s=10) as link:
        with cluster.client(timeout_s=60) as kv:
            fill(kv, range(keys), value_bytes)
        meter = Meter(link)
        before = meter.read()
        sent_before = meter.total()
        held = next(node["keys"] for node in before["nodes"] if node["name"] == victim)
        with loaded(cluster.manager, pace_s=pace_s) as load:
            began_s = time.monotonic()
            time.sleep(QUIET_S)  # a measurement interval, not a wait for a condition
            killed_s = time.monotonic()
            cluster.kill(victim)
            wait_healthy(link, after_map=before["map_version"])
            healed_s = time.monotonic()
            time.sleep(QUIET_S)
            ended_s = time.monotonic()
            meter.read()
        sent_keys, sent_bytes = (now - then for now, then in zip(meter.total(), sent_before, strict=True))
        during = load.latencies_ms(killed_s, healed_s)
        return {
            "healed_s": round(healed_s - killed_s, 2),
            "p99_before_ms": round(percentile(load.latencies_ms(began_s, killed_s), 0.99), 2),
            "p99_during_ms": round(percentile(during, 0.99), 2),
            "p99_after_ms": round(percentile(load.latencies_ms(healed_s, ended_s), 0.99), 2),
            "longest_ms": round(during[-1], 1),
            "sent_keys": sent_keys,
            "least_keys": held,
            "sent_bytes": sent_bytes,
            "errors": len(load.errors),
            "lost": load.lost,
            "acknowledged": load.acknowledged,
        }


@experiment(__doc__)
@click.option("--nodes", default=7, show_default=True)
@click.option("--keys", default=1_000_000, show_default=True)
@click.option("--value-bytes", default=100, show_default=True)
@click.option("--trials", default=3, show_default=True)
@click.option("--pace-ms", default=0.0, show_default=True, help="Pause of each client process between two calls.")
def main(nodes: int, keys: int, value_bytes: int, trials: int, pace_ms: float) -> None:
    found = []
    for number in range(trials):
        found.append(trial(nodes, keys, value_bytes, f"server{number % nodes + 1}", pace_ms / 1000))
        click.echo(f"trial {number + 1}: " + ", ".join(f"{name} {figure}" for name, figure in found[-1].items()))
    record("recovery", nodes=nodes, keys=keys, value_bytes=value_bytes, pace_ms=pace_ms, trials=found)
    for name in ("healed_s", "p99_before_ms", "p99_during_ms", "p99_after_ms"):
        click.echo(f"{name}: median {statistics.median(outcome[name] for outcome in found)}")
    sys.exit(1 if any(outcome["errors"] or outcome["lost"] for outcome in found) else 0)


if __name__ == "__main__":
    main()
