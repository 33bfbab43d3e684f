"""Measure the shard map traffic of the manager and of the busiest node, with and without relays.

The production cores run in virtual time, with 16 shards per node. The cluster grows from a tenth of its size, and then
its first two relays stop responding.

\b
    python experiments/elasticity/relays.py
    python experiments/elasticity/relays.py --nodes 50 --no-record
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.elasticity.large import LargeCluster, settle
from experiments.shared.record import experiment, record
from zkv.core.mapsync import relay_tree
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import PUBLISH
from zkv.core.settings import ClusterSettings


def traffic(nodes: int) -> dict[str, int]:
    """Simulate one cluster and return its map traffic and timings."""
    cluster = LargeCluster(1, ClusterSettings(nodes=nodes // 10, replicas=3, shards=16 * nodes))
    sent: Counter[str] = Counter()

    def count(kind: Any, sender: Any, receiver: Any, message: Any) -> bool:
        if message[0] == PUBLISH and not receiver.core.manager_link.map_endpoint:
            return True  # a real node has not subscribed yet
        if kind in (wire.MAP, wire.MAP_DELTA, wire.FRAGMENT):
            sent[sender.pid] += len(message[1])
        return False

    settle(cluster)
    cluster.interceptor = count
    for number in range(nodes // 10, nodes):
        cluster.start_node(f"server{number + 1}")
    grown_ms = round(1000 * settle(cluster))
    figures = {"all_bytes": sent.total(), "manager_bytes": sent.pop(cluster.manager.pid)}
    figures |= {"busiest_bytes": max(sent.values(), default=0), "grown_ms": grown_ms}
    silent = set(list(cluster.map.members)[:2])
    for boot in silent:
        cluster.by_boot[boot].pause()
    while any(not silent.isdisjoint(shard.replicas) for shard in cluster.map.shards):
        cluster.run(cluster.clock.now_ms + 10)
    return figures | {"healed_ms": round(1000 * settle(cluster))}


@experiment(__doc__)
@click.option("--nodes", "sizes", multiple=True, type=click.IntRange(50, 1000), default=(50, 100, 200))
def main(sizes: tuple[int, ...]) -> None:
    usual = {
        "FAN_OUT": relay_tree.FAN_OUT,
        "SHORT_BYTES": relay_tree.SHORT_BYTES,
        "URGENT_BYTES": relay_tree.URGENT_BYTES,
    }
    for nodes in sizes:
        for side, limits in (("without", dict.fromkeys(usual, 2**40)), ("with", usual)):
            vars(relay_tree).update(limits)
            figures = traffic(nodes)
            click.echo(f"{nodes} nodes, {side} relays: {figures}")
            record("relays", key=("nodes", "side"), nodes=nodes, side=side, **figures)


if __name__ == "__main__":
    main()
