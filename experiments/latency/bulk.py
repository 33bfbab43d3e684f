"""Many clients, each with large calls, and one more that wants a small key now and then: does anybody suffer?

Three nodes with two copies of each key. So many clients take turns at `mput` and `mget` of 16,000 keys each, as fast as
they are answered, each with a connection of its own, from a few processes; one more reads a single key at a steady
pace, in a process and a session of its own. In the end the map must be the one of the beginning: no node was taken for
dead, no copy given up.

\b
    python experiments/latency/bulk.py
    python experiments/latency/bulk.py --clients 24 --seconds 5
    python experiments/latency/bulk.py --clients 24 --processes 24       # as many that want the processors
    python experiments/latency/bulk.py --clients 24 --rate 100mbit       # each node behind a link of so much

Exit status 1 if a call failed, a node was suspected, the map changed, or the p99 of the small `get` was above 100 ms.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from itertools import count, product
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import key_of, value_of
from experiments.shared.record import experiment, record
from tests.support.measuring import percentile, summary
from zkv import AsyncClient, Client, LocalCluster, ZkvError
from zkv.core.settings import split_endpoint
from zkv.runtime.client.async_connection import AsyncConnection
from zkv.runtime.client.shared_connections import open_connection

SMALL_PER_S: Final = 10.0
P99_MS: Final = 100.0
SMALL: Final = "small"
QUEUE: Final = "256kb"
"""Size of the queue before a narrow link, as at the port of a switch."""


class Stranger(AsyncClient):
    """A client with a connection of its own, as if no other were in its process."""

    def _connect(self) -> AsyncConnection:
        loop = asyncio.get_running_loop()
        connection = open_connection(AsyncConnection, self.manager, loop=loop, **self._connection_options())
        connection.add_user(self._user)
        return connection


def bulk(manager: str, numbers: range, keys: int, value_bytes: int, end_s: float, timeout_s: float) -> dict[str, Any]:
    """Run the clients with these numbers until `end_s` of the machine's clock. Returns the outcomes and times of their
    calls."""
    counts: Counter[str] = Counter()
    took_s: list[float] = []

    async def one(number: int) -> None:
        items = {key_of(number * keys + place): value_of(place, value_bytes) for place in range(keys)}
        names, values = list(items), list(items.values())
        async with Stranger(manager, timeout_s=timeout_s) as kv:
            for call in count():
                if time.time() >= end_s:
                    return
                began_s = time.monotonic()
                try:
                    if call % 2:
                        assert await kv.mget(names) == values
                    else:
                        await kv.mput(items)
                    counts["done"] += 1
                except ZkvError as error:
                    counts[type(error).__name__] += 1
                took_s.append(time.monotonic() - began_s)

    async def all_of_them() -> None:
        await asyncio.gather(*map(one, numbers))

    asyncio.run(all_of_them())
    return {"calls": dict(counts), "took_s": took_s}


def small(manager: str, end_s: float, timeout_s: float) -> dict[str, Any]:
    """Read one key at a steady pace. Each call's time counts from when it was due."""
    os.setsid()
    counts: Counter[str] = Counter()
    took_ms: list[float] = []
    with Client(manager, timeout_s=timeout_s) as kv:
        began_s = time.time()
        for number in count():
            due_s = began_s + number / SMALL_PER_S
            if due_s >= end_s:
                return {"calls": dict(counts), "took_ms": took_ms}
            time.sleep(max(0.0, due_s - time.time()))
            try:
                assert kv.get(SMALL) == SMALL
                counts["done"] += 1
            except ZkvError as error:
                counts[type(error).__name__] += 1
            took_ms.append(1000 * (time.time() - due_s))
    raise AssertionError("unreachable")


@contextmanager
def narrowed(rate: str | None, ports: Iterable[int]) -> Iterator[None]:
    """Give the node at each port a full-duplex link of this rate, on the loopback interface of this process's
    network."""
    if rate is None:
        yield
        return

    def tc(what: str, *words: str) -> None:
        subprocess.run(["tc", what, "add", "dev", "lo", *words], check=True)

    tc("qdisc", "root", "handle", "1:", "htb", "r2q", "1000")
    for number, (way, port) in enumerate(product(("sport", "dport"), ports), start=1):
        link = f"1:{number}"
        tc("class", "parent", "1:", "classid", link, "htb", "rate", rate)
        tc("qdisc", "parent", link, "bfifo", "limit", QUEUE)
        tc("filter", "parent", "1:", "protocol", "ip", "u32", "match", "ip", way, str(port), "0xffff", "flowid", link)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


