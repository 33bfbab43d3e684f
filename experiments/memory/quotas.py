"""Write ten times its quota into one namespace as fast as possible, and check that another namespace is unaffected.

Each case starts three nodes with three replicas and `--eviction lru`. Their memory limit is four times the quota, so
without the quota the writer would evict the keys of its neighbour. The neighbour stores keys that it does not touch
until the end, and puts and gets others all the time.

The peak is not read from the count that enforces the quota. It is the greatest growth of any node's memory, as reported
in heartbeats every 20 ms, without the index that lists each namespace's keys. It is therefore too high by the
tombstones and the members of evicted collections that have not been freed yet.

\b
    python experiments/memory/quotas.py
    python experiments/memory/quotas.py --quota-mb 2 --only "large values"

Exit status 1 if the neighbour loses a key or gets an error, if the peak exceeds the quota by more than 25 %, or if the
writer gets another error than OutOfMemory with the name of a namespace that does not evict.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, product
from pathlib import Path
from threading import Event
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from zkv import AsyncClient, Client, LocalCluster, OutOfMemory, ZkvError
from zkv.core.node.storage.ledger import LISTED_KEY_BYTES
from zkv.runtime.client.admin_link import AdminLink

TIMES_QUOTA: Final = 10
LIMIT_PER_QUOTA: Final = 4
MOST_PEAK: Final = 1.25
HEARTBEAT_MS: Final = 20
TIMEOUT_S: Final = 30.0
NEIGHBOUR_KEYS: Final = 1000
NAMES: Final = ("team", "{team}")
EVICTIONS: Final = ("lru", "none")
ENTRY_BYTES: Final = 200
"""The least memory of an entry besides its value. It only decides how many calls make ten times the quota."""


class Workload(NamedTuple):
    """The calls of the writer."""

    callers: int
    entries: int
    """The keys or items that each call writes."""
    value_bytes: int
    is_collection: bool = False


WORKLOADS: Final = {
    "small values": Workload(2, 500, 100),
    "large values": Workload(2, 1, 200_000),
    "collections": Workload(2, 100, 500, is_collection=True),
    "100 callers": Workload(100, 1, 8000),
}


def call_of(kv: AsyncClient, workload: Workload) -> Callable[[int], Awaitable[Any]]:
    """Return a function that makes the call with a given number, which writes new keys."""
    value, places = bytes(workload.value_bytes), range(workload.entries)
    if workload.is_collection:
        return lambda number: kv.deque(f"{number}").extend([value] * workload.entries)
    if workload.entries == 1:
        return lambda number: kv.put(f"{number}", value)
    return lambda number: kv.mput({f"{number}:{place}": value for place in places})


async def flood(manager: str, name: str, workload: Workload, total_bytes: int) -> dict[str, Any]:
    """Try to write `total_bytes`, and return the writer's figures."""
    calls = total_bytes // (workload.entries * (workload.value_bytes + ENTRY_BYTES))
    numbers = iter(range(calls))
    refusals: list[str] = []
    errors: list[str] = []

    async def write(call: Callable[[int], Awaitable[Any]]) -> None:
        for number in numbers:
            try:
                await call(number)
            except ZkvError as error:
                is_quota = isinstance(error, OutOfMemory) and error.namespace == name
                (refusals if is_quota else errors).append(repr(error))

    began_s = time.monotonic()
    async with AsyncClient(manager, namespace=name, timeout_s=TIMEOUT_S) as kv:
        await asyncio.gather(*(write(call_of(kv, workload)) for _ in range(workload.callers)))
    seconds = round(time.monotonic() - began_s, 2)
    return {"calls": calls, "seconds": seconds, "refused": len(refusals), "writer_errors": errors[:5]}


def use_neighbour(kv: Client, done: Event) -> dict[str, Any]:
    """Put and get keys until `done` is set, and return the neighbour's figures."""
    longest_s, errors = 0.0, []
    for number in count():
        began_s = time.monotonic()
        try:
            kv.put(key := f"busy:{number % 100}", number)
            if kv.get(key) != number:
                errors.append(f"{key} was lost")
        except ZkvError as error:
            errors.append(repr(error))
        longest_s = max(longest_s, time.monotonic() - began_s)
        if done.wait(0.01):
            break
    return {"neighbour_longest_ms": round(1000 * longest_s), "neighbour_errors": errors[:5]}


