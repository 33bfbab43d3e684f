"""Measure what silent waits cost, and how fast streams deliver, beside Redis where it is installed.

\b
silent     The processor time of a process with many silent waits and of its three nodes. Then its puts, in turn with
           those of a client of a second cluster that waits for nothing.
delivery   The time from an add until 1 or 1,000 followers have the entry, the requests that this takes, and the
           entries a second if a producer adds 100 at a time. The producer and the followers are tasks of one process.
outage     How long after the end of a partition a watch gets an event that the partition has hidden.
crowd      The time and the retries that many watches need to start at once, and to deliver an event after a failover.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.speed.compare import TIMEOUT_S, TURN_S, VALUE, awaited, timed
from experiments.speed.transactions import median_us
from tests.support.processes import Children
from zkv import AsyncClient, ClosedError, LocalCluster
from zkv.client.streams.followers import WAIT_S
from zkv.launcher.ports import HOST

STREAMS: Final = 10_000
WATCHES: Final = 1000
FOLLOWERS: Final = (1, 1000)
SETTLE_S: Final = 8.0
SILENT_S: Final = 12.0
"""Followers also renew their waits, so they are measured for that much longer."""
BATCH: Final = 100
OUTAGES_S: Final = (0.7, 3.0)
CROWDS: Final = ((WATCHES, 64), (400, 1024))
"""(watches, shards)"""


def report(part: str, **figures: Any) -> None:
    click.echo(f"{part}: {figures}")
    record("waiting", key=("part", "case"), part=part, **figures)


def cpu_ms(pids: list[int]) -> float:
    threads = (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir())
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e6


def node_pids(cluster: LocalCluster) -> list[int]:
    return [node["pid"] for node in cluster.status()["nodes"]]


# --- silent waits -----------------------------------------------------------------------------------------------------


@contextmanager
def in_tasks(kind: str, cluster: LocalCluster, other: LocalCluster) -> Iterator[tuple[Callable[[float], Any], Any]]:
    """Start silent waits, and yield a function that lets them run, and the turns of the puts."""

    async def wait(source: Any) -> None:
        async for _ in source:
            pass

    async def start() -> list[asyncio.Task[None]]:
        if kind == "streams":
            await asyncio.gather(*(kv.stream(f"room:{number}").add(VALUE) for number in range(STREAMS)))
            sources = [await kv.stream(f"room:{number}").follow() for number in range(STREAMS)]
        else:
            sources = [await kv.watch(f"user:{number}:").__aenter__() for number in range(WATCHES)]
        return [asyncio.create_task(wait(source)) for source in sources]

    kv: Any = AsyncClient(cluster.manager, TIMEOUT_S)
    plain = AsyncClient(other.manager, TIMEOUT_S)
    with asyncio.Runner() as runner:
        tasks = runner.run(start())
        turns = {
            "waiting": awaited(runner, partial(kv.put, value=VALUE)),
            "plain": awaited(runner, partial(plain.put, value=VALUE)),
        }
        yield lambda seconds: runner.run(asyncio.sleep(seconds)), turns
        for task in tasks:
            task.cancel()
        for client in (kv, plain):
            runner.run(client.close())


@contextmanager
def in_threads(cluster: LocalCluster, other: LocalCluster) -> Iterator[tuple[Callable[[float], Any], Any]]:
    def wait(watch: Any) -> None:
        with suppress(ClosedError):
            watch.poll()

    with cluster.client(timeout_s=TIMEOUT_S) as kv, other.client(timeout_s=TIMEOUT_S) as plain:
        for number in range(WATCHES):
            threading.Thread(target=wait, args=(kv.watch(f"user:{number}:"),), daemon=True).start()
        yield (
            time.sleep,
            {"waiting": timed(partial(kv.put, value=VALUE)), "plain": timed(partial(plain.put, value=VALUE))},
        )


def silent(rounds: int) -> None:
    cases: dict[str, Callable[..., Any]] = {
        f"{STREAMS:,} followers of streams": partial(in_tasks, "streams"),
        f"{WATCHES:,} watches in tasks": partial(in_tasks, "watches"),
        f"{WATCHES:,} watches in threads": in_threads,
    }
    for case, start in cases.items():
        with LocalCluster(3) as cluster, LocalCluster(3) as other, start(cluster, other) as (sleep, turns):
            groups = {"client": [os.getpid()], "nodes": node_pids(cluster)}
            sleep(SETTLE_S)
            before_ms = {name: cpu_ms(pids) for name, pids in groups.items()}
            sleep(silent_s := SILENT_S + WAIT_S * ("followers" in case))
            percent = {
                name: round((cpu_ms(pids) - before_ms[name]) / silent_s / 10, 2) for name, pids in groups.items()
            }
            report("silent", case=case, percent=percent, put_us=median_us(turns, rounds))


# --- delivery ---------------------------------------------------------------------------------------------------------


class Audience:
    """The followers of one stream, and its producer."""

    def __init__(self, add: Callable[[int], Awaitable[object]], followers: list[AsyncIterator[Any]]) -> None:
        self._add, self._count = add, len(followers)
        self._missing = 0
        self._complete = asyncio.Event()
        self.tasks = [asyncio.create_task(self._follow(follower)) for follower in followers]

    async def _follow(self, follower: AsyncIterator[Any]) -> None:
        async for _ in follower:
            self._missing -= 1
            if not self._missing:
                self.delivered_s = time.perf_counter()
                self._complete.set()

    async def _deliver(self, batch: int, duration_s: float) -> tuple[int, float]:
        """Add a batch of entries, and further ones for `duration_s`. Return their number and delivery time."""
        added, began_s = 0, time.perf_counter()
        while not added or time.perf_counter() < began_s + duration_s:
            self._complete.clear()
            self._missing += batch * self._count
            await self._add(batch)
            added += batch
        await self._complete.wait()
        return added, self.delivered_s - began_s

    async def single_ms(self) -> float:
        await asyncio.sleep(0.001 + self._count / 5000)  # until all followers wait again
        return 1000 * (await self._deliver(1, 0))[1]

    async def per_s(self) -> float:
        added, took_s = await self._deliver(BATCH, 2 * TURN_S)
        return added / took_s


async def zkv_audience(kv: Any, count: int) -> Audience:
    stream = kv.stream(f"events:{count}", maxlen=100_000)
    await stream.add(VALUE)

    def add(batch: int) -> Any:
        return stream.add(VALUE) if batch == 1 else stream.add_many([VALUE] * batch)

    return Audience(add, [await stream.follow() for _ in range(count)])


async def redis_audience(client: Any, count: int) -> Audience:
    name = f"events:{count}"

    async def follow(after: bytes) -> AsyncIterator[Any]:
        while True:
            for entry in (await client.xread({name: after}, block=0))[0][1]:
                after = entry[0]
                yield entry

    def add(batch: int) -> Any:
        target = client if batch == 1 else client.pipeline(transaction=False)
        calls = [target.xadd(name, {"value": VALUE}, maxlen=100_000) for _ in range(batch)]
        return calls[0] if batch == 1 else target.execute()

    last = await add(1)
    return Audience(add, [follow(last) for _ in range(count)])


async def deliveries(sides: dict[str, Any], rounds: int) -> None:
    """Report the figures of the client of each side."""

    async def write_ms(client: Any) -> float:
        await asyncio.sleep(0.001)
        began_s = time.perf_counter()
        await (client.put if isinstance(client, AsyncClient) else client.set)("key", VALUE)
        return 1000 * (time.perf_counter() - began_s)

    def requests_of(client: Any) -> int:
        return client.stats()["requests"] if isinstance(client, AsyncClient) else 0

    for count in FOLLOWERS:
        audiences = {
            side: await (zkv_audience if isinstance(client, AsyncClient) else redis_audience)(client, count)
            for side, client in sides.items()
        }
        await asyncio.sleep(2)
        figures: dict[str, dict[str, list[float]]] = {side: {} for side in sides}
        for _ in range(rounds):
            for side, client in sides.items():
                audience, found, singles = audiences[side], figures[side], 40 if count == 1 else 3
                found.setdefault("put_ms", []).extend([await write_ms(client) for _ in range(40)])
                await audience.single_ms()
                before = requests_of(client)
                found.setdefault("delivery_ms", []).extend([await audience.single_ms() for _ in range(singles)])
                found.setdefault("requests", []).append((requests_of(client) - before) / singles)
                found.setdefault("per_s", []).append(await audience.per_s())
        medians = {
            side: {name: round(statistics.median(values), 3) for name, values in found.items()}
            for side, found in figures.items()
        }
        report("delivery", case=count, medians=medians)
        for task in (task for audience in audiences.values() for task in audience.tasks):
            task.cancel()


def delivery(rounds: int) -> None:
    async def measure() -> None:
        sides: dict[str, Any] = {side: AsyncClient(cluster.manager, TIMEOUT_S) for side, cluster in clusters.items()}
        if port is not None:
            from redis import asyncio as redis

            sides["Redis"] = redis.Redis(
                host=HOST, port=port, max_connections=2 * max(FOLLOWERS), socket_timeout=None, protocol=2
            )
        await deliveries(sides, rounds)
        for client in sides.values():
            await (client.close() if isinstance(client, AsyncClient) else client.aclose())

    with ExitStack() as stack:
        clusters = {
            "one node": stack.enter_context(LocalCluster(1)),
            "three replicas": stack.enter_context(LocalCluster(3, 3)),
        }
        port = None if redis_servers.missing() else redis_servers.start_redis(stack.enter_context(Children()))
        asyncio.run(measure())


# --- faults -----------------------------------------------------------------------------------------------------------


def outage(rounds: int) -> None:
    def late_ms(seconds: float) -> float:
        with kv.watch("key") as events, ThreadPoolExecutor(1) as pool:
            kv.put("key", VALUE, ttl_s=0.8)  # no client can write during the partition, but the key expires in it
            events.poll(TIMEOUT_S)
            event = pool.submit(events.poll, TIMEOUT_S)
            time.sleep(0.3)
            cluster.partition("server1", apart_from="clients")
            time.sleep(seconds)
            cluster.reconnect()
            healed_s = time.perf_counter()
            event.result()
            return 1000 * (time.perf_counter() - healed_s)

    with LocalCluster(1, shards=4) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:
        for seconds in OUTAGES_S:
            report("outage", case=seconds, late_ms=sorted(round(late_ms(seconds)) for _ in range(rounds)))


def crowd(_: int) -> None:
    async def measure(count: int) -> dict[str, float]:
        async with AsyncClient(cluster.manager, TIMEOUT_S) as kv:
            await kv.put("warm", VALUE)
            began_s = time.perf_counter()
            watches = await asyncio.gather(*(kv.watch(f"user:{number}:").__aenter__() for number in range(count)))
            figures = {"start_s": time.perf_counter() - began_s, "start_retries": kv.stats()["retries"]}
            events = asyncio.gather(*(watch.poll(TIMEOUT_S) for watch in watches))
            await asyncio.sleep(3)
            await asyncio.to_thread(cluster.kill, "server1")
            began_s, before = time.perf_counter(), kv.stats()
            await kv.mput({f"user:{number}:": VALUE for number in range(count)})
            figures |= {"delivered": sum(map(bool, await events)), "failover_s": time.perf_counter() - began_s}
            return figures | {f"failover_{name}": kv.stats()[name] - before[name] for name in ("requests", "retries")}

    for count, shards in CROWDS:
        with LocalCluster(3, shards=shards) as cluster:
            figures = {name: round(value, 2) for name, value in asyncio.run(measure(count)).items()}
            report("crowd", case=f"{count:,} watches, {shards:,} shards", **figures)


PARTS: Final = {"silent": silent, "delivery": delivery, "outage": outage, "crowd": crowd}


@experiment(__doc__)
@click.option("--part", "parts", type=click.Choice(list(PARTS)), multiple=True)
@click.option("--rounds", type=click.IntRange(min=1), default=7, show_default=True, help="Turns of each side.")
def main(parts: tuple[str, ...], rounds: int) -> None:
    for part, run in PARTS.items():
        if not parts or part in parts:
            run(rounds)


if __name__ == "__main__":
    main()
