"""What does `ack="primary"` gain in latency, and how many acknowledged writes does the death of a primary cost?

Three nodes with three copies. By default (`ack="all"`) a write is acknowledged when every copy has it, with `primary`
when its primary has it; the copies follow, off the critical path.

\b
latency   One client puts one key at a time, in turns with the one and the other.
deaths    `--deaths` times for each, every time in a new cluster: writers put new keys without pause, in shards of one
          primary, and this is killed (SIGKILL). Then every key that was acknowledged is read back. In a second series
          the other nodes cannot reach the primary for the last moment before its death, as when a machine's network
          fails first; clients still reach it.

\b
    python experiments/failures/acknowledgement.py
    python experiments/failures/acknowledgement.py --quick

Exit status 1 if a write was lost that every copy had acknowledged.
"""

from __future__ import annotations

import random
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from tests.support.measuring import curve, summary
from zkv import Client, LocalCluster, ZkvError
from zkv.cli.common.live import progress
from zkv.core.shardmap import shard_of
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 3
ACKS: Final = ("all", "primary")
TURN_PUTS: Final = 250
"""Puts with one kind of acknowledgement before the other has its turn."""
WRITERS: Final = 4
BATCH: Final = 20
"""Keys in a call of a writer."""
VICTIM: Final = "server1"
AFTER_S: Final = (0.15, 0.25)
"""How long the writers write before the fault, at least and at most."""


def latency(puts: int) -> dict[str, list[float]]:
    """Latencies of single puts in milliseconds, for each kind of acknowledgement."""
    took_ms: dict[str, list[float]] = {ack: [] for ack in ACKS}
    with LocalCluster(NODES, NODES) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": "warm" for number in range(100)})
        while len(took_ms[ACKS[-1]]) < puts:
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
                pass  # they were not acknowledged, so they may be there or not


def keys_led_by(manager: str, name: str, prefix: str) -> Iterator[str]:
    """New keys without end, in shards whose primary is the node of this name."""
    with AdminLink(manager) as link:
        shard_map = link.map()
    led = [shard_map.members[shard.replicas[0]].name == name for shard in shard_map.shards]
    return (key for key in (f"{prefix}{number}" for number in count()) if led[shard_of(key, len(led))])


def death(ack: str, after_s: float, cut_s: float) -> dict[str, int]:
    """Kill a primary while clients write to it, `cut_s` after the other nodes have lost sight of it. Returns how many
    writes were acknowledged, and how many of them are lost."""
    with LocalCluster(NODES, NODES) as cluster, cluster.client(timeout_s=20, ack=ack) as kv:
        writers = [Writer(kv, keys_led_by(cluster.manager, VICTIM, f"{place}-")) for place in range(WRITERS)]
        for one in writers:
            one.start()
        time.sleep(after_s)  # like the next one a measurement interval, not a wait for a condition
        if cut_s:
            cluster.partition(VICTIM, apart_from=[name for name in cluster.names if name != VICTIM])
            time.sleep(cut_s)
        cluster.kill(VICTIM)
        for one in writers:
            one.stop.set()
        for one in writers:
            one.join()
        keys = [key for one in writers for key in one.acknowledged]
        return {"acknowledged": len(keys), "lost": sum(value is None for value in kv.mget(keys))}


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """What the report says of these records."""
    newest = [one for one in records if not one["quick"]][-1]
    told = {
        "acknowledgement_deaths": f"{newest['deaths']}",
        "acknowledgement_kills": f"{2 * newest['deaths']}",
        "acknowledgement_cut": f"{newest['cut_ms']:g} ms",
    }
    for ack in ACKS:
        killed, cut = newest["killed"][ack], newest["cut_off"][ack]
        told |= {
            f"acknowledgement_{ack}_p50": f"{newest['latency'][ack]['p50_ms']:.2f} ms",
            f"acknowledgement_{ack}_p99": f"{newest['latency'][ack]['p99_ms']:.1f} ms",
            f"acknowledgement_{ack}_acknowledged": f"{sum(one['acknowledged'] for one in killed + cut):,}",
            f"acknowledgement_{ack}_lost": f"{sum(one['lost'] for one in killed + cut):,}",
            f"acknowledgement_{ack}_killed_lost": f"{sum(one['lost'] for one in killed):,}",
            f"acknowledgement_{ack}_killed_hit": f"{sum(one['lost'] > 0 for one in killed)}",
            f"acknowledgement_{ack}_cut_lost": f"{sum(one['lost'] for one in cut) / len(cut):,.0f}",
            f"acknowledgement_{ack}_cut_hit": f"{sum(one['lost'] > 0 for one in cut)}",
        }
    return told


@experiment(__doc__)
@click.option("--puts", default=5000, show_default=True, help="Puts of each kind whose latency is measured.")
@click.option("--deaths", default=10, show_default=True, help="In each series, with each kind of acknowledgement.")
@click.option("--cut-ms", default=100.0, show_default=True, help="How long the primary is cut off before its death.")
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="500 puts and one death of each kind: to see that it works.")
def main(puts: int, deaths: int, cut_ms: float, seed: int, quick: bool) -> None:
    if quick:
        puts, deaths = 500, 1
    rng = random.Random(seed)
    took_ms = latency(puts)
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
            lost, acknowledged = ([one[what] for one in of[ack]] for what in ("lost", "acknowledged"))
            click.echo(f"  {name}: lost {lost}, of {sum(acknowledged):,} acknowledged")
    record(
        "acknowledgement",
        quick=quick,
        nodes=NODES,
        deaths=deaths,
        cut_ms=cut_ms,
        seed=seed,
        latency=figures,
        curves={ack: curve(took) for ack, took in took_ms.items()},
        **series,
    )
    sys.exit(1 if any(one["lost"] for of in series.values() for one in of["all"]) else 0)


if __name__ == "__main__":
    main()
