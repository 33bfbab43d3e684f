"""Measure the throughput of seven nodes with 1, 3 and 5 replicas, with single calls and with batches.

In a *run*, one caller puts 100,000 new keys into a new cluster and reads them back, which makes 200,000 operations. It
uses either put and get (`single`) or mput and mget (`batched`), and waits for each call before it makes the next. Every
value that it reads is checked. The caller is not concurrent, because a client combines concurrent calls into batches.

The speed of a machine can drift by more than a replica costs. The clusters therefore exist side by side, and the runs
are divided into *slices* in which the clusters take turns. The script records the duration of each slice, and the CPU
time that the client, the nodes, and the nodes of the waiting clusters used.

It takes about eleven minutes on two cores, of which the single calls take nine. With --quick it takes about a minute.

\b
    python experiments/speed/throughput.py --quick
    python experiments/speed/throughput.py
    python experiments/speed/throughput.py --client batched --replicas 3 --runs 1
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import cycle, permutations, product
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import key_of, value_of
from experiments.shared.progress import announced, progress, step
from experiments.shared.record import experiment, record
from tests.support.measuring import cpu_s
from zkv import Client, LocalCluster
from zkv.runtime.client.admin_link import AdminLink

BATCH_KEYS: Final = 10_000
VALUE_BYTES: Final = 16
WARM_KEYS: Final = 200
QUICK_SINGLE_OPERATIONS: Final = 10_000
NODE_S: Final = 0.65
"""About how long it takes to start and stop a cluster, for each of its nodes."""
TIMEOUT_S: Final = 30.0
SETTINGS: Final[dict[str, Any]] = {"heartbeat_ms": 1000, "suspect_ms": 4000, "lease_ms": 6000, "dead_ms": 8000}
"""Ten times the defaults, so that the heartbeats of the waiting clusters take little CPU time from the measured one."""

Items = dict[str, bytes]


class Calls(NamedTuple):
    """One way to write and read the keys of a slice."""

    put: Callable[[Client, Items], object]
    get: Callable[[Client, Items], list[Any]]
    call_keys: int
    slice_keys: int
    operation_us: float
    replica_us: float
    """For the announced time only: an operation takes about `operation_us`, plus this for each replica."""


CLIENTS: Final = {
    "batched": Calls(
        put=lambda kv, items: kv.mput(items),
        get=lambda kv, items: kv.mget(list(items)),
        call_keys=BATCH_KEYS,
        slice_keys=BATCH_KEYS,
        operation_us=5,
        replica_us=1.5,
    ),
    "single": Calls(
        put=lambda kv, items: [kv.put(key, value) for key, value in items.items()],
        get=lambda kv, items: [kv.get(key) for key in items],
        call_keys=1,
        slice_keys=1000,
        operation_us=330,
        replica_us=190,
    ),
}


@dataclass
class Measurement:
    """The times of one number of replicas, over all runs."""

    slices_s: list[float] = field(default_factory=list)
    puts_s: float = 0.0
    client_cpu_s: float = 0.0
    nodes_cpu_s: float = 0.0
    waiting_cpu_s: float = 0.0
    groups: int = 0
    """Replication groups in the cluster. A primary sends one batch for each group to each of the group's backups."""

    def add_slice(self, kv: Client, calls: Calls, items: Items, pids: list[int], waiting_pids: list[int]) -> None:
        """Write and read the items. `pids` are the cluster's nodes, and `waiting_pids` those of the other clusters."""
        waiting_s, nodes_s, client_s = cpu_s(waiting_pids), cpu_s(pids), time.process_time()
        began_s = time.perf_counter()
        calls.put(kv, items)
        self.puts_s += time.perf_counter() - began_s
        found = calls.get(kv, items)
        self.slices_s.append(time.perf_counter() - began_s)
        self.client_cpu_s += time.process_time() - client_s
        self.nodes_cpu_s += cpu_s(pids) - nodes_s
        self.waiting_cpu_s += cpu_s(waiting_pids) - waiting_s
        if found != list(items.values()):
            raise click.ClickException("a get returned a wrong value")

    def figures(self, operations: int) -> dict[str, Any]:
        """Return the fields to record, given the number of operations in all slices."""
        total_s = sum(self.slices_s)
        used_s = {"client": self.client_cpu_s, "nodes": self.nodes_cpu_s, "waiting": self.waiting_cpu_s}
        return {
            "per_s": round(operations / total_s),
            "put_part": round(self.puts_s / total_s, 4),
            "cpu_us": {name: round(1e6 * seconds / operations, 2) for name, seconds in used_s.items()},
            "groups": self.groups,
            "slices_s": [round(seconds, 5) for seconds in self.slices_s],
        }


def count_groups(manager: str) -> int:
    """Return the number of different combinations of a primary and its backups."""
    with AdminLink(manager) as link:
        return len({(shard.replicas[0], frozenset(shard.replicas)) for shard in link.map().shards})


