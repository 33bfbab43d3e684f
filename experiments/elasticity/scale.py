"""Measure how the manager's work grows with the number of nodes.

The production manager core runs with default timing among stub nodes (see `experiments/shared/stub_cluster.py`): ten
nodes per host, five zones, 16 shards per node and three replicas. For each size, one cluster forms, runs with clients
and loses a host, and another runs in idle mode. A third grows to that size from a tenth of it, all at once.
Times are CPU time, or virtual time that includes the manager's CPU time.

\b
    python experiments/elasticity/scale.py
    python experiments/elasticity/scale.py --nodes 100
"""

from __future__ import annotations

import statistics
import sys
import time
import timeit
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from experiments.shared.stub_cluster import StubCluster
from zkv.core.manager.shards.scheduler import candidates
from zkv.core.placement.rearrange import rearrange
from zkv.core.protocol import wire

NODE_SHARDS: Final = 16
STEADY_MS: Final = 3000.0
LOST: Final = "host1"


def median_ms(call: Callable[[], object]) -> float:
    """Return the median CPU time of three calls."""
    return round(1000 * statistics.median(timeit.repeat(call, timer=time.process_time, repeat=3, number=1)), 1)


def steady(cluster: StubCluster) -> dict[str, float]:
    """Return the cost per second of a cluster in which nothing changes."""
    cluster.begin()
    cluster.run(STEADY_MS)
    assert not cluster.sums["deltas"]
    took_s = (cluster.now_ms - cluster.began_ms) / 1000
    rates = {name: round(cluster.sums[name] / took_s) for name in ("manager_us", "heard_bytes", "sent_bytes")}
    return {**rates, "longest_ms": round(cluster.longest_ms, 1)}


def change(cluster: StubCluster) -> dict[str, float]:
    """Wait until the current change is complete and return its cost."""
    cluster.settle()
    map = cluster.manager.map
    assert all(len({map.members[boot].host for boot in shard.replicas}) == 3 for shard in map.shards)
    return {
        "took_ms": round(cluster.changed_ms - cluster.began_ms),
        "longest_ms": round(cluster.longest_ms),
        **cluster.sums,
    }


def lose_a_host(cluster: StubCluster) -> dict[str, float]:
    """Make all nodes of one host stop responding and return the cost of healing."""
    manager = cluster.manager
    others = candidates(member for member in manager.map.members.values() if member.host != LOST)
    sets = [shard.replicas for shard in manager.map.shards]
    plan_ms = median_ms(lambda: rearrange(others, sets, 3, manager.settings.scatter_width))
    cluster.begin()
    cluster.silent = {boot for boot, member in manager.map.members.items() if member.host == LOST}
    held = [number for number, boots in enumerate(sets) if not cluster.silent.isdisjoint(boots)]
    while any(not cluster.silent.isdisjoint(manager.map.shards[number].replicas) for number in held):
        cluster.run(10.0)
    return {"plan_ms": plan_ms, "taken_over_ms": round(cluster.changed_ms - cluster.began_ms), **change(cluster)}


def grow(nodes: int) -> dict[str, float]:
    """Grow a cluster from a tenth of `nodes` to `nodes` and return the cost."""
    cluster = StubCluster(nodes // 10, NODE_SHARDS * nodes)
    cluster.begin()
    cluster.add(nodes - nodes // 10, 0.0)
    return change(cluster) | {"map_bytes": len(wire.pack(cluster.manager.map.to_wire()))}


def formed(nodes: int) -> dict[str, Any]:
    """Measure a cluster that starts with all its nodes."""
    cluster = StubCluster(nodes, NODE_SHARDS * nodes)
    return {
        "formation": change(cluster) | {"map_bytes": len(wire.pack(cluster.manager.map.to_wire()))},
        "status_ms": median_ms(cluster.manager.status),
        "awake": steady(cluster),
        "host": lose_a_host(cluster),
    }


def rest(nodes: int) -> dict[str, float]:
    """Measure a cluster in idle mode."""
    cluster = StubCluster(nodes, NODE_SHARDS * nodes)
    cluster.run(100.0)
    cluster.has_clients = False
    cluster.settle()
    return steady(cluster)


@experiment(__doc__)
@click.option("--nodes", "sizes", multiple=True, type=click.IntRange(50, 4096), default=(100, 1000))
@announced(50)
def main(sizes: tuple[int, ...]) -> None:
    for nodes in steps("size", sizes):
        figures = formed(nodes) | {"rest": rest(nodes), "at_once": grow(nodes)}
        click.echo("\n  ".join([f"{nodes} nodes:", *(f"{name}: {value}" for name, value in figures.items())]))
        record("scale", key=("nodes",), nodes=nodes, shards=NODE_SHARDS * nodes, **figures)


if __name__ == "__main__":
    main()
