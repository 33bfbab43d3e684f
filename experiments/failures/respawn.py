"""Check that the cluster heals without data loss when two nodes crash in succession.

Each trial runs 7 nodes with 3 replicas and respawn, under load. Two random nodes are killed, the second as soon as the
cluster is healthy again. At the end every acknowledged write is read back, and every shard must have three replicas.

\b
    python experiments/failures/respawn.py

Exit status 1 if a write was lost, a call failed, or the cluster did not heal.
"""

from __future__ import annotations

import random
import sys
import time
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import STEP, fill, key_of
from experiments.shared.healing import wait_healthy
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from zkv import LocalCluster
from zkv.runtime.client.admin_link import AdminLink


def trial(victims: list[str], keys: int) -> dict[str, Any]:
    """Kill two nodes of a cluster, one after the other."""
    healed_s = []
    with (
        LocalCluster(nodes=7, replicas=3, respawn=True) as cluster,
        AdminLink(cluster.manager, timeout_s=10) as link,
        cluster.client(timeout_s=60) as kv,
    ):
        fill(kv, range(keys), 100)
        with loaded(cluster.manager, processes=2) as load:
            for victim in victims:
                before, killed_s = link.status(), time.monotonic()
                cluster.kill(victim)
                wait_healthy(link, after_map=before["map_version"])
                healed_s.append(round(time.monotonic() - killed_s, 2))
        missing = 0
        for start in range(0, keys, STEP):
            names = [key_of(number) for number in range(start, min(start + STEP, keys))]
            missing += sum(value is None for value in kv.mget(names))
        status = link.status()
    whole = status["health"] == "healthy" and not status["short_shards"]
    return {
        "victims": victims,
        "healed_s": healed_s,
        "whole": whole,
        "missing": missing,
        "lost": load.lost,
        "errors": len(load.errors),
        "acknowledged": load.acknowledged,
    }


@experiment(__doc__)
@click.option("--trials", default=10, show_default=True)
@click.option("--keys", default=100_000, show_default=True)
@click.option("--seed", default=1, show_default=True)
def main(trials: int, keys: int, seed: int) -> None:
    rng = random.Random(seed)
    good = True
    for number in range(trials):
        victims = rng.sample([f"server{place}" for place in range(1, 8)], 2)
        row = trial(victims, keys)
        click.echo(f"trial {number + 1}: " + ", ".join(f"{name} {figure}" for name, figure in row.items()))
        record("respawn", seed=seed, keys=keys, **row)
        good = good and row["whole"] and not (row["missing"] or row["lost"] or row["errors"])
    sys.exit(0 if good else 1)


if __name__ == "__main__":
    main()
