"""Compare the cost of 1,000 idle workers of consumer groups with that of 1,000 idle followers.

Each case has its own cluster of three nodes, and its own client process in which the waiters are asyncio tasks. All
cases are measured at the same time. A cluster in idle mode is recognized by its manager, which then wakes up as rarely
as that of the case without waiters.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.latency.idle import usage
from experiments.shared.record import experiment, record
from zkv import AsyncClient, LocalCluster
from zkv.client.streams.followers import WAIT_S

WAITERS: Final = 1000
CASES: Final = (("none", 1), ("followers", 1), ("workers", 1), ("followers", WAITERS), ("workers", WAITERS))
"""(kind of waiters, number of streams)"""
SETTLE_S: Final = 10.0
"""A cluster enters idle mode within this time."""
TIMEOUT_S: Final = 60.0


def resident_kb(pids: list[int]) -> int:
    return sum(int(re.findall(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) for pid in pids)


def cpu_ms(pids: list[int]) -> float:
    return sum(usage(pid)[0] for pid in pids)


async def wait(kind: str, stream: Any) -> None:
    """Wait for an entry that is never added."""
    source = stream.group("billing") if kind == "workers" else stream.follow()
    async for _ in source:
        raise AssertionError("the stream has no new entry")


async def measure(cluster: LocalCluster, kind: str, count: int, seconds: float, barrier: Barrier) -> dict[str, Any]:
    status = cluster.status()
    manager, pids = status["manager"]["pid"], {"client": [os.getpid()], "nodes": [n["pid"] for n in status["nodes"]]}
    async with AsyncClient(cluster.manager, TIMEOUT_S) as kv:
        streams = [kv.stream(f"room:{number}") for number in range(count)]
        for stream in streams:  # every case stores the same data
            await stream.add("first")
            await stream.group("billing").take(timeout_s=0)
        empty_kb = {name: resident_kb(group) for name, group in pids.items()}
        tasks = [asyncio.create_task(wait(kind, streams[at % count])) for at in range(WAITERS * (kind != "none"))]
        await asyncio.to_thread(barrier.wait, 5 * TIMEOUT_S)
        await asyncio.sleep(SETTLE_S)
        before_ms = {name: cpu_ms(group) for name, group in pids.items()}
        requests, wakeups = kv.stats()["requests"], usage(manager)[1]
        await asyncio.sleep(seconds)
        figures = {
            "ms_per_s": {name: round((cpu_ms(group) - before_ms[name]) / seconds, 2) for name, group in pids.items()},
            "added_kb": {name: resident_kb(group) - empty_kb[name] for name, group in pids.items()},
            "requests_per_s": round((kv.stats()["requests"] - requests) / seconds, 2),
            "manager_wakeups_per_s": round((usage(manager)[1] - wakeups) / seconds, 1),
        }
        for task in tasks:
            if not task.cancel():
                task.result()  # a waiter that has failed would make its case look cheap
        await asyncio.to_thread(barrier.wait, TIMEOUT_S)
    return figures


def run_case(seconds: float, barrier: Barrier, case: tuple[str, int]) -> dict[str, Any]:
    try:
        with LocalCluster(3) as cluster:
            return asyncio.run(measure(cluster, *case, seconds, barrier))
    except BaseException:
        barrier.abort()
        raise


@experiment(__doc__)
@click.option(
    "--seconds",
    type=click.FloatRange(min=1),
    default=WAIT_S,
    show_default=True,
    help="For how long the waiters are measured. By default, each follower renews its wait once.",
)
def main(seconds: float) -> None:
    context = multiprocessing.get_context("spawn")
    with context.Manager() as shared, ProcessPoolExecutor(len(CASES), context) as pool:
        results = list(pool.map(partial(run_case, seconds, shared.Barrier(len(CASES))), CASES))
    for (kind, count), figures in zip(CASES, results, strict=True):
        click.echo(f"{kind}, {count} streams: {figures}")
        record("idle_workers", waiters=kind, streams=count, seconds=seconds, **figures)


if __name__ == "__main__":
    main()
