"""Simulate 1,000 nodes and measure how long healing takes and how much data moves.

The production cores run in the simulator (latencies up to 1.5 ms, no packet loss, a separate clock for each process),
and all times are virtual. The data is inserted directly into the stores of each shard's replicas. Then one node is
killed, one joins, and one is drained. For each step the script reports the time until the cluster is healthy and
stable, the entries sent, and their lower bound.

\b
    python experiments/elasticity/large.py
    python experiments/elasticity/large.py --nodes 50 --shards 1024 --keys 50000
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from zkv.core.manager.shards.scheduler import REBALANCE_TICKS
from zkv.core.node.storage.entries import pack_entry
from zkv.core.protocol import wire
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shards_of
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import NodeProcess, Process

LIMIT_MS: Final = 300_000.0
VALUE: Final = "x" * 100


class LargeCluster(SimCluster):
    """A simulated cluster that skips the invariant checks after each step, which are too slow at this size."""

    def step_process(self, process: Process) -> None:
        process.step()


def preload(cluster: SimCluster, keys: int) -> None:
    """Insert the same entries into the stores of all replicas of each shard."""
    names = [f"key{number:09d}" for number in range(keys)]
    assert cluster.manager_state is not None
    for counter, (key, shard) in enumerate(zip(names, shards_of(names, cluster.settings.shards), strict=True), start=1):
        version = (1 << wire.COUNTER_BITS) + counter
        entry = pack_entry(version, VALUE, 0)
        for boot in cluster.manager_state.map.shards[shard].replicas:
            store = cluster.by_boot[boot].core.state.storage.store
            store.tables[shard][key] = entry
            store.positions[shard] = store.committed[shard] = version
    for process in cluster.nodes.values():
        process.core.primary.counter = keys


def sent(cluster: SimCluster) -> tuple[int, int]:
    """Return the entries and bytes sent to learners so far."""
    locals_ = [process.core.state for process in cluster.by_boot.values()]
    return sum(local.stats.fill_keys for local in locals_), sum(local.stats.fill_bytes for local in locals_)


def held_by(process: NodeProcess) -> int:
    """Return the number of entries on a node."""
    return process.core.state.storage.store.count()


def settle(cluster: SimCluster) -> float:
    """Run until the cluster is healthy and no shard is moving. Return the virtual time that this took, in seconds."""
    began_ms = since_ms = cluster.clock.now_ms
    version = -1
    while cluster.clock.now_ms - began_ms < LIMIT_MS:
        cluster.run(cluster.clock.now_ms + cluster.settings.heartbeat_ms)
        status = cluster.manager.core.status()
        whole = status["health"] == "healthy" and not status["moving"]["shards"] and not status["draining"]
        if not whole or cluster.manager.core.scheduler.is_planning or status["map_version"] != version:
            version, since_ms = status["map_version"], cluster.clock.now_ms
        elif cluster.clock.now_ms - since_ms >= 2 * REBALANCE_TICKS * cluster.settings.heartbeat_ms:
            return (since_ms - began_ms) / 1000
    raise TimeoutError(f"cluster did not stabilise: {status['health']}, {status['moving']}")


@experiment(__doc__)
@click.option("--nodes", default=1000, show_default=True)
@click.option("--shards", default=16_384, show_default=True)
@click.option("--keys", default=1_000_000, show_default=True)
@click.option("--scatter-width", default=8, show_default=True)
def main(nodes: int, shards: int, keys: int, scatter_width: int) -> None:
    # Heartbeats are less frequent than by default. The manager of 1,000 nodes still receives 2,000 per second.
    settings = ClusterSettings(
        nodes=nodes,
        replicas=3,
        shards=shards,
        scatter_width=scatter_width,
        heartbeat_ms=500,
        suspect_ms=2000,
        dead_ms=4000,
        lease_ms=3000,
    )
    started_s = time.monotonic()
    cluster = LargeCluster(1, settings)
    rows: list[dict[str, Any]] = [{"step": "formation", "took_s": round(settle(cluster), 1)}]
    preload(cluster, keys)
    click.echo(f"formed and loaded after {time.monotonic() - started_s:.0f} s of wall-clock time")

    victim = cluster.nodes["server7"]
    least, before = held_by(victim), sent(cluster)
    cluster.crash_node(victim.name)
    rows.append(row("death of one", settle(cluster), cluster, before, least))
    click.echo(rows[-1])

    before = sent(cluster)
    newcomer = cluster.start_node(f"server{nodes + 1}")
    took_s = settle(cluster)
    rows.append(row("join of one", took_s, cluster, before, held_by(newcomer)))
    click.echo(rows[-1])

    leaving = cluster.nodes["server9"]
    least, before = held_by(leaving), sent(cluster)
    cluster.send_admin("drain", name=leaving.name, force=False)
    cluster.run(cluster.clock.now_ms + 100.0)
    rows.append(row("drain of one", settle(cluster), cluster, before, least))
    click.echo(rows[-1])
    record(
        "large",
        nodes=nodes,
        shards=shards,
        keys=keys,
        scatter_width=scatter_width,
        rows=rows,
        machine_time_s=round(time.monotonic() - started_s),
    )


def row(step: str, took_s: float, cluster: SimCluster, before: tuple[int, int], least: int) -> dict[str, Any]:
    """Return the figures of one step."""
    after = sent(cluster)
    return {
        "step": step,
        "took_s": round(took_s, 1),
        "sent_keys": after[0] - before[0],
        "least_keys": least,
        "sent_bytes": after[1] - before[1],
    }


if __name__ == "__main__":
    main()
