"""Measure the speed of a full scan and its effect on write latency.

A cluster of 3 nodes with 3 replicas holds 1,000,000 keys. One process puts single keys at a steady rate, and latency is
measured from when each put was due. A second process is idle, scans the cluster repeatedly, or only computes; the last
state shows the cost of sharing the CPU. The states are interleaved and medians are reported. Finally the script times
`count` and `flush`, with and without a prefix.

\b
    python experiments/latency/scans.py
    python experiments/latency/scans.py --quick

Exit status 1 if scanning more than doubled the p99 of puts, or a scan missed a key.
"""

from __future__ import annotations

import random
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import fill, key_of, value_of
from experiments.shared.record import experiment, record
from tests.support.measuring import curve, median_of, paced, summary
from tests.support.processes import answer, running
from zkv import Client, LocalCluster

NODES: Final = 3
VALUE_BYTES: Final = 100
P99_TIMES: Final = 2.0
STATES: Final = ("quiet", "computing", "scanning")


def neighbour(end: Connection, manager: str) -> None:
    """Scan, compute or idle on command, and then report how many keys each scan saw. Runs in a separate process."""
    with Client(manager, timeout_s=60) as kv:
        kv.count()  # connect to all nodes
        end.send("ready")
        while True:
            state = end.recv()
            seen = _scan(end, kv) if state == "scanning" else _compute(end) if state == "computing" else []
            end.recv()  # the message that ends this state
            end.send(seen)


def _scan(end: Connection, kv: Client) -> list[int]:
    """Scan until interrupted. Return the number of keys that each scan saw; the last scan is incomplete."""
    seen = [0]
    while not end.poll():
        for number, _ in enumerate(kv.scan(), 1):
            seen[-1] = number
            if number % 1000 == 0 and end.poll():
                return seen
        seen.append(0)
    return seen


def _compute(end: Connection) -> list[int]:
    while not end.poll():
        sum(range(10_000))
    return []


def timed(call: Any, *arguments: Any) -> tuple[Any, float]:
    """Return the result of a call and its duration in seconds."""
    began_s = time.perf_counter()
    found = call(*arguments)
    return found, round(time.perf_counter() - began_s, 3)


def count_and_flush(kv: Client, keys: int) -> dict[str, Any]:
    """Time `count` and `flush`, for all keys and for a prefix that matches a tenth of them."""
    prefix = key_of(0)[: 1 - len(str(keys - 1))]
    total, count_s = timed(kv.count)
    of_prefix, count_prefix_s = timed(kv.count, prefix)
    flushed, flush_prefix_s = timed(kv.flush, prefix)
    rest, flush_s = timed(kv.flush)
    return {
        "count_s": count_s,
        "count_prefix_s": count_prefix_s,
        "flush_prefix_s": flush_prefix_s,
        "flush_s": flush_s,
        "counted": total,
        "counted_prefix": of_prefix,
        "flushed_prefix": flushed,
        "flushed": rest,
        "left": kv.count(),
    }


@experiment(__doc__)
@click.option("--keys", default=1_000_000, show_default=True)
@click.option("--seconds", default=8.0, show_default=True, help="Length of each measurement.")
@click.option("--runs", default=5, show_default=True)
@click.option("--puts-per-s", default=100, show_default=True)
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="Smoke test: 100,000 keys, one run, three seconds.")
def main(keys: int, seconds: float, runs: int, puts_per_s: int, seed: int, quick: bool) -> None:
    if quick:
        keys, seconds, runs = 100_000, 3.0, 1
    rng = random.Random(seed)
    rows: dict[str, list[dict[str, Any]]] = {state: [] for state in STATES}
    took_ms: dict[str, list[float]] = {state: [] for state in STATES}
    whole = True
    with LocalCluster(nodes=NODES, replicas=NODES) as cluster, cluster.client(timeout_s=60) as kv:
        filled_s = fill(kv, range(keys), VALUE_BYTES)

        def put() -> None:
            number = rng.randrange(keys)
            kv.put(key_of(number), value_of(number, VALUE_BYTES))

        with running(neighbour, cluster.manager) as other:
            answer(other)
            paced(put, puts_per_s, 0.5)  # warm up
            for run in range(runs):
                for state in STATES:
                    other.send(state)
                    began_s = time.monotonic()
                    found = paced(put, puts_per_s, seconds)
                    other.send("enough")
                    seen = answer(other)
                    lasted_s = time.monotonic() - began_s
                    whole &= all(number == keys for number in seen[:-1])
                    took_ms[state] += found
                    rows[state].append(summary(found) | {"keys_per_s": round(sum(seen) / lasted_s)})
                    click.echo(f"run {run + 1}, {state}: {rows[state][-1]}")
        others = count_and_flush(kv, keys)
    medians = {state: {name: median_of(of, name) for name in of[0]} for state, of in rows.items()}
    times = {
        state: round(medians[state]["p99_ms"] / medians["quiet"]["p99_ms"], 3) for state in ("computing", "scanning")
    }
    times["scanning_to_computing"] = round(medians["scanning"]["p99_ms"] / medians["computing"]["p99_ms"], 3)
    for state, figures in medians.items():
        click.echo(f"{state}: {figures}")
    click.echo(f"p99 of puts relative to the baseline: {times}; {others}; all keys found: {whole}")
    record(
        "scans",
        keys=keys,
        seconds=seconds,
        runs=runs,
        puts_per_s=puts_per_s,
        seed=seed,
        quick=quick,
        filled_s=round(filled_s, 1),
        medians=medians,
        p99_times=times,
        rows=rows,
        whole=whole,
        others=others,
        curves={state: curve(of) for state, of in took_ms.items()},
    )
    sys.exit(0 if whole and times["scanning"] <= P99_TIMES else 1)


if __name__ == "__main__":
    main()
