"""Measure how the scatter width affects recovery time, latency and the risk of data loss.

The setting `scatter_width` is the number of peers that share shards with a node, and therefore the number of backfill
sources when it crashes. Twelve nodes hold two replicas of each key, with widths 1, 3 and 6. Clients have priority: a
busy source throttles its backfills.

For each width the script kills a node while two processes read and write, and reports the time until every key has two
replicas again, with the mean latency before and during recovery.

From the shard map it also computes how many pairs of nodes lose data if both crash at the same time, and how much (see
Cidon et al., "Copysets", USENIX ATC 2013).

\b
    python experiments/failures/striping.py
    python experiments/failures/striping.py --quick

Exit status 1 if a call failed or a write was lost.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections import Counter
from math import comb
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import fill
from experiments.shared.healing import wait_healthy
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from zkv import LocalCluster
from zkv.core.shardmap import ShardMap
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 12
REPLICAS: Final = 2
WIDTHS: Final = (1, 3, 6)
VALUE_BYTES: Final = 1000
QUIET_S: Final = 2.0
"""How long the load runs before the kill."""
PACE_S: Final = 0.005
"""Pause of a client process after a put and a get, so that the processors have time for the recovery."""
VICTIM: Final = "server1"


def risk(shard_map: ShardMap) -> dict[str, Any]:
    """Compute the data loss from two simultaneous crashes, over all pairs of nodes."""
    shared = Counter(frozenset(shard.replicas) for shard in shard_map.shards)
    pairs, shards = comb(len(shard_map.members), 2), len(shard_map.shards)
    return {
        "pairs": pairs,
        "fatal_pairs": len(shared),
        "lost_part": round(statistics.fmean(shared.values()) / shards, 4),
    }


def trial(width: int, keys: int) -> dict[str, Any]:
    """Kill a node of a new cluster."""
    with (
        LocalCluster(NODES, REPLICAS, scatter_width=width) as cluster,
        AdminLink(cluster.manager, timeout_s=10) as link,
    ):
        found = risk(link.map())
        with cluster.client(timeout_s=60) as kv:
            fill(kv, range(keys), VALUE_BYTES)
        before = link.status()
        sent = {node["name"]: -node["fill_keys"] for node in before["nodes"]}
        with loaded(cluster.manager, processes=2, pace_s=PACE_S) as load:
            began_s = time.monotonic()
            time.sleep(QUIET_S)  # a measurement interval, not a wait for a condition
            killed_s = time.monotonic()
            cluster.kill(VICTIM)
            wait_healthy(link, after_map=before["map_version"])
            healed_s = time.monotonic()
        for node in link.status()["nodes"]:
            sent[node["name"]] += node["fill_keys"]
    return {
        "width": width,
        "healed_s": round(healed_s - killed_s, 2),
        "mean_before_ms": round(statistics.fmean(load.latencies_ms(began_s, killed_s)), 2),
        "mean_during_ms": round(statistics.fmean(load.latencies_ms(killed_s, healed_s)), 2),
        "sent_keys": sorted((count for name, count in sent.items() if name != VICTIM), reverse=True),
        **found,
        "acknowledged": load.acknowledged,
        "errors": len(load.errors),
        "lost": load.lost,
    }


@experiment(__doc__)
@click.option("--keys", default=60_000, show_default=True, help=f"With values of {VALUE_BYTES} bytes.")
@click.option("--runs", default=1, show_default=True, help="Clusters for each width.")
@click.option("--quick", is_flag=True, help="Smoke test: 20,000 keys, one run.")
@announced(40)
def main(keys: int, runs: int, quick: bool) -> None:
    if quick:
        keys, runs = 20_000, 1
    rows = []
    for _ in range(runs):
        for width in WIDTHS:
            rows.append(trial(width, keys))
            click.echo(", ".join(f"{name} {figure}" for name, figure in rows[-1].items()))
    record("striping", quick=quick, nodes=NODES, replicas=REPLICAS, keys=keys, rows=rows)
    sys.exit(1 if any(row["errors"] or row["lost"] for row in rows) else 0)


if __name__ == "__main__":
    main()
