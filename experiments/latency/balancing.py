"""Compare replica selection policies when one replica is slow, small or busy.

The cluster has three nodes and three replicas. One client keeps 16 reads in flight, which any replica may serve. One
replica is healthy, slow (10 ms more per reply), small (a tenth of a core, as in a limited container) or busy (stalled
for 20 ms at a time, a third of the time). The client chooses a replica:

- at random;
- at random, weighted by configured capacity, so that only the small replica gets fewer reads;
- by key, like a sticky session (`sticky=True`);
- by the lowest (reads in flight + 1) x latency, which is zkv's default;
- in the same way, with a hedged read when the reply is late (`hedge=True`).

\b
    python experiments/latency/balancing.py
    python experiments/latency/balancing.py --quick
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import fill, key_of
from experiments.shared.forwarded_cluster import forwarded_cluster
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from tests.support.measuring import median_of
from tests.support.processes import answer, running
from zkv import AsyncClient, Client
from zkv.bench.clients import exact_loop
from zkv.core.client.client import ClientCore
from zkv.core.client.links import Link
from zkv.core.client.replica_selection import ReplicaSelector
from zkv.core.client.routing import Router
from zkv.core.client.state import ClientState
from zkv.runtime.client.admin_link import AdminLink

KEYS: Final = 2000
VALUE_BYTES: Final = 100
IN_FLIGHT: Final = 16
WARM_S: Final = 0.3
"""How long a client reads after each change before it is measured."""
STATES: Final = ("healthy", "slow", "small", "busy")
DELAY_MS: Final = 5.0
"""One-way delay of the slow replica."""
SMALL_SHARE: Final = 0.1
"""Part of a core that the small replica gets."""
SMALL_PERIOD_S: Final = 0.02
BUSY_S: Final = 0.02
FREE_S: Final = 0.04
LOOK_S: Final = 0.0005
WAYS: Final[dict[str, dict[str, Any]]] = {
    "random": {},
    "capacity": {},
    "sticky": {"sticky": True},
    "zkv": {},
    "zkv_hedged": {"hedge": True},
}


# --- the replica ----------------------------------------------------------------------------------------------------


def hinder(end: Connection, pid: int) -> None:
    """Stop and resume a node as required by the state that was last received. Runs in a separate process."""
    state = "healthy"
    try:
        while True:
            if end.poll():
                state = end.recv()
                end.send(state)
            if state == "small":
                _limit(pid)
            elif state == "busy":
                os.kill(pid, signal.SIGSTOP)
                time.sleep(BUSY_S)
                os.kill(pid, signal.SIGCONT)
                time.sleep(random.uniform(0.5, 1.5) * FREE_S)
            else:
                end.poll(None)
    finally:
        os.kill(pid, signal.SIGCONT)


def _limit(pid: int) -> None:
    """For one period, stop the node as soon as it has used its share of the CPU."""
    ends_s, had_s = time.monotonic() + SMALL_PERIOD_S, _ran_s(pid)
    while time.monotonic() < ends_s:
        if _ran_s(pid) - had_s >= SMALL_SHARE * SMALL_PERIOD_S:
            os.kill(pid, signal.SIGSTOP)
            time.sleep(max(0.0, ends_s - time.monotonic()))
            os.kill(pid, signal.SIGCONT)
            return
        time.sleep(LOOK_S)


def _ran_s(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    return (
        sum(int(schedstat.read_text().split()[0]) for schedstat in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9
    )


# --- the client -----------------------------------------------------------------------------------------------------


class ByCapacity(ReplicaSelector):
    """Chooses at random, in proportion to weights."""

    weights: Final[dict[int, float]] = {}
    """Boot id -> weight, if it is not 1."""

    def choose(self, shard: int, replicas: Sequence[int], links: Mapping[int, Link]) -> int:
        return self.rng.choices(replicas, [self.weights.get(boot, 1.0) for boot in replicas])[0]


class RoutingByCapacity(Router):
    """zkv's router with `ByCapacity` as its replica selector."""

    def __init__(self, state: ClientState, rng: random.Random, *, sticky: bool) -> None:
        super().__init__(state, rng, sticky=sticky)
        self.selector = ByCapacity(rng, sticky=None)


def reader(end: Connection, manager: str, way: str) -> None:
    """Run one client: receive (seconds, weights), read for that long, and send the results."""
    if way in ("random", "capacity"):
        ClientCore.router_class = RoutingByCapacity

    async def read_always(kv: AsyncClient, until_s: float) -> list[float]:
        took_ms: list[float] = []
        rng = random.Random()

        async def one_after_the_other() -> None:
            began_s = time.perf_counter()
            while began_s < until_s:
                found = await kv.get(key_of(rng.randrange(KEYS)))
                assert found is not None, "a key that had been put was not found"
                ended_s = time.perf_counter()
                took_ms.append(1000 * (ended_s - began_s))
                began_s = ended_s

        async with asyncio.TaskGroup() as group:
            for _ in range(IN_FLIGHT):
                group.create_task(one_after_the_other())
        return took_ms

    async def work() -> None:
        async with AsyncClient(manager, timeout_s=20, read="any", **WAYS[way]) as kv:
            await kv.mget([key_of(number) for number in range(KEYS)])  # connect to all nodes
            end.send("ready")
            while True:
                seconds, weights = end.recv()
                ByCapacity.weights.update(weights)
                await read_always(kv, time.perf_counter() + WARM_S)
                took_ms = await read_always(kv, time.perf_counter() + seconds)
                end.send({"mean_ms": round(statistics.fmean(took_ms), 3), "longest_ms": round(max(took_ms), 3)})

    with asyncio.Runner(loop_factory=exact_loop) as runner:
        runner.run(work())


# --- the experiment -------------------------------------------------------------------------------------------------


@experiment(__doc__)
@click.option("--runs", default=3, show_default=True)
@click.option("--seconds", default=1.0, show_default=True, help="Length of each measurement.")
@click.option("--quick", is_flag=True, help="Smoke test: one run of half a second each.")
@announced(110)
def main(runs: int, seconds: float, quick: bool) -> None:
    if quick:
        runs, seconds = 1, 0.5
    rows: dict[str, dict[str, list[dict[str, float]]]] = {way: {state: [] for state in STATES} for way in WAYS}
    with forwarded_cluster() as (manager, slowness, pid), running(hinder, pid) as hindrance:
        with Client(manager, timeout_s=20) as kv:
            fill(kv, range(KEYS), VALUE_BYTES)
        with AdminLink(manager, timeout_s=10) as link:
            boot = next(int(node["boot"], 16) for node in link.status()["nodes"] if node["name"] == "server1")
        for _ in steps("run", range(runs)):
            for way, of in rows.items():
                with running(reader, manager, way) as client:
                    answer(client)
                    for state in STATES:
                        slowness.delay(DELAY_MS if state == "slow" else 0.0)
                        hindrance.send(state)
                        answer(hindrance)
                        client.send((seconds, {boot: SMALL_SHARE if (way, state) == ("capacity", "small") else 1.0}))
                        of[state].append(answer(client))
                    hindrance.send("healthy")
                    answer(hindrance)
    medians = {
        way: {state: {name: median_of(of, name) for name in of[0]} for state, of in states.items()}
        for way, states in rows.items()
    }
    for way, states in medians.items():
        for state, measured in states.items():
            texts = (f"{name} {value:,.10g}" for name, value in measured.items())
            click.echo(f"{way:12}{state:9}{'  '.join(texts)}")
    record("balancing", quick=quick, runs=runs, seconds=seconds, medians=medians, rows=rows)


if __name__ == "__main__":
    main()
