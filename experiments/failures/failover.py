"""Measure what clients observe when nodes crash, stop responding, are partitioned, join and leave.

The experiment has two parts, which --part selects:

\b
timeline  One cluster under an open-loop load of puts and gets goes through a kill (SIGKILL), a pause (SIGSTOP and
          SIGCONT), a partition, a join and a drain. Throughput, latency and errors are reported in bins of 100 ms.
trials    Each trial injects one fault into a new cluster under load, and then reads every key back. One writer uses
          shards of which the victim is the primary, and another uses all shards. The interruption is the longest
          gap between two acknowledged writes of the first writer. Trials without a fault give a baseline.

For partitions, each process runs in a network namespace and the victim's port is removed from the bridge. This needs
root and iproute2; without them, partitions are skipped. The trials without a partition have each write on disk, and all
other clusters keep their data in memory.

\b
    python experiments/failures/failover.py
    python experiments/failures/failover.py --quick
    python experiments/failures/failover.py --part timeline
    python experiments/failures/failover.py --part trials --kills 5 --stops 0 --partitions 3

Exit status 1 if an acknowledged write was lost.
"""

from __future__ import annotations

import signal
import statistics
import sys
import threading
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.failures.timeline import NODES, REPLICAS, Cluster, Settings, timeline
from experiments.shared.clusters import stored_cluster
from experiments.shared.progress import announced, progress
from experiments.shared.record import experiment, record
from tests.support.load import Written
from tests.support.measuring import percentile
from tests.support.namespaces import CLIENTS, MANAGER, NamespacedCluster, Network, missing
from zkv import Client, ZkvError
from zkv.core.shardmap import shard_of
from zkv.runtime.client.admin_link import AdminLink

BEFORE_S: Final = 0.7
"""How long the load runs before the fault."""
CALM_EVERY: Final = 6
"""Number of trials with a fault for each baseline trial."""


class Trial(NamedTuple):
    """The result of one trial."""

    interrupted_ms: float
    """Longest time between two acknowledged writes to shards of the victim."""
    lost: int
    acknowledged: int


class Writer(threading.Thread):
    """Puts its keys one at a time and records what was acknowledged."""

    def __init__(self, manager: str, name: str, keys: list[str]) -> None:
        super().__init__()
        self.manager = manager
        self.label = name
        self.keys = keys
        self.stop = threading.Event()
        self.acks_s: list[float] = []
        self.ended_s = 0.0
        self.written = Written()

    def run(self) -> None:
        with Client(self.manager, timeout_s=10) as kv:
            number = 0
            while not self.stop.is_set():
                try:
                    self.written.put(kv, self.keys[number % len(self.keys)], f"{self.label}-{number}")
                    self.acks_s.append(time.monotonic())
                except ZkvError:
                    pass  # it shows as a gap between acknowledgements
                number += 1
            self.ended_s = time.monotonic()

    def longest_gap_ms(self) -> float:
        """Return the longest gap between two acknowledgements. The gap after the last one counts too, or a writer that
        never succeeds again would look uninterrupted.
        """
        gaps_s = [later - earlier for earlier, later in pairwise([*self.acks_s, self.ended_s])]
        return max(gaps_s, default=float("inf")) * 1000


def keys_held_by(manager: str, victim: str, *, prefix: str) -> list[str]:
    """Return up to 50 keys of shards of which `victim` is the primary."""
    with AdminLink(manager) as link:
        shard_map = link.map()
    boot = next(member.boot for member in shard_map.members.values() if member.name == victim)
    chosen = []
    for number in range(100_000):
        key = f"{prefix}{number}"
        replicas = shard_map.shards[shard_of(key, len(shard_map.shards))].replicas
        if replicas[0] == boot:
            chosen.append(key)
        if len(chosen) == 50:
            break
    return chosen


class Series(NamedTuple):
    """Trials of one kind."""

    title: str
    trials: int
    fault: str
    """"kill", "stop" or "partition"."""
    after_s: float
    """How long the load runs after the fault."""


def trial(series: Series, *, faulty: bool, network: Network | None) -> Trial:
    """Write to a new cluster, and cause the fault if `faulty`. `network`: run each process in a namespace of it."""
    with ExitStack() as stack:
        cluster: Cluster
        if network is not None:
            stack.enter_context(network.entered(CLIENTS))
            cluster = stack.enter_context(NamespacedCluster(network, NODES, REPLICAS))
        else:
            cluster = stack.enter_context(stored_cluster(NODES, REPLICAS))
        victim = "server2"
        held = keys_held_by(cluster.manager, victim, prefix="held")
        writers = [
            Writer(cluster.manager, "held", held),
            Writer(cluster.manager, "any", [f"any{number}" for number in range(200)]),
        ]
        for writer in writers:
            writer.start()
        # The sleeps are measurement intervals, not waits for a condition.
        time.sleep(BEFORE_S)
        if faulty:
            {"kill": cluster.kill, "stop": cluster.pause, "partition": cluster.partition}[series.fault](victim)
        time.sleep(series.after_s)
        for writer in writers:
            writer.stop.set()
        for writer in writers:
            writer.join()
        with cluster.client(timeout_s=10) as kv:
            lost = sum(writer.written.lost(kv) for writer in writers)
        return Trial(writers[0].longest_gap_ms(), lost, sum(len(writer.acks_s) for writer in writers))


