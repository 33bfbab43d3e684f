"""How many operations a second, beside a bare program of the same shape and what else one reaches for from Python?

Half puts and half gets of small values, on seven nodes with 1, 3 and 5 copies of each key: one operation at a time
(`one`), puts and gets in one pipeline (`pipelined`), calls with many keys (`batched`), coroutines (`asyncio`), from 1
to 8 client processes, which share the operations. zkv, the floor (`floor.py`), Redis Cluster through redis-py,
memcached through pymemcache and a `multiprocessing` manager's dict take turns, run by run, each on a fresh cluster.
Every value read is compared. Medians count, with least and greatest; ratios are of the runs of one turn.

zkv and the floor acknowledge a put when all copies have it, Redis when the master has it; the others keep no copies.

\b
    python experiments/speed/throughput.py
    python experiments/speed/throughput.py --client batched --processes 1 --replicas 3 --side zkv --side floor
    python experiments/speed/throughput.py --part rounds
    python experiments/speed/throughput.py --quick

`--part rounds`: one get at a time beside a bare round trip of the same bytes, one put at a time, 64 clients with one
operation under way each, and values of 1 MB, beside the floor's.

One operation at a time, and coroutines, do fewer operations than the rest: a twentieth and a quarter of them.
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
from experiments.speed.throughput_clients import Crew, Task, done
from experiments.speed.throughput_rounds import rounds
from experiments.speed.throughput_table import Rates, show, summary
from zkv.cli.common.live import progress

PART_OF: Final = {ONE: 20, ASYNCIO: 4}
"""Kinds of clients whose operations take longer do only one in so many operations."""
ASKED: Final[dict[tuple[str, int], dict[str, float]]] = {
    **{(BATCHED, copies): {"floor": 0.75, "redis": 10 if copies == 1 else 5} for copies in (1, 3, 5)},
    **{(ASYNCIO, copies): {"redis": 5} for copies in (1, 3, 5)},
}
"""(client, copies) -> side -> how many times as many operations as this side zkv is to do, with one client process."""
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
    """What this peer is to do."""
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
            with peer.servers(nodes, copies) as servers, Crew(peer, servers.address, max(processes)) as crew:
                for task in tasks_for(peer, clients, settings):
                    for count in processes:
                        servers.settle()
                        rate = crew.ops_per_s(task, count)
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
            part="operations",
            client=client,
            processes=count,
            **settings | {"replicas": copies, "operations": operations},
            asked=asked,
            other_versions=other_versions,
            **summary(found, "ops_per_s"),
        )


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """What the report says of these records: one client process, operations a second and ratios."""
    found: dict[str, str] = {}
    for one in records:
        if one.get("part") == "operations" and one["processes"] == 1 and not one["quick"]:
            name = f"throughput_{one['client']}_{one['replicas']}"
            found |= {f"{name}_{side}": f"{rate:,.0f}" for side, rate in one["medians"].items()}
            found |= {f"{name}_to_{side}": f"{times:.2g}" for side, times in one["median_zkv_to"].items()}
    return found


@experiment(__doc__)
@click.option("--part", type=click.Choice(("operations", "rounds")), default="operations", show_default=True)
@click.option("--nodes", default=7, show_default=True, help="Nodes of zkv and of the floor, masters, servers.")
@click.option(
    "--replicas",
    multiple=True,
    type=click.IntRange(min=1),
    default=(1, 3, 5),
    show_default=True,
    help="Copies of each key. Parts with rounds: 1 and 3, unless some are named.",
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
@click.option("--operations", default=200_000, show_default=True, help="Of all client processes together.")
@click.option("--step", default=8192, show_default=True, help="Operations of a call, or of a pipeline.")
@click.option("--value-bytes", default=16, show_default=True)
@click.option("--coroutines", default=256, show_default=True, help="Of an asyncio client.")
@click.option("--runs", default=5, show_default=True, help="Clusters of each side for each number of copies.")
@click.option("--seed", default=1, show_default=True, help="Kept with the results; nothing here is drawn by lot.")
@click.option("--quick", is_flag=True, help="Seconds: small clusters and one run, unless an option says otherwise.")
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
            raise click.UsageError(f"{settings['nodes']} nodes hold at most as many copies, not {copies}")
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
