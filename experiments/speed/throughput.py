"""Compare zkv's throughput with the floor and with other stores that are used from Python.

The load is half puts and half gets of small values, on seven nodes with 1, 3 and 5 replicas. Clients send one operation
at a time (`one`), pipelines of puts and gets (`pipelined`), multi-key calls (`batched`) or use coroutines (`asyncio`),
from 1 to 8 processes that share the operations. The sides are zkv, the floor (`floor.py`), Redis Cluster through
redis-py, memcached through pymemcache, and the dict of a `multiprocessing` manager. Their runs are interleaved, each on
a new cluster, and every value read is checked. The script reports medians and ranges; ratios compare adjacent runs.

zkv and the floor acknowledge a put when all replicas have it, and Redis when the master has it. The others are not
replicated.

\b
    python experiments/speed/throughput.py
    python experiments/speed/throughput.py --client batched --processes 1 --replicas 3 --side zkv --side floor
    python experiments/speed/throughput.py --part rounds
    python experiments/speed/throughput.py --quick

`--part rounds` compares single gets with a bare round trip, and compares single puts, 64 clients with one operation in
flight each, and 1 MB values with the floor.

The clients `one` and `asyncio` run a twentieth and a quarter of the operations.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from experiments.speed.peers import ASYNCIO, BATCHED, CLIENTS, ONE, PEERS, Peer, present, versions
from experiments.speed.throughput_clients import ClientPool, Task, done
from experiments.speed.throughput_rounds import rounds
from experiments.speed.throughput_table import Rates, show, summary
from zkv.cli.common.live import progress

PART_OF: Final = {ONE: 20, ASYNCIO: 4}
"""Divisor of the number of operations, for the slower kinds of client."""
ASKED: Final[dict[tuple[str, int], dict[str, float]]] = {
    **{(BATCHED, copies): {"floor": 0.75, "redis": 10 if copies == 1 else 5} for copies in (1, 3, 5)},
    **{(ASYNCIO, copies): {"redis": 5} for copies in (1, 3, 5)},
}
"""(client, replicas) -> side -> target for zkv's throughput relative to that side, with one client process."""
QUICK: Final[dict[str, Any]] = {
    "nodes": 3,
    "replicas": (1, 3),
    "operations": 8000,
    "step": 1024,
    "coroutines": 32,
    "runs": 1,
    "processes": (1, 2),
}