def node_bytes(admin: AdminLink) -> list[int]:
    """Return the memory of each node's entries."""
    return [node["bytes"] - LISTED_KEY_BYTES * node["keys"] for node in admin.status()["nodes"]]


def find_peak(admin: AdminLink, done: Event) -> int:
    """Return the greatest memory of any node until shortly after `done` is set."""
    peak = 0
    while not done.wait(HEARTBEAT_MS / 1000):
        peak = max(peak, *node_bytes(admin))
    time.sleep(3 * HEARTBEAT_MS / 1000)
    return max(peak, *node_bytes(admin))


def wait_until(condition: Callable[[], bool]) -> None:
    """Return when `condition` holds."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise click.ClickException("the nodes have not reported the neighbour's keys")
        time.sleep(HEARTBEAT_MS / 1000)


def measure(name: str, eviction: str, workload: str, quota_bytes: int) -> dict[str, Any]:
    """Run one case on a new cluster, and return its figures."""
    settings: dict[str, Any] = {"heartbeat_ms": HEARTBEAT_MS, "suspect_ms": 5000, "dead_ms": 10_000}
    kept, done = {f"kept:{number}": number for number in range(NEIGHBOUR_KEYS)}, Event()
    with (
        LocalCluster(
            3, 3, shards=1024, memory_limit=LIMIT_PER_QUOTA * quota_bytes, eviction="lru", **settings
        ) as cluster,
        cluster.client(namespace="neighbour", timeout_s=TIMEOUT_S) as neighbour,
        AdminLink(cluster.manager, timeout_s=TIMEOUT_S) as admin,
        ThreadPoolExecutor(2) as threads,
    ):
        neighbour.mput(kept)
        cluster.set_namespace(name, quota=quota_bytes, eviction=eviction)
        wait_until(lambda: all(node["keys"] >= NEIGHBOUR_KEYS for node in admin.status()["nodes"]))
        before = min(node_bytes(admin))
        peak, beside = threads.submit(find_peak, admin, done), threads.submit(use_neighbour, neighbour, done)
        try:
            writer = asyncio.run(flood(cluster.manager, name, WORKLOADS[workload], TIMES_QUOTA * quota_bytes))
        finally:
            done.set()
        case = {"namespace": name, "eviction": eviction, "workload": workload, "quota_bytes": quota_bytes}
        lost = neighbour.mget(list(kept)).count(None)
        return case | writer | beside.result() | {"peak_bytes": peak.result() - before, "lost_keys": lost}


def problems(figures: dict[str, Any]) -> Iterator[str]:
    """Yield a sentence for each requirement that a case has missed."""
    yield from (f"the neighbour got {error}" for error in figures["neighbour_errors"])
    yield from (f"the writer got {error}" for error in figures["writer_errors"])
    if figures["lost_keys"]:
        yield f"the neighbour lost {figures['lost_keys']} keys"
    if bool(figures["refused"]) != (figures["eviction"] == "none"):
        yield f"{figures['refused']} calls were refused"
    if figures["peak_bytes"] > MOST_PEAK * figures["quota_bytes"]:
        yield f"the peak was {figures['peak_bytes'] / figures['quota_bytes']:.0%} of the quota"


@click.command(help=__doc__)
@click.option("--quota-mb", type=click.IntRange(min=1), default=4, show_default=True)
@click.option("--only", type=click.Choice(list(WORKLOADS)), help="Run only this workload.")
@announced(150)
def main(quota_mb: int, only: str | None) -> None:
    found = []
    for workload, name, eviction in product([only] if only else WORKLOADS, NAMES, EVICTIONS):
        figures = measure(name, eviction, workload, quota_mb * 10**6)
        click.echo(json.dumps(figures))
        found += [f"{name}, {eviction}, {workload}: {problem}" for problem in problems(figures)]
    if found:
        sys.exit("\n".join(found))


if __name__ == "__main__":
    main()
