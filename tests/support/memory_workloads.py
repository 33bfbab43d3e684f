"""Workloads that fill a node to its memory limit and then change the size of its values."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from zkv import LocalCluster
from zkv.errors import OutOfMemory

BATCH_BYTES = 500_000
ENTRY_BYTES = 200
"""Approximate memory of an entry without its value."""


class Workload(NamedTuple):
    """Values of `first` bytes are replaced by values of `second` bytes. A random part `kept` of them stays."""

    eviction: str
    first: int
    second: int
    kept: float = 0.0
    copies: int = 1


WORKLOADS = {
    "lru-grow": Workload("lru", 200, 4000),
    "lru-shrink": Workload("lru", 4000, 200),
    "lru-survivors": Workload("lru", 200, 4000, kept=0.1),
    "lru-tiny": Workload("lru", 16, 16, kept=0.5),
    "ttl-survivors": Workload("ttl", 200, 4000, kept=0.1),
    "delete-grow": Workload("none", 200, 4000, kept=0.1),
    "delete-shrink": Workload("none", 1000, 100, kept=0.25),
    "delete-tiny": Workload("none", 16, 4000, kept=0.1),
    "flush-refill": Workload("none", 100, 20_000),
    "backups": Workload("none", 200, 4000, kept=0.1, copies=2),
}


def batches(prefix: str, size: int, total_bytes: float) -> Iterator[list[str]]:
    """Yield batches of keys whose entries take about `total_bytes` with values of `size` bytes."""
    count = BATCH_BYTES // (size + ENTRY_BYTES)
    for batch in range(int(total_bytes / BATCH_BYTES)):
        yield [f"{prefix}:{batch * count + number:09d}" for number in range(count)]


def peak_of(cluster: LocalCluster) -> int:
    """Return the highest resident memory that any running node of a cluster has had."""
    return max(peak_bytes(node["pid"]) for node in cluster.status()["nodes"] if node["state"] == "up")


def peak_bytes(pid: int) -> int:
    """Return the highest resident memory that a process has had."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:"))


def put(kv: Any, keys: list[str], size: int, **options: Any) -> bool:
    """Write a batch. Return whether the cluster had room for it."""
    try:
        kv.mput({key: key.encode().ljust(size) for key in keys}, **options)
    except OutOfMemory:
        return False
    return True


def run(workload: Workload, limit_bytes: int, **settings: Any) -> dict[str, int]:
    """Run one workload. Return resident memory at the start and at its peak, the account, and wrong survivors."""
    eviction, first, second, kept, copies = workload
    rng = random.Random(1)
    expiring = {"ttl_s": 3600.0} if eviction == "ttl" else {}
    with (
        LocalCluster(
            nodes=copies, replicas=copies, shards=64, memory_limit=limit_bytes, eviction=eviction, **settings
        ) as cluster,
        cluster.client(timeout_s=60) as kv,
    ):
        pids = [node["pid"] for node in cluster.status()["nodes"]]
        empty_bytes = max(map(peak_bytes, pids))
        old = [keys for keys in batches("old", first, 0.75 * limit_bytes) if put(kv, keys, first, **expiring)]
        survivors = [[key for key in keys if rng.random() < kept] for keys in old]
        if eviction == "none" and not kept:
            kv.flush("old:")
        for keys, staying in zip(old, survivors, strict=True):
            if eviction == "none" and kept:
                kv.mdelete(sorted(set(keys) - set(staying)))
            elif eviction == "ttl":
                put(kv, staying, first, ttl_s=86_400.0)
        for number, keys in enumerate(batches("new", second, (1 if eviction == "none" else 1.5) * limit_bytes)):
            if eviction == "lru" and kept:  # reads keep the survivors from being evicted
                for staying in survivors[number % 16 :: 16]:
                    kv.mget(staying)
            put(kv, keys, second, **expiring)
        wrong = 0
        for staying in filter(None, survivors):
            for key, value in zip(staying, kv.mget(staying), strict=True):
                wrong += value != key.encode().ljust(first) and (value is not None or eviction == "none")
        return {
            "empty_bytes": empty_bytes,
            "peak_bytes": max(map(peak_bytes, pids)),
            "account_bytes": max(node["bytes"] for node in cluster.health()["nodes"]),
            "wrong": wrong,
        }
