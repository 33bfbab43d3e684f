"""Measure transactions and ranges.

\b
cost    A transfer (two reads, two writes) within one shard and between two, in turn with single gets and puts, on three
        nodes with three replicas. With durability "disk", three etcd members do the same through gRPC.
calls   The time of each call in a transaction of 400 or 2,000 `incr` calls, on one hash or each on another, in turn.
audit   The time of a transaction that reads 100 accounts while 8 processes transfer between them.
range   The time to read the last 20 entries of a small and of a large partition, in turn, and of the first such read
        after the primary of the large one is killed.
"""

from __future__ import annotations

import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import etcd_servers
from experiments.shared.record import experiment, record
from experiments.speed.compare import TIMEOUT_S, Turn, interleave, timed
from zkv import Client, LocalCluster, Transaction
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of

ACCOUNTS: Final = [f"account:{number}" for number in range(100)]
PARTS: Final = ("cost", "calls", "audit", "range")
SHARDS: Final = ClusterSettings().shards
TELLERS: Final = 8
AUDITS: Final = 20
CALLS: Final = (400, 2000)
SMALL: Final = 1000
FILLED_AT_ONCE: Final = 10_000


def transfer(tx: Transaction, source: Any, target: Any) -> None:
    tx.put(source, tx.get(source, 0) - 1)
    tx.put(target, tx.get(target, 0) + 1)


def in_other_shard(key: str) -> str:
    """Return an account that is not in the shard of this key."""
    return next(account for account in ACCOUNTS if shard_of(account, SHARDS) != shard_of(key, SHARDS))


def median_us(turns: dict[str, Turn], rounds: int) -> dict[str, int]:
    """Return the median time of a call of each side, in microseconds."""
    return {side: round(1e6 / statistics.median(rates)) for side, rates in interleave(turns, rounds).items()}


def cost(durability: str, rounds: int) -> None:
    with ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zkv-transactions-"))
        options: dict[str, Any] = {} if durability == "memory" else {"data_dir": home, "durability": durability}
        kv = stack.enter_context(stack.enter_context(LocalCluster(3, 3, **options)).client(timeout_s=TIMEOUT_S))
        turns = {
            "get": timed(kv.get),
            "put": timed(lambda key: kv.put(key, 1)),
            "one shard": timed(lambda key: kv.transact(transfer, (key, 1), (key, 2))),
            "two shards": timed(lambda key: kv.transact(transfer, key, in_other_shard(key))),
        }
        if durability == "disk" and not etcd_servers.missing():
            etcd = etcd_servers.start_etcd(stack)
            turns["etcd put"] = timed(lambda key: etcd.put(key, b"1"))
            turns["etcd transfer"] = timed(lambda key: etcd.transfer(key, ACCOUNTS[0]))
        times_us = median_us(turns, rounds)
    puts = {
        "one shard beyond its reads": (times_us["one shard"] - 2 * times_us["get"]) / times_us["put"],
        "two shards": times_us["two shards"] / times_us["put"],
    }
    click.echo(f"{durability}: µs {times_us}; in puts { ({name: round(ratio, 2) for name, ratio in puts.items()}) }")
    record("transactions", key=("part", "durability"), part="cost", durability=durability, median_us=times_us)


def calls(rounds: int) -> None:
    with LocalCluster(1, 1, shards=1) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:

        def time_per_call_us(count: int, hashes: int) -> float:
            kv.flush()
            began_s = time.perf_counter()
            kv.transact(lambda tx: [tx.hash(f"counts:{word % hashes}").incr(word) for word in range(count)])
            return 1e6 * (time.perf_counter() - began_s) / count

        sides = [(count, hashes) for count in CALLS for hashes in (1, count)]
        turns = [[time_per_call_us(*side) for side in sides] for _ in range(rounds)]
    medians_us = [round(statistics.median(column)) for column in zip(*turns, strict=True)]
    figures = {"calls": CALLS, "one_hash_us": medians_us[::2], "many_hashes_us": medians_us[1::2]}
    click.echo(f"calls on collections: {figures}")
    record("transactions", key=("part",), part="calls", **figures)


def teller(manager: str) -> int:
    """Transfer between random accounts until the key "stop" exists, and return the number of transfers."""
    with Client(manager, timeout_s=TIMEOUT_S) as kv:
        kv.incr("started")
        made = 0
        while made % 10 or not kv.exists("stop"):
            kv.transact(transfer, *random.sample(ACCOUNTS, 2))
            made += 1
        return made


def audit() -> None:
    with LocalCluster(3, 3) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:
        kv.mput(dict.fromkeys(ACCOUNTS, 0))
        with ProcessPoolExecutor(TELLERS, mp_context=get_context("spawn")) as pool:
            tellers = [pool.submit(teller, kv.manager) for _ in range(TELLERS)]
            times_ms, wrong = [], 0
            try:
                while kv.get("started") != TELLERS and not any(future.done() for future in tellers):
                    time.sleep(0.05)
                for _ in range(AUDITS):
                    time.sleep(0.1)
                    began_s = time.perf_counter()
                    wrong += sum(kv.mget(ACCOUNTS, atomic=True)) != 0
                    times_ms.append(round(1000 * (time.perf_counter() - began_s)))
            finally:
                kv.put("stop", True)
            transfers = sum(future.result() for future in tellers)
    figures = {
        "median_ms": statistics.median(times_ms),
        "max_ms": max(times_ms),
        "wrong": wrong,
        "transfers": transfers,
    }
    click.echo(f"{AUDITS} audits: {figures}")
    record("transactions", key=("part",), part="audit", audits=AUDITS, **figures)


def ranges(keys: int, rounds: int) -> None:
    with LocalCluster(3, 3) as cluster, cluster.client(timeout_s=TIMEOUT_S) as kv:
        for partition, count in (("small", SMALL), ("large", keys)):
            for first in range(0, count, FILLED_AT_ONCE):
                kv.mput({(partition, number): number for number in range(first, min(count, first + FILLED_AT_ONCE))})

        def latest(partition: str) -> object:
            return kv.range((partition,), reverse=True, limit=20)

        times_us = median_us(
            {"small": timed(lambda _: latest("small")), "large": timed(lambda _: latest("large"))}, rounds
        )
        began_s = time.perf_counter()
        cluster.kill(kv.locate("large"))
        latest("large")
        takeover_ms = round(1000 * (time.perf_counter() - began_s))
    click.echo(f"20 entries of {SMALL:,} and {keys:,}: µs {times_us}; takeover {takeover_ms} ms")
    record("transactions", key=("part",), part="range", keys=[SMALL, keys], median_us=times_us, takeover_ms=takeover_ms)


@experiment(__doc__)
@click.option("--part", "parts", type=click.Choice(PARTS), multiple=True, help="Default: all.")
@click.option("--rounds", type=click.IntRange(min=1), default=15, show_default=True, help="Turns of each side.")
@click.option("--keys", type=click.IntRange(min=20), default=1_000_000, show_default=True, help="The large partition.")
def main(parts: tuple[str, ...], rounds: int, keys: int) -> None:
    if not parts or "audit" in parts:
        audit()
    if not parts or "calls" in parts:
        calls(rounds)
    if not parts or "range" in parts:
        ranges(keys, rounds)
    if not parts or "cost" in parts:  # last, because gRPC's threads make it unsafe to start further processes
        for durability in ("memory", "disk"):
            cost(durability, rounds)


if __name__ == "__main__":
    main()