def run(series: Series) -> dict[str, Any]:
    """Run trials with and without the fault, interleaved. Return their figures."""
    hit, calm = [], []
    with ExitStack() as stack:
        network = None
        if series.fault == "partition":
            names = (f"server{number + 1}" for number in range(NODES))
            network = stack.enter_context(Network(CLIENTS, MANAGER, *names))
        show = stack.enter_context(progress(series.title, "trials"))
        for number in range(series.trials):
            hit.append(trial(series, faulty=True, network=network))
            if number % CALM_EVERY == 0:
                calm.append(trial(series, faulty=False, network=network))
            show(number + 1, series.trials)
    gaps_ms = sorted(writer.interrupted_ms for writer in hit)
    calm_ms = sorted(writer.interrupted_ms for writer in calm)
    return {
        "fault": series.title,
        "interrupted_ms": [round(gap, 1) for gap in gaps_ms],
        "without_fault_ms": [round(gap, 1) for gap in calm_ms],
        "p50_ms": round(statistics.median(gaps_ms), 1),
        "p95_ms": round(percentile(gaps_ms, 0.95), 1),
        "longest_ms": round(gaps_ms[-1], 1),
        "acknowledged": sum(writer.acknowledged for writer in hit + calm),
        "lost": sum(writer.lost for writer in hit + calm),
    }


def told(found: dict[str, Any]) -> str:
    """Format the result of a series."""
    calm_ms = found["without_fault_ms"]
    return (
        f"{found['fault']}: {len(found['interrupted_ms'])} trials, interrupted median {found['p50_ms']:.0f} ms, "
        f"p95 {found['p95_ms']:.0f} ms, longest {found['longest_ms']:.0f} ms; "
        f"without a fault median {statistics.median(calm_ms):.0f} ms, longest {calm_ms[-1]:.0f} ms; "
        f"{found['acknowledged']} writes acknowledged, {found['lost']} lost"
    )


def told_of(events: dict[str, Any]) -> str:
    """Format the result of the timeline."""
    lines = [("quiet", "", events["quiet"], "")]
    lines += [
        (event["what"], event["who"], event, f", healthy after {event['well_at_s'] - event['at_s']:.1f} s")
        for event in events["events"]
    ]
    return "\n".join(
        f"  {what:9} {who:8} {seen['operations']:6} operations, p50 {seen['p50_ms']:6.1f} ms, "
        f"p99 {seen['p99_ms']:7.1f} ms, longest {seen['longest_ms'] or 0:7.1f} ms, "
        f"errors: {', '.join(f'{count} {kind}' for kind, count in seen['errors'].items()) or 'none'}{rest}"
        for what, who, seen, rest in lines
    )


@experiment(__doc__)
@click.option("--part", type=click.Choice(["all", "timeline", "trials"]), default="all", show_default=True)
@click.option("--kills", default=12, show_default=True, help="SIGKILLs of a primary.")
@click.option("--stops", default=5, show_default=True, help="SIGSTOPs of a primary.")
@click.option("--partitions", default=5, show_default=True, help="Partitions of a primary.")
@click.option("--per-s", default=500.0, show_default=True, help="Timeline: operations per second.")
@click.option("--keys", default=20_000, show_default=True, help="Timeline: keys.")
@click.option("--seed", default=1, show_default=True, help="Timeline: seed for the order of keys.")
@click.option("--quick", is_flag=True, help="Smoke test: a short timeline, two trials of each kind.")
@announced(190)
def main(part: str, kills: int, stops: int, partitions: int, per_s: float, keys: int, seed: int, quick: bool) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that the namespaces are removed
    settings = Settings(per_s, processes=2, keys=keys, quiet_s=3.0, held_s=2.0, seed=seed)
    if quick:
        kills = stops = partitions = 2
        settings = settings._replace(per_s=200.0, keys=2000, quiet_s=1.0, held_s=1.5)
    lack = missing()
    if lack is not None:
        click.echo(f"partitions skipped: {lack}")
        partitions = 0
    if part != "trials":
        found = timeline(settings, namespaces=lack is None)
        click.echo(told_of(found))
        record("failover", key=("part", "fault"), part="timeline", quick=quick, settings=settings._asdict(), **found)
    lost = 0
    for series in (
        Series("SIGKILL of a primary", kills, "kill", 0.8),
        Series("SIGSTOP of a primary", stops, "stop", 1.8),
        Series("partition of a primary", partitions, "partition", 1.8),
    ):
        if part != "timeline" and series.trials:
            found = run(series)
            lost += found["lost"]
            click.echo(told(found))
            record("failover", key=("part", "fault"), part="trials", quick=quick, **found)
    sys.exit(1 if lost else 0)


if __name__ == "__main__":
    main()
