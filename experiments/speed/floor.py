"""Measure `get` and `put` of zkv in turn with Redis, and with a bare store that shows the limit of zkv's design.

The bare store (everyday/bare_store.py) replicates and logs each write as zkv does, in Python, and does nothing else. It
runs on plain TCP and on ZeroMQ. All stores have three servers and three copies of each key, and zkv has 1,024 shards.
No store waits for a sync, so zkv has the durability `process`, and Redis `appendfsync everysec`. Threads share one
client of zkv, and have their own connections to the other stores.

The exit status is 1 if a store returns a wrong value.

\b
    python experiments/speed/floor.py
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from experiments.shared.turns import interleave
from experiments.speed.calls import Stores
from experiments.speed.everyday.bare_store import TCP, ZEROMQ, BareClient, Transport, start_store
from experiments.speed.everyday.callers import THREADS, in_threads
from experiments.speed.everyday.workloads import ITEMS, SHARDS, WORKLOADS

NODES: Final = 3


def start_filled(transport: Transport, stack: ExitStack) -> list[BareClient]:
    """Start a bare store with the keys of the everyday calls, and return a client for each thread."""
    directory = Path(stack.enter_context(TemporaryDirectory(prefix="zkv-floor-")))
    clients = start_store(transport, stack, directory, NODES, THREADS)
    for key, value in ITEMS.items():
        clients[0].put(key, value)
    if {key: clients[-1].get(key) for key in ITEMS} != ITEMS:
        raise click.ClickException("the bare store has returned a wrong value")
    return clients


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=9, show_default=True, help="Turns of each store.")
@announced(25)
def main(rounds: int) -> None:
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    with ExitStack() as stack:
        stores = Stores(stack, secret=False, shards=SHARDS, durability="process")
        clients = {
            "zkv": stores.zkv.of_threads,
            "bare, ZeroMQ": start_filled(ZEROMQ, stack),
            "bare, TCP": start_filled(TCP, stack),
        }
        for call in ("get", "put"):
            workload = WORKLOADS[call]
            for threads in (1, THREADS):
                turns = {name: in_threads(workload.zkv, of_store[:threads]) for name, of_store in clients.items()}
                turns["Redis"] = in_threads(workload.redis, stores.redis.of_threads[:threads])
                per_s = interleave(turns, rounds)
                rates = "; ".join(f"{name} {median(found):,.0f}" for name, found in per_s.items())
                click.echo(f"{call} by {threads}, per second: {rates}")
                peers = redis_servers.versions()
                record("floor", key=("call", "threads"), call=call, threads=threads, per_s=per_s, peers=peers)


if __name__ == "__main__":
    main()
