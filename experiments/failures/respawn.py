"""Check that the cluster heals without data loss when a second node crashes during the recovery from the first.

Each trial runs 7 nodes with 3 replicas and respawn, under load. A random node is killed. As soon as the nodes report
that they are sending entries to restore its replicas, a second node is killed: in turn the source of most backfills,
and the learner of most. At the end every value is read back, and every shard must have three replicas.

A trial counts only if the shard map shows that the second crash interrupted a backfill. The node is therefore stopped
(SIGSTOP) while the map is read, and killed afterwards. A trial that does not count is recorded and repeated, at most as
often as there are trials.

\b
    python experiments/failures/respawn.py

Exit status 1 if a write was lost, a call failed, the cluster did not heal, or too few trials counted.
"""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import STEP, fill, key_of, value_of
from experiments.shared.healing import HEALTHY_S, Meter, wait_healthy
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from zkv import Client, LocalCluster
from zkv.core.shardmap import ShardMap
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 7
REPLICAS: Final = 3
VALUE_BYTES: Final = 100
ROLES: Final = ("source", "learner")
POLL_S: Final = 0.02


def repairs_of(shard_map: ShardMap, boot: int, role: str) -> list[int]:
    """Return the shards that lack a replica and are being backfilled, with a node in the given role."""
    return [
        number
        for number, shard in enumerate(shard_map.shards)
        if len(shard.replicas) < REPLICAS
        and shard.learners
        and (boot == shard.primary if role == "source" else boot in shard.learners)
    ]


def interrupted(stopped: ShardMap, killed: ShardMap, boot: int, role: str) -> int:
    """Count the repairs that a crash has interrupted, given the maps after the node was stopped and after its death."""
    return sum(
        set(stopped.shards[number].learners).isdisjoint(killed.shards[number].replicas)
        for number in repairs_of(stopped, boot, role)
    )


def busiest(shard_map: ShardMap, boots: Collection[int], role: str) -> int:
    """Return the node that has the given role in the most repairs."""
    return max(sorted(boots), key=lambda boot: len(repairs_of(shard_map, boot, role)))


def wait_for_backfill(meter: Meter, sent_keys: int) -> None:
    """Wait until the nodes report that they have sent more than `sent_keys` entries to learners."""
    deadline_s = time.monotonic() + HEALTHY_S
    while meter.total()[0] <= sent_keys:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"no backfill has begun after {HEALTHY_S:g} s")
        time.sleep(POLL_S)
        meter.read()


def crash_twice(cluster: LocalCluster, link: AdminLink, first: str, role: str) -> dict[str, Any]:
    """Kill `first`, and then a node that has `role` in the recovery. Return when the cluster has healed."""
    meter = Meter(link)
    meter.read()
    others = {boot: member.name for boot, member in link.map().members.items() if member.name != first}
    began_s = time.monotonic()
    cluster.kill(first)
    wait_for_backfill(meter, meter.total()[0])

    boot = busiest(link.map(), others, role)
    cluster.pause(others[boot])
    second_s = time.monotonic()
    stopped = link.map()
    cluster.kill(others[boot])
    killed = link.map()

    wait_healthy(link, after_map=stopped.version)
    return {
        "victims": [first, others[boot]],
        "role": role,
        "interrupted_shards": interrupted(stopped, killed, boot, role),
        "second_crash_s": round(second_s - began_s, 2),
        "healed_s": round(time.monotonic() - began_s, 2),
    }


def wrong_values(kv: Client, keys: int) -> int:
    """Count the keys of the initial load that are missing or have another value."""
    wrong = 0
    for start in range(0, keys, STEP):
        numbers = range(start, min(start + STEP, keys))
        values = kv.mget([key_of(number) for number in numbers])
        wrong += sum(value != value_of(number, VALUE_BYTES) for number, value in zip(numbers, values, strict=True))
    return wrong


def trial(first: str, role: str, keys: int) -> dict[str, Any]:
    """Crash two nodes of a new cluster under load, and check its data."""
    with (
        LocalCluster(nodes=NODES, replicas=REPLICAS, respawn=True) as cluster,
        AdminLink(cluster.manager, timeout_s=10) as link,
        cluster.client(timeout_s=60) as kv,
    ):
        fill(kv, range(keys), VALUE_BYTES)
        wait_healthy(link)  # so that the first crash is the only cause of a recovery
        with loaded(cluster.manager, processes=2) as load:
            crashes = crash_twice(cluster, link, first, role)
        missing = wrong_values(kv, keys)
        status = link.status()
    return crashes | {
        "whole": status["health"] == "healthy" and not status["short_shards"],
        "missing": missing,
        "lost": load.lost,
        "errors": len(load.errors),
        "acknowledged": load.acknowledged,
    }


@experiment(__doc__)
@click.option("--trials", type=click.IntRange(min=1), default=10, show_default=True)
@click.option("--keys", type=click.IntRange(min=1000), default=100_000, show_default=True)
@click.option("--seed", default=1, show_default=True)
@announced(160)
def main(trials: int, keys: int, seed: int) -> None:
    rng = random.Random(seed)
    counted, good = 0, True
    for number in range(1, 2 * trials + 1):
        row = trial(f"server{rng.randint(1, NODES)}", ROLES[counted % len(ROLES)], keys)
        click.echo(f"trial {number}: " + ", ".join(f"{name} {figure}" for name, figure in row.items()))
        record("respawn", seed=seed, keys=keys, trial=number, **row)
        good = good and row["whole"] and not (row["missing"] or row["lost"] or row["errors"])
        counted += row["interrupted_shards"] > 0
        if counted == trials:
            break
    else:
        click.echo(f"the second crash interrupted a backfill in only {counted} trials: raise --keys", err=True)
    sys.exit(0 if good and counted == trials else 1)


if __name__ == "__main__":
    main()
