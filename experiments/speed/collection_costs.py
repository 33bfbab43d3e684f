"""Measure hashes, deques, sorted sets and the work queue, beside Redis where it is installed.

\b
calls      Single calls on one node and on one Redis server, in turn, and the memory of an item.
sizes      The top ten and a rank, and a new worker's first job, with few and with many items, in turn. Then the longest
           get of another key while the large sorted set is deleted.
failover   The time of a put whose primary has just been killed, without and with 100 waiting workers.
"""

from __future__ import annotations

import asyncio
import math
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.speed.compare import TIMEOUT_S, VALUE, timed
from experiments.speed.transactions import median_us
from tests.support.measuring import rss_bytes
from tests.support.processes import Children
from zkv import AsyncClient, Client, LocalCluster
from zkv.launcher.ports import HOST

SMALL: Final = 1000
MEASURED_ITEMS: Final = 100_000
WORKERS: Final = 100
FAILOVERS: Final = 15
SETTLED_S: Final = 3.0
"""A deleted collection counts as collected once the node has not shrunk for this long."""
Calls = dict[str, Callable[[str], object]]


def report(part: str, **figures: Any) -> None:
    click.echo(f"{part}: {figures}")
    record("collections", key=("part",), part=part, **figures)


def run_job(kv: Client) -> Callable[[str], object]:
    jobs = kv.queue("jobs")

    def call(_: str) -> object:
        jobs.put(VALUE)
        return jobs.done(next(jobs))

    return call


def zkv_sides(kv: Client) -> tuple[dict[str, Callable[[list[str]], object]], Calls]:
    """Return the functions that fill each kind with names, and the calls to time."""
    fields, items, scores = kv.hash("hash"), kv.deque("deque"), kv.sorted_set("scores")
    fills: dict[str, Callable[[list[str]], object]] = {
        "hash": lambda names: fields.update(dict.fromkeys(names, 1)),
        "deque": items.extend,
        "sorted set": lambda names: scores.update(zip(names, range(len(names)), strict=True)),
    }
    return fills, {
        "hash: get": fields.get,
        "hash: put": lambda key: fields.put(key, VALUE),
        "deque: append and popleft": lambda _: [items.append(VALUE), items.popleft()],
        "sorted set: incr": scores.incr,
        "sorted set: top ten and a rank": lambda _: [scores.top(10), scores.rank("item:0000007")],
        "queue: put, take and done": run_job(kv),
    }


def redis_sides(client: Any) -> tuple[dict[str, Callable[[list[str]], object]], Calls]:
    """Do the same for Redis. Its queue is a pair of lists, which has no timeouts, priorities or attempts."""
    fills: dict[str, Callable[[list[str]], object]] = {
        "hash": lambda names: client.hset("hash", mapping=dict.fromkeys(names, 1)),
        "deque": lambda names: client.rpush("deque", *names),
        "sorted set": lambda names: client.zadd("scores", dict(zip(names, range(len(names)), strict=True))),
    }
    return fills, {
        "hash: get": lambda key: client.hget("hash", key),
        "hash: put": lambda key: client.hset("hash", key, VALUE),
        "deque: append and popleft": lambda _: [client.rpush("deque", VALUE), client.lpop("deque")],
        "sorted set: incr": lambda key: client.zincrby("scores", 1, key),
        "sorted set: top ten and a rank": lambda _: [
            client.zrevrange("scores", 0, 9, withscores=True),
            client.zrank("scores", "item:0000007"),
        ],
        "queue: put, take and done": lambda _: [
            client.rpush("jobs", VALUE),
            client.lrem("taken", 1, client.lmove("jobs", "taken")),
        ],
    }


