"""Measure the latency that `ack="primary"` saves, and the acknowledged writes that it loses when a primary crashes.

The cluster has three nodes and three replicas. With `ack="all"`, the default, a write is acknowledged when every
replica has it. With `ack="primary"` it is acknowledged when the primary has it, and replicated asynchronously.

\b
latency   One client puts one key at a time, alternating between the two modes.
deaths    Writers put new keys into the shards of one primary, which is then killed with SIGKILL, and every
          acknowledged key is read back. This is repeated `--deaths` times per mode, each time on a new cluster. In a
          second series the primary is partitioned from the other nodes, but not from clients, just before it is killed.

\b
    python experiments/failures/acknowledgement.py
    python experiments/failures/acknowledgement.py --quick

Exit status 1 if a write that was acknowledged with `ack="all"` was lost.
"""

from __future__ import annotations

import random
import sys
import threading
import time
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, progress
from experiments.shared.record import experiment, record
from tests.support.measuring import summary
from zkv import AckLevel, Client, LocalCluster, ZkvError
from zkv.core.shardmap import shard_of
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 3
ACKS: Final[tuple[AckLevel, ...]] = ("all", "primary")
TURN_PUTS: Final = 250
"""Puts in one mode before switching to the other."""
WRITERS: Final = 4
BATCH: Final = 20
"""Keys per call."""
VICTIM: Final = "server1"
AFTER_S: Final = (0.15, 0.25)
"""Range of the time for which the writers run before the fault."""


def latency(seconds: float) -> dict[AckLevel, list[float]]:
    """Make single puts for at least `seconds` in each mode. Return their latencies in milliseconds."""
    took_ms: dict[AckLevel, list[float]] = {ack: [] for ack in ACKS}
    with LocalCluster(NODES, NODES, shards=1024) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": "warm" for number in range(100)})
        while min(map(sum, took_ms.values())) < 1000 * seconds:
            for ack, took in took_ms.items():
                for number in range(TURN_PUTS):
                    began_s = time.perf_counter()
                    kv.put(f"key{number % 100}", f"value{number}", ack=ack)
                    took.append(1000 * (time.perf_counter() - began_s))
    return took_ms


class Writer(threading.Thread):
    """Puts new keys, and remembers those that were acknowledged."""

    def __init__(self, kv: Client, keys: Iterator[str]) -> None:
        super().__init__()
        self._kv = kv
        self._keys = keys
        self.stop = threading.Event()
        self.acknowledged: list[str] = []

    def run(self) -> None:
        while not self.stop.is_set():
            keys = list(islice(self._keys, BATCH))
            try:
                self._kv.mput(dict.fromkeys(keys, "value"))
                self.acknowledged += keys
            except ZkvError:
                pass  # these keys were not acknowledged, so they may or may not exist


def keys_led_by(manager: str, name: str, prefix: str) -> Iterator[str]:
    """Yield new keys in shards whose primary is the named node."""
    with AdminLink(manager) as link:
        shard_map = link.map()
    led = [shard_map.members[shard.replicas[0]].name == name for shard in shard_map.shards]
    return (key for key in (f"{prefix}{number}" for number in count()) if led[shard_of(key, len(led))])


def death(ack: str, after_s: float, cut_s: float) -> dict[str, int]:
    """Kill a primary under load, `cut_s` after partitioning it from its peers. Return the numbers of acknowledged and
    lost writes.
    """
    with LocalCluster(NODES, NODES, shards=1024) as cluster, cluster.client(timeout_s=20, ack=ack) as kv:
        writers = [Writer(kv, keys_led_by(cluster.manager, VICTIM, f"{place}-")) for place in range(WRITERS)]
        for writer in writers:
            writer.start()
        time.sleep(after_s)  # both sleeps are measurement intervals, not waits for a condition
        if cut_s:
            cluster.partition(VICTIM, apart_from=[name for name in cluster.names if name != VICTIM])
            time.sleep(cut_s)
        cluster.kill(VICTIM)
        for writer in writers:
            writer.stop.set()
        for writer in writers:
            writer.join()
        keys = [key for writer in writers for key in writer.acknowledged]
        return {"acknowledged": len(keys), "lost": sum(value is None for value in kv.mget(keys))}


@experiment(__doc__)
@click.option("--seconds", default=10.0, show_default=True, help="How long the latency of each mode is measured.")
@click.option("--deaths", default=10, show_default=True, help="Kills per series and mode.")
@click.option("--cut-ms", default=100.0, show_default=True, help="Length of the partition before the kill.")
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="Smoke test: half a second of puts and one death of each kind.")
@announced(140)
def main(seconds: float, deaths: int, cut_ms: float, seed: int, quick: bool) -> None:
    if quick:
        seconds, deaths = 0.5, 1
    rng = random.Random(seed)
    took_ms = latency(seconds)
    series: dict[str, dict[str, list[dict[str, int]]]] = {
        name: {ack: [] for ack in ACKS} for name in ("killed", "cut_off")
    }
    with progress("killing", "primaries") as show:
        for number in range(deaths):
            for name, of in series.items():
                for ack, found in of.items():
                    found.append(death(ack, rng.uniform(*AFTER_S), cut_ms / 1000 if name == "cut_off" else 0.0))
            show(4 * (number + 1), 4 * deaths)
    figures = {ack: summary(took) for ack, took in took_ms.items()}
    for ack in ACKS:
        click.echo(f"ack={ack}: {figures[ack]}")
        for name, of in series.items():
            lost, acknowledged = ([trial[what] for trial in of[ack]] for what in ("lost", "acknowledged"))
            click.echo(f"  {name}: lost {lost}, of {sum(acknowledged):,} acknowledged")
    record(
        "acknowledgement",
        quick=quick,
        nodes=NODES,
        seconds=seconds,
        deaths=deaths,
        cut_ms=cut_ms,
        seed=seed,
        latency=figures,
        killed=series["killed"],
        cut_off=series["cut_off"],
    )
    sys.exit(1 if any(trial["lost"] for of in series.values() for trial in of["all"]) else 0)


if __name__ == "__main__":
    main()