def turns(keys: int, slice_keys: int, orders: Iterator[Sequence[int]]) -> Iterator[tuple[int, range]]:
    """Yield a number of replicas and the keys of its next slice. Each slice takes the next of the `orders`."""
    for first in range(0, keys, slice_keys):
        for replicas in next(orders):
            yield replicas, range(first, min(first + slice_keys, keys))


def run(
    title: str,
    calls: Calls,
    nodes: int,
    keys: int,
    orders: Iterator[Sequence[int]],
    measured: Mapping[int, Measurement],
) -> None:
    """Make one run on a new cluster for each number of replicas in `measured`, and add its times there."""
    clients: dict[int, Client] = {}
    pids: dict[int, list[int]] = {}
    with ExitStack() as stack:
        for replicas, measurement in measured.items():
            step(f"{title}: starting {nodes} nodes with --replicas {replicas}")
            cluster = stack.enter_context(LocalCluster(nodes, replicas, shards=1024, **SETTINGS))
            clients[replicas] = stack.enter_context(cluster.client(timeout_s=TIMEOUT_S))
            pids[replicas] = [node["pid"] for node in cluster.status()["nodes"]]
            measurement.groups = count_groups(cluster.manager)
            calls.put(clients[replicas], {f"warm:{number}": b"" for number in range(WARM_KEYS)})  # connect all nodes
        step(f"{title}: {2 * keys:,} operations on each cluster")
        slices = list(turns(keys, calls.slice_keys, orders))
        show = stack.enter_context(progress("measured", "slices"))
        for done, (replicas, numbers) in enumerate(slices, 1):
            items = {key_of(number): value_of(number, VALUE_BYTES) for number in numbers}
            waiting_pids = [pid for other in pids if other != replicas for pid in pids[other]]
            measured[replicas].add_slice(clients[replicas], calls, items, pids[replicas], waiting_pids)
            show(done, len(slices))


def size_of(client: str, operations: int, runs: int, quick: bool) -> tuple[int, int]:
    """Return the number of a client's runs, and the number of keys in each."""
    if client == "batched":
        return 1 if quick else runs, operations // 2
    if quick:
        operations = min(operations, QUICK_SINGLE_OPERATIONS)
    return 1, operations // 2


def expected_s(
    nodes: int, replicas: tuple[int, ...], clients: tuple[str, ...], operations: int, runs: int, quick: bool
) -> float:
    """Return how long the script takes."""
    total_s = 0.0
    for client, count in product(clients, set(replicas)):
        client_runs, keys = size_of(client, operations, runs, quick)
        operation_us = CLIENTS[client].operation_us + count * CLIENTS[client].replica_us
        total_s += client_runs * (nodes * NODE_S + 2 * keys * operation_us / 1e6)
    return total_s


@experiment(__doc__)
@click.option("--nodes", default=7, show_default=True)
@click.option("--replicas", multiple=True, type=click.IntRange(min=1), default=(1, 3, 5), show_default=True)
@click.option("--client", "clients", multiple=True, type=click.Choice(list(CLIENTS)), default=tuple(CLIENTS))
@click.option("--operations", type=click.IntRange(min=100), default=200_000, show_default=True, help="In each run.")
@click.option(
    "--runs", type=click.IntRange(min=1), default=5, show_default=True, help="Runs of `batched`; `single` has one."
)
@click.option(
    "--quick",
    is_flag=True,
    help=f"One run of each client, and at most {QUICK_SINGLE_OPERATIONS:,} single calls. Nothing is recorded.",
)
@announced(expected_s)
def main(
    nodes: int, replicas: tuple[int, ...], clients: tuple[str, ...], operations: int, runs: int, quick: bool
) -> None:
    if max(replicas) > nodes:
        raise click.UsageError(f"--replicas {max(replicas)} exceeds --nodes {nodes}")
    for position, client in enumerate(clients, 1):
        calls = CLIENTS[client]
        client_runs, keys = size_of(client, operations, runs, quick)
        measured = {count: Measurement() for count in sorted(replicas)}
        orders = cycle(permutations(measured))
        for number in range(1, client_runs + 1):
            title = f"{client} calls (part {position} of {len(clients)}), run {number} of {client_runs}"
            run(title, calls, nodes, keys, orders, measured)
        for count, measurement in measured.items():
            figures = measurement.figures(2 * keys * client_runs)
            used = ", ".join(f"{name} {used_us:g}" for name, used_us in figures["cpu_us"].items())
            click.echo(f"{client:8} replicas: {count} {figures['per_s']:9,} operations/s; µs of CPU for each: {used}")
            if quick:
                continue
            record(
                "throughput",
                key=("client", "replicas"),
                client=client,
                nodes=nodes,
                replicas=count,
                operations=2 * keys,
                call_keys=min(keys, calls.call_keys),
                slice_keys=min(keys, calls.slice_keys),
                value_bytes=VALUE_BYTES,
                runs=client_runs,
                **figures,
            )


if __name__ == "__main__":
    main()
