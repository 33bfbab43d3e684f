"""Measure what a steady client observes while a cluster goes from one replica to three and back.

The cluster begins with one node and one shard, like a single container, and gets two more nodes. Each write is on
disk. The client makes 200 calls a second. A step lasts from `zkv admin set --replicas` until each shard has that many
replicas. `longest_ms` is the longest call in that time, or in the second after it.

\b
    python experiments/elasticity/replicas.py
    python experiments/elasticity/replicas.py --keys 1000 --callers 100

Exit status 1 if a call fails or a key is lost.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.memory.bulk.other_client import CallsBetween, Load, other_client
from experiments.memory.bulk.stores import wait_until
from experiments.shared.clusters import stored_cluster
from experiments.shared.filling import fill
from experiments.shared.healing import LOOK_S
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from experiments.shared.verdict import conclude
from zkv.runtime.client.admin_link import AdminLink

PER_S: Final = 200
AFTER_S: Final = 1.0
"""How long the calls count after a step, because nodes free their dropped replicas in the background."""
STEPS: Final = {"no change": 1, "1 to 3": 3, "3 to 1": 1}


def has_replicas(link: AdminLink, replicas: int) -> bool:
    status = link.status()
    copies = sum(node["primaries"] + node["backups"] for node in status["nodes"])
    return bool(status["health"] == "healthy" and copies == replicas * status["shards"])


def change(link: AdminLink, replicas: int, calls_between: CallsBetween) -> dict[str, Any]:
    """Set the number of replicas, and return the figures of that step."""
    began_s = time.monotonic()
    link.change_settings({"replicas": replicas})
    wait_until(lambda: has_replicas(link, replicas), LOOK_S)
    ended_s = time.monotonic()
    calls = calls_between(began_s, ended_s + AFTER_S)
    return {
        "wall_s": round(ended_s - began_s, 2),
        "longest_ms": round(max(call.own_ms for call in calls), 1),
        "failed": sum(bool(call.error) for call in calls),
    }


@experiment(__doc__)
@click.option("--keys", type=click.IntRange(0), default=1_000_000, show_default=True, help="With values of 100 bytes.")
@click.option("--callers", type=click.IntRange(1), default=4, show_default=True, help="Threads of the client.")
@announced(90)
def main(keys: int, callers: int) -> None:
    steps = {}
    with stored_cluster(1, 1, shards=1) as cluster, AdminLink(cluster.manager, timeout_s=30) as link:
        with cluster.client(timeout_s=120) as kv:
            fill(kv, range(keys), 100)
        cluster.add()
        cluster.add()
        with other_client(cluster.manager, Load(PER_S, callers)) as calls_between:
            for step, replicas in STEPS.items():
                steps[step] = change(link, replicas, calls_between)
                click.echo(f"{step:11}" + "  ".join(f"{name} {value}" for name, value in steps[step].items()))
        with cluster.client(timeout_s=120) as kv:
            if (found := kv.count()) != keys:
                raise click.ClickException(f"there are {found} keys instead of {keys}")
    record("replicas", key=["keys", "callers"], keys=keys, callers=callers, per_s=PER_S, steps=steps)
    conclude([], is_wrong=any(row["failed"] for row in steps.values()))


if __name__ == "__main__":
    main()