def calls(rounds: int) -> None:
    names = [f"item:{number:07}" for number in range(MEASURED_ITEMS)]
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(1, history_bytes=2**16))
        pids = {"zkv": cluster.status()["nodes"][0]["pid"]}
        sides = {"zkv": zkv_sides(stack.enter_context(cluster.client(timeout_s=TIMEOUT_S)))}
        if not redis_servers.missing():
            import redis

            port = redis_servers.start_redis(stack.enter_context(Children()))
            client: Any = stack.enter_context(redis.Redis(HOST, port, single_connection_client=True))
            pids["Redis"], sides["Redis"] = client.info()["process_id"], redis_sides(client)
        item_bytes: dict[str, dict[str, int]] = {}
        for side, (fills, _) in sides.items():
            for kind, fill in fills.items():
                before = rss_bytes(pids[side])
                for first in range(0, len(names), SMALL):
                    fill(names[first : first + SMALL])
                item_bytes.setdefault(kind, {})[side] = (rss_bytes(pids[side]) - before) // len(names)
        times_us = {
            name: median_us({side: timed(its[name]) for side, (_, its) in sides.items()}, rounds)
            for name in sides["zkv"][1]
        }
    report("calls", items=MEASURED_ITEMS, median_us=times_us, item_bytes=item_bytes)


def sizes(items: int, rounds: int) -> None:
    with LocalCluster(1) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:
        counts = {"small": SMALL, "large": items}
        for name, count in counts.items():
            kv.sorted_set(name).update(zip(range(count), range(count), strict=True))
            kv.queue(name).put_many(range(count))

        def leaders(name: str) -> Callable[[str], object]:
            return lambda _: [kv.sorted_set(name).top(10), kv.sorted_set(name).rank(SMALL // 2)]

        def first_job(name: str) -> Callable[[str], object]:
            return lambda _: (jobs := kv.queue(name, tries=None)).release(next(jobs))

        leaders_us, first_job_us = (
            median_us({name: timed(call(name)) for name in counts}, rounds) for call in (leaders, first_job)
        )
        time.sleep(2)  # until a heartbeat has the present size
        longest_ms, least_bytes = 0.0, math.inf
        began_s = shrunk_s = time.perf_counter()
        kv.delete("large")
        while time.perf_counter() < shrunk_s + SETTLED_S:
            for _ in range(200):
                sent_s = time.perf_counter()
                kv.get("other")
                longest_ms = max(longest_ms, 1000 * (time.perf_counter() - sent_s))
            if (used_bytes := cluster.health()["nodes"][0]["bytes"]) < least_bytes:
                least_bytes, shrunk_s = used_bytes, time.perf_counter()
        deletion = {"longest_get_ms": round(longest_ms, 1), "collected_s": round(shrunk_s - began_s, 1)}
    report("sizes", items=[SMALL, items], leaders_us=leaders_us, first_job_us=first_job_us, **deletion)


async def failover_ms(workers: int) -> float:
    with LocalCluster(3, 3) as cluster:
        async with AsyncClient(cluster.manager) as theirs:
            waiting = [asyncio.ensure_future(theirs.queue("jobs").take()) for _ in range(workers)]

            def measure() -> float:
                with cluster.client(timeout_s=TIMEOUT_S) as kv:
                    kv.queue("jobs").put(0, delay_s=3600)
                    (key,) = (entry.key for entry in kv.scan() if entry.value == ("queue", 1))
                    time.sleep(0.5)
                    beside: Any = key, "in the same shard"
                    primary, began_s = kv.put(beside, 0).server, time.perf_counter()
                    cluster.kill(primary)
                    kv.put(beside, 0)
                    return 1000 * (time.perf_counter() - began_s)

            try:
                return await asyncio.to_thread(measure)
            finally:
                for task in waiting:
                    task.cancel()
                await asyncio.gather(*waiting, return_exceptions=True)


def failover() -> None:
    rounds = [[asyncio.run(failover_ms(workers)) for workers in (0, WORKERS)] for _ in range(FAILOVERS)]
    report(
        "failover",
        workers=[0, WORKERS],
        median_ms=[round(statistics.median(times_ms)) for times_ms in zip(*rounds, strict=True)],
    )


@experiment(__doc__)
@click.option("--part", "parts", type=click.Choice(["calls", "sizes", "failover"]), multiple=True)
@click.option("--rounds", type=click.IntRange(min=1), default=11, show_default=True, help="Turns of each side.")
@click.option("--items", type=click.IntRange(min=SMALL), default=1_000_000, show_default=True, help="The large size.")
def main(parts: tuple[str, ...], rounds: int, items: int) -> None:
    runs = {"calls": lambda: calls(rounds), "sizes": lambda: sizes(items, rounds), "failover": failover}
    for part, run in runs.items():
        if not parts or part in parts:
            run()


if __name__ == "__main__":
    main()