def trial(
    clients: int, processes: int, keys: int, value_bytes: int, seconds: float, timeout_s: float, rate: str | None
) -> dict[str, Any]:
    """Load one cluster with so many clients. Returns the figures."""
    with LocalCluster(nodes=3, replicas=2) as cluster:
        with cluster.client() as kv:
            kv.put(SMALL, SMALL)
        before, seen = cluster.health()["map_version"], len(cluster.events())
        ports = [split_endpoint(node["endpoint"])[1] for node in cluster.status()["nodes"]]
        with narrowed(rate, ports), ProcessPoolExecutor(processes + 1, get_context("spawn")) as pool:
            list(pool.map(time.sleep, [0.5] * (processes + 1)))  # wait until all processes run
            end_s = time.time() + seconds
            share = -(-clients // processes)
            shares = [range(first, min(first + share, clients)) for first in range(0, clients, share)]
            read = pool.submit(small, cluster.manager, end_s, timeout_s)
            loads = [pool.submit(bulk, cluster.manager, one, keys, value_bytes, end_s, timeout_s) for one in shares]
            found = [load.result() for load in loads]
            took_in_all_s = time.time() - (end_s - seconds)
            beside = read.result()
        after, events = cluster.health(), cluster.events()[seen:]
    calls = sum((Counter(one["calls"]) for one in found), Counter())
    took_s = sorted(second for one in found for second in one["took_s"])
    return {
        "clients": clients,
        "calls": dict(calls),
        "call_p50_s": round(percentile(took_s, 0.5), 2),
        "call_longest_s": round(took_s[-1], 2),
        "operations_per_s": round(calls["done"] * keys / took_in_all_s),
        "events": dict(Counter(event["kind"] for event in events)),
        "map_changes": after["map_version"] - before,
        "health": after["health"],
        "small_calls": beside["calls"],
        "small_get": summary(beside["took_ms"]),
    }


def is_well(row: dict[str, Any]) -> bool:
    """Whether all calls succeeded, small ones quickly, and nothing happened to the cluster."""
    failed = {*row["calls"], *row["small_calls"]} - {"done"}
    return not (failed or row["events"] or row["map_changes"]) and row["small_get"]["p99_ms"] <= P99_MS


@experiment(__doc__)
@click.option("--clients", multiple=True, default=(24, 64, 200), show_default=True, help="May be given several times.")
@click.option("--processes", default=2, show_default=True, help="That the clients of large calls share.")
@click.option("--keys", default=16_000, show_default=True, help="Of each large call.")
@click.option("--value-bytes", default=16, show_default=True)
@click.option("--seconds", default=10.0, show_default=True, help="In which each client begins calls.")
@click.option("--timeout", default=60.0, show_default=True, help="Of each call, in seconds.")
@click.option("--rate", help="Bandwidth of each node's link, each way: 100mbit. Takes `tc`.")
@click.option("--inside", is_flag=True, hidden=True, help="That network is this one.")
def main(
    clients: tuple[int, ...],
    processes: int,
    keys: int,
    value_bytes: int,
    seconds: float,
    timeout: float,
    rate: str | None,
    inside: bool,
) -> None:
    if rate is not None and not inside:
        if not shutil.which("tc"):
            raise click.ClickException("there is no `tc` here (apt install iproute2)")
        sys.exit(subprocess.run(["unshare", "-rn", sys.executable, *sys.argv, "--inside"], check=False).returncode)
    if inside:
        subprocess.run(["ip", "link", "set", "lo", "mtu", "1500", "up"], check=True)
    options: dict[str, Any] = {
        "processes": processes,
        "keys": keys,
        "value_bytes": value_bytes,
        "seconds": seconds,
        "timeout_s": timeout,
        "rate": rate,
    }
    rows = []
    for number in clients:
        rows.append(trial(number, **options))
        click.echo("; ".join(f"{name} {figure}" for name, figure in rows[-1].items()))
    record("bulk", **options, rows=rows)
    sys.exit(0 if all(map(is_well, rows)) else 1)


if __name__ == "__main__":
    main()
