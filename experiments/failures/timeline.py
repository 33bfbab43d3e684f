"""Measure what clients observe while nodes are killed, paused, partitioned, added and drained in succession.

The load is open-loop: each client process starts operations at a steady rate even if earlier ones are still in flight,
and latency is measured from when an operation was due. A stall therefore shows in every operation that it delays.
Results are in bins of 100 ms: throughput and errors by completion time, latency by due time. Between events the cluster
becomes healthy and runs undisturbed for a while.

`python experiments/failures/failover.py --part timeline` runs this module.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from experiments.shared.filling import fill, key_of, value_of
from experiments.shared.progress import progress
from tests.support.measuring import percentile
from tests.support.namespaces import CLIENTS, MANAGER, NamespacedCluster, Network
from tests.support.processes import working
from zkv import AsyncClient, LocalCluster, ZkvError

NODES: Final = 5
REPLICAS: Final = 3
VALUE_BYTES: Final = 100
BIN_MS: Final = 100
TIMEOUT_S: Final = 5.0
"""Timeout of each operation. Together with the rate, it bounds the operations in flight."""
HEALTHY_S: Final = 60.0
"""How long the cluster may take to become healthy after an event."""
Cluster = LocalCluster | NamespacedCluster


class Settings(NamedTuple):
    """The size and duration of the measurement."""

    per_s: float
    """Operations per second of all client processes together, half of them puts."""
    processes: int
    keys: int
    quiet_s: float
    """How long nothing is done before the first event, and after each."""
    held_s: float
    """How long a pause and a partition last."""
    seed: int


class Done(NamedTuple):
    """One operation, in seconds of the monotonic clock."""

    due_s: float
    ended_s: float
    error: str
    """Type of the error; empty if the operation succeeded."""


def _work(end: Connection, manager: str, settings: Settings, number: int) -> None:
    asyncio.run(_pace(end, manager, settings, number))


async def _pace(end: Connection, manager: str, settings: Settings, number: int) -> None:
    """Start operations when they are due until told to stop, and then send their results."""
    rng = random.Random(f"{settings.seed} {number}")
    interval_s = settings.processes / settings.per_s
    done: list[Done] = []
    in_flight: set[asyncio.Task[None]] = set()
    async with AsyncClient(manager, timeout_s=TIMEOUT_S) as kv:

        async def timed_call(due_s: float) -> None:
            key = key_of(rng.randrange(settings.keys))
            error = ""
            try:
                await (kv.get(key) if rng.random() < 0.5 else kv.put(key, value_of(rng.getrandbits(32), VALUE_BYTES)))
            except ZkvError as failure:
                error = type(failure).__name__
            done.append(Done(due_s, time.monotonic(), error))

        await kv.mget(
            [key_of(key_number) for key_number in range(min(settings.keys, 1000))]
        )  # connect before the measurement
        end.send("ready")
        end.recv()
        due_s = time.monotonic() + interval_s * number / settings.processes
        while not end.poll():
            while due_s <= time.monotonic():
                task = asyncio.create_task(timed_call(due_s))
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)
                due_s += interval_s
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
        if in_flight:
            await asyncio.wait(in_flight)
    end.send(done)


class Event(NamedTuple):
    """A fault or membership change."""

    what: str
    who: str
    began_s: float
    ended_s: float
    """When a pause or a partition ended; for other events the same as `began_s`."""
    well_s: float
    """When the manager reported the cluster healthy and balanced."""


class Timeline:
    """Applies the events in order to a cluster under load."""

    def __init__(self, cluster: Cluster, settings: Settings, *, partition: bool) -> None:
        self._cluster = cluster
        self._settings = settings
        self.events: list[Event] = []
        self._steps: list[tuple[str, Callable[[], tuple[str, float]]]] = [
            ("kill", self._kill),
            ("pause", self._pause),
            *([("partition", self._partition)] if partition else []),
            ("join", self._join),
            ("drain", self._drain),
        ]

    def run(self) -> None:
        """Run all events. The sleeps are measurement intervals, not waits for a condition."""
        time.sleep(self._settings.quiet_s)
        with progress("timeline", "events") as show:
            for number, (what, step) in enumerate(self._steps, 1):
                began_s = time.monotonic()
                who, ended_s = step()
                self._cluster.wait_healthy(HEALTHY_S)
                self.events.append(Event(what, who, began_s, ended_s or began_s, time.monotonic()))
                time.sleep(self._settings.quiet_s)
                show(number, len(self._steps))

    def _kill(self) -> tuple[str, float]:
        self._cluster.kill("server2")
        return "server2", 0.0

    def _pause(self) -> tuple[str, float]:
        self._cluster.pause("server3")
        time.sleep(self._settings.held_s)
        self._cluster.resume("server3")
        return "server3", time.monotonic()

    def _partition(self) -> tuple[str, float]:
        self._cluster.partition("server4")
        time.sleep(self._settings.held_s)
        self._cluster.reconnect()
        return "server4", time.monotonic()

    def _join(self) -> tuple[str, float]:
        return self._cluster.add(wait=False), 0.0

    def _drain(self) -> tuple[str, float]:
        self._cluster.drain("server1", timeout_s=HEALTHY_S)
        return "server1", 0.0


def timeline(settings: Settings, *, namespaces: bool) -> dict[str, Any]:
    """Run the whole measurement. `namespaces`: each process has its own network namespace, and one event is a
    partition."""
    with ExitStack() as stack:
        cluster: Cluster
        if namespaces:
            network = stack.enter_context(Network(CLIENTS, MANAGER))
            stack.enter_context(network.entered(CLIENTS))
            cluster = stack.enter_context(NamespacedCluster(network, NODES, REPLICAS))
        else:
            cluster = stack.enter_context(LocalCluster(NODES, REPLICAS))
        with cluster.client(timeout_s=30) as kv:
            fill(kv, range(settings.keys), VALUE_BYTES)
        line = Timeline(cluster, settings, partition=namespaces)
        clients = ((cluster.manager, settings, number) for number in range(settings.processes))
        with working(_work, *clients) as reports:
            began_s = time.monotonic()
            line.run()
            ended_s = time.monotonic()
    done = [call for report in reports for call in report]
    return {
        "namespaces": namespaces,
        "bin_ms": BIN_MS,
        "bins": binned(done, began_s, ended_s),
        "quiet": seen(done, began_s, line.events[0].began_s),
        "events": [
            {
                "what": event.what,
                "who": event.who,
                "at_s": round(event.began_s - began_s, 3),
                "ended_at_s": round(event.ended_s - began_s, 3),
                "well_at_s": round(event.well_s - began_s, 3),
                **seen(done, event.began_s, event.well_s),
            }
            for event in line.events
        ],
    }


def binned(done: Sequence[Done], began_s: float, ended_s: float) -> dict[str, list[float | None]]:
    """Return the figures of each bin. A latency is None if no operation that was due in the bin has succeeded."""
    count = int((ended_s - began_s) * 1000 / BIN_MS)
    took_ms: list[list[float]] = [[] for _ in range(count)]
    succeeded, errors = [0] * count, [0] * count

    def bin_of(at_s: float) -> int | None:
        number = int((at_s - began_s) * 1000 // BIN_MS)
        return number if 0 <= number < count else None

    for call in done:
        ended, due = bin_of(call.ended_s), bin_of(call.due_s)
        if ended is not None:
            (errors if call.error else succeeded)[ended] += 1
        if due is not None and not call.error:
            took_ms[due].append(1000 * (call.ended_s - call.due_s))
    return {
        "ops_per_s": [number * 1000 / BIN_MS for number in succeeded],
        "errors": [*errors],
        "mean_ms": [round(sum(column) / len(column), 2) if column else None for column in took_ms],
        "longest_ms": [round(max(column), 2) if column else None for column in took_ms],
    }


def seen(done: Sequence[Done], from_s: float, to_s: float) -> dict[str, Any]:
    """Summarise the operations that were due between two times."""
    chosen = [call for call in done if from_s <= call.due_s <= to_s]
    took_ms = sorted(1000 * (call.ended_s - call.due_s) for call in chosen if not call.error)
    kinds = sorted({call.error for call in chosen if call.error})
    return {
        "operations": len(chosen),
        "p50_ms": round(percentile(took_ms, 0.5), 2),
        "p99_ms": round(percentile(took_ms, 0.99), 2),
        "longest_ms": round(took_ms[-1], 1) if took_ms else None,
        "errors": {kind: sum(call.error == kind for call in chosen) for kind in kinds},
    }
