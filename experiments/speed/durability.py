"""Measure the cost of each durability level.

Three clusters of the same size are measured in interleaved rounds: one in memory, one that writes a WAL (`process`),
and one that also syncs it before each acknowledgement (`disk`). Each result is the median ratio to the in-memory
cluster's rate in the same round.

\b
    python experiments/speed/durability.py
    python experiments/speed/durability.py --rounds 5
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from zkv import Client, LocalCluster
from zkv.cli.common.live import progress

MEMORY: Final = "none"
KINDS: Final = (MEMORY, "process", "disk")
TURN_S: Final = 0.1
BATCH: Final = 1000
VALUE: Final = b"x" * 100

Figures = dict[str, dict[str, float]]
"""Workload -> side -> result."""
Work = Callable[[], int]
"""Does a few operations, and returns how many."""


def works_of(kv: Client) -> dict[str, Work]:
    """Return the workloads by name."""
    keys = [f"key{number}" for number in range(10 * BATCH)]
    kv.mput(dict.fromkeys(keys, VALUE))
    batches = [dict.fromkeys(keys[first : first + BATCH], VALUE) for first in range(0, len(keys), BATCH)]
    turn = iter(_cycle(len(keys)))

    def batch() -> int:
        kv.mput(batches[next(turn) % len(batches)])
        return BATCH

    def put() -> int:
        kv.put(keys[next(turn)], VALUE)
        return 1

    def get() -> int:
        kv.get(keys[next(turn)])
        return 1

    return {"batches": batch, "puts": put, "gets": get}


def _cycle(count: int) -> Iterator[int]:
    while True:
        yield from range(count)


def rate(work: Work) -> float:
    """Run a workload briefly and return its operations per second."""
    began_s, done = time.perf_counter(), 0
    while time.perf_counter() < began_s + TURN_S:
        done += work()
    return done / (time.perf_counter() - began_s)


def in_turn(sides: dict[str, dict[str, Work]], rounds: int) -> tuple[Figures, Figures]:
    """Measure all sides in interleaved rounds. Return the median rates and the median ratios to the first side."""
    first, *others = order = list(sides)
    rates: dict[str, dict[str, list[float]]] = {what: {side: [] for side in sides} for what in sides[first]}
    with progress("measuring", "rounds") as show:
        for number in range(rounds):
            for what, found in rates.items():
                for side in order:
                    found[side].append(rate(sides[side][what]))
            order.append(order.pop(0))
            show(number + 1, rounds)
    medians: Figures = {
        what: {side: round(statistics.median(found[side])) for side in sides} for what, found in rates.items()
    }
    return medians, {
        what: {side: round(statistics.median(map(float.__truediv__, found[side], found[first])), 3) for side in others}
        for what, found in rates.items()
    }


@experiment(__doc__)
@click.option("--rounds", default=15, show_default=True)
@click.option("--nodes", default=3, show_default=True)
@click.option("--replicas", default=3, show_default=True)
def main(rounds: int, nodes: int, replicas: int) -> None:
    with ExitStack() as stack:
        sides: dict[str, dict[str, Work]] = {}
        for kind in KINDS:
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-durability-"))
            kept: dict[str, Any] = {} if kind == MEMORY else {"data_dir": home, "durability": kind}
            cluster = stack.enter_context(LocalCluster(nodes, replicas, **kept))
            sides[kind] = works_of(stack.enter_context(cluster.client(timeout_s=20)))
        medians, of_memory = in_turn(sides, rounds)
    for what, ratios in of_memory.items():
        for kind, ratio in ratios.items():
            click.echo(f"{what}, {kind}: {medians[what][kind]:,} per second, {ratio:.2f} of in-memory")
    record("durability", nodes=nodes, replicas=replicas, rounds=rounds, per_s=medians, of_memory=of_memory)


if __name__ == "__main__":
    main()
