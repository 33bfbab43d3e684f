"""A namespace that is sent ten times its quota keeps within it, and takes nothing from another namespace."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Event
from typing import NamedTuple

import pytest

from tests.process.support import WAIT_S, eventually
from zkv import AsyncClient, OutOfMemory
from zkv.core.node.storage.ledger import LISTED_KEY_BYTES

pytestmark = pytest.mark.process
QUOTA_BYTES = 2_000_000
LIMIT_BYTES = 4 * QUOTA_BYTES
"""Without the quota, the writer would evict the keys of its neighbour."""
ENTRY_BYTES = 200
"""The least memory of an entry besides its value."""
HEARTBEAT_MS = 20
KEPT = {f"kept:{number}": number for number in range(1000)}


class Workload(NamedTuple):
    callers: int
    entries: int
    """The keys or items that each call writes."""
    value_bytes: int
    is_collection: bool = False

    def write(self, kv, number):
        value = bytes(self.value_bytes)
        if self.is_collection:
            return kv.deque(f"{number}").extend([value] * self.entries)
        if self.entries == 1:
            return kv.put(f"{number}", value)
        return kv.mput({f"{number}:{place}": value for place in range(self.entries)})


WORKLOADS = (
    pytest.param(Workload(2, 1, 200_000), id="large values"),
    pytest.param(Workload(2, 500, 100), id="small values", marks=pytest.mark.slow),
    pytest.param(Workload(2, 100, 500, is_collection=True), id="collections", marks=pytest.mark.slow),
    pytest.param(Workload(100, 1, 8000), id="100 callers", marks=pytest.mark.slow),
)


async def flood(manager, name, workload):
    """Try to write ten times the quota, and return the namespaces that the refusals name."""
    call_bytes = workload.entries * (workload.value_bytes + ENTRY_BYTES)
    numbers = iter(range(10 * QUOTA_BYTES // call_bytes))
    refused = set()

    async def write(kv):
        for number in numbers:
            try:
                await workload.write(kv, number)
            except OutOfMemory as error:
                refused.add(error.namespace)

    async with AsyncClient(manager, namespace=name, timeout_s=WAIT_S) as kv:
        await asyncio.gather(*(write(kv) for _ in range(workload.callers)))
    return refused


def node_bytes(cluster):
    """Return the memory of each node's entries, which is counted apart from the quota."""
    return [node["bytes"] - LISTED_KEY_BYTES * node["keys"] for node in cluster.health()["nodes"]]


def work_beside(cluster, kv, done):
    """Put and get keys until `done` is set, and return the greatest memory that a node has reported meanwhile."""
    peak_bytes = 0
    for number in count():
        kv.put("busy", number)
        assert kv.get("busy") == number
        is_last = done.wait(HEARTBEAT_MS / 1000)
        peak_bytes = max(peak_bytes, *node_bytes(cluster))
        if is_last:
            break
    return peak_bytes


@pytest.mark.parametrize(("name", "eviction"), [("team", "lru"), ("{team}", "none")])
@pytest.mark.parametrize("workload", WORKLOADS)
def test_flood_stays_within_its_quota_and_spares_the_neighbour(steady_cluster, workload, name, eviction):
    cluster = steady_cluster(3, 3, shards=1024, memory_limit=LIMIT_BYTES, eviction="lru", heartbeat_ms=HEARTBEAT_MS)
    done = Event()
    with cluster.client(namespace="neighbour", timeout_s=WAIT_S) as neighbour, ThreadPoolExecutor(1) as pool:
        neighbour.mput(KEPT)
        cluster.set_namespace(name, quota=QUOTA_BYTES, eviction=eviction)
        eventually(lambda: all(node["keys"] >= len(KEPT) for node in cluster.health()["nodes"]), "keys are reported")
        before_bytes = min(node_bytes(cluster))
        peak = pool.submit(work_beside, cluster, neighbour, done)
        try:
            refused = asyncio.run(flood(cluster.manager, name, workload))
        finally:
            done.set()
        # The peak includes tombstones, and the members of evicted collections that have not been freed yet.
        assert peak.result() - before_bytes <= 1.25 * QUOTA_BYTES
        assert neighbour.mget(list(KEPT)) == list(KEPT.values())
    assert refused == ({name} if eviction == "none" else set())