def tasks_for(peer: Peer, clients: tuple[str, ...], settings: dict[str, Any]) -> list[Task]:
    """Return the tasks that this peer supports."""
    sizes = settings["step"], settings["value_bytes"], settings["coroutines"]
    tasks = []
    for client in clients:
        if client in peer.clients:
            slow = ONE if client == BATCHED and peer.slow_batches else client
            tasks.append(Task(client, settings["operations"] // PART_OF.get(slow, 1), *sizes))
    return tasks


def compare(clients: tuple[str, ...], processes: tuple[int, ...], names: list[str], settings: dict[str, Any]) -> None:
    """Do all runs. Then print a table and record a line of results for each number of copies, kind of client and number
    of processes."""
    nodes, runs = settings["nodes"], settings["runs"]
    turns = [(copies, run, name) for copies in settings["replicas"] for run in range(runs) for name in names]
    rates: dict[tuple[int, str, int], Rates] = {
        (copies, client, count): {} for copies in settings["replicas"] for client in clients for count in processes
    }
    counts: dict[tuple[str, str, int], int] = {}
    with progress("throughput", "clusters") as told:
        for number, (copies, _, name) in enumerate(turns):
            told(number, len(turns))
            peer = PEERS[name]
            with peer.servers(nodes, copies) as servers, ClientPool(peer, servers.address, max(processes)) as pool:
                for task in tasks_for(peer, clients, settings):
                    for count in processes:
                        servers.settle()
                        rate = pool.ops_per_s(task, count)
                        rates[copies, task.client, count].setdefault(name, []).append(rate)
                        counts[name, task.client, count] = done(task, count)
        told(len(turns), len(turns))
    other_versions = versions(names)
    for (copies, client, count), found in rates.items():
        if not found:
            continue
        operations = {name: counts[name, client, count] for name in found}
        title = f"{client}, {copies} {'copies' if copies > 1 else 'copy'} of each key, client processes: {count}"
        few = {name: done_ for name, done_ in operations.items() if done_ < settings["operations"]}
        if few:
            listed = ", ".join(f"{name} {done_:,}" for name, done_ in few.items())
            title += f"\n(fewer operations than {settings['operations']:,}: {listed})"
        asked = ASKED.get((client, copies), {}) if count == 1 else {}
        show(title, found, "ops/s", asked)
        record(
            "throughput",
            key=("part", "client", "figure", "processes", "replicas"),
            part="operations",
            client=client,
            processes=count,
            **settings | {"replicas": copies, "operations": operations},
            asked=asked,
            other_versions=other_versions,
            **summary(found, "ops_per_s"),
        )


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the values that the report quotes: one client process, operations per second and ratios."""
    found: dict[str, str] = {}
    for one in records:
        if one.get("part") == "operations" and one["processes"] == 1 and not one["quick"]:
            name = f"throughput_{one['client']}_{one['replicas']}"
            found |= {f"{name}_{side}": f"{rate:,.0f}" for side, rate in one["medians"].items()}
            found |= {f"{name}_to_{side}": f"{times:.2g}" for side, times in one["median_zkv_to"].items()}
    return found


@experiment(__doc__)
@click.option("--part", type=click.Choice(("operations", "rounds")), default="operations", show_default=True)
@click.option("--nodes", default=7, show_default=True, help="Server processes of each side.")
@click.option(
    "--replicas",
    multiple=True,
    type=click.IntRange(min=1),
    default=(1, 3, 5),
    show_default=True,
    help="Replicas of each key. The default for --part rounds is 1 and 3.",
)
@click.option("--client", "clients", multiple=True, type=click.Choice(CLIENTS), default=CLIENTS, show_default=True)
@click.option(
    "--processes",
    multiple=True,
    type=click.IntRange(1, 8),
    default=(1, 2, 4, 8),
    show_default=True,
    help="Client processes, that share the operations.",
)
@click.option("--side", "sides", multiple=True, type=click.Choice(list(PEERS)), default=tuple(PEERS), show_default=True)
@click.option("--operations", default=200_000, show_default=True, help="Total over all client processes.")
@click.option("--step", default=8192, show_default=True, help="Operations of a call, or of a pipeline.")
@click.option("--value-bytes", default=16, show_default=True)
@click.option("--coroutines", default=256, show_default=True, help="Coroutines per asyncio client.")
@click.option("--runs", default=5, show_default=True, help="Clusters of each side for each number of copies.")
@click.option("--seed", default=1, show_default=True, help="Recorded with the results; the load is not random.")
@click.option("--quick", is_flag=True, help="Smoke test: small clusters and one run, unless options override them.")
@click.pass_context
def main(
    context: click.Context,
    /,
    part: str,
    clients: tuple[str, ...],
    processes: tuple[int, ...],
    sides: tuple[str, ...],
    quick: bool,
    **settings: Any,
) -> None:
    def named(option: str) -> bool:
        return context.get_parameter_source(option) is not click.core.ParameterSource.DEFAULT

    if part == "rounds" and not named("replicas"):
        settings["replicas"] = (1, 3)
    if quick:
        changed = {name: value for name, value in QUICK.items() if not named(name)}
        processes = changed.pop("processes", processes)
        settings |= changed
    settings["quick"] = quick
    for copies in settings["replicas"]:
        if copies > settings["nodes"]:
            raise click.UsageError(f"--replicas {copies} exceeds --nodes {settings['nodes']}")
    names = present(sides, lambda line: click.echo(line, err=True))
    if not names:
        raise click.UsageError("none of these sides can run here: name another --side")
    try:
        if part == "rounds":
            rounds(names, settings)
        else:
            compare(clients, processes, names, settings)
    except RuntimeError as error:
        sys.exit(f"throughput: {error}")


if __name__ == "__main__":
    main()
