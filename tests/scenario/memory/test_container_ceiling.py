"""The runtime caps a node's memory limit at what its container allows."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.processes import MANAGER_PID
from zkv.core import operations
from zkv.core.protocol import wire

CEILING = 100_000
KEYS = [f"key{number}" for number in range(200)]
VALUE = b"v" * 1000


class Cluster(ManagedCluster):
    has_drives = True

    def __init__(self, **settings):
        super().__init__(**{"nodes": 2, "replicas": 2} | settings)
        self.form()
        self.writer = self.client()

    def cap(self, ceiling_bytes):
        for node in self.nodes.values():
            node.core.heap.set_ceiling(ceiling_bytes, backfill_bytes=None)

    def statuses(self, op, keys, value=None):
        calls = [self.ask(self.writer, op, [key], value and [value]) for key in keys]
        assert not any(call.failures for call in calls)
        return [call.columns()[2][0] for call in calls]

    @property
    def stored(self):
        return list(self.get(self.writer, KEYS).values()).count(VALUE)

    @property
    def states(self):
        return [node.core.state for node in self.nodes.values()]

    @property
    def limits_in_status(self):
        return {node["limit_bytes"] for node in self.processes[MANAGER_PID].core.status()["nodes"]}


@pytest.mark.parametrize("settings", [{}, {"eviction": "lru"}, {"overflow": "disk"}], ids=str)
def test_ceiling_alone_refuses_writes_and_neither_evicts_nor_spills(settings):
    cluster = Cluster(**settings)
    cluster.cap(CEILING)
    statuses = cluster.statuses(operations.PUT, KEYS, VALUE)
    assert set(statuses) == {wire.OK, wire.NO_ROOM}
    cluster.advance(2000)
    assert cluster.stored == statuses.count(wire.OK)
    assert all(state.storage.used_bytes <= CEILING for state in cluster.states)
    assert not any(state.stats.evicted or state.storage.overflow.max_bytes for state in cluster.states)
    assert cluster.until(lambda: cluster.limits_in_status == {CEILING})


@pytest.mark.parametrize(("chosen", "limit"), [(10 * CEILING, CEILING), (CEILING // 2, CEILING // 2)])
def test_cache_evicts_at_the_lower_of_its_limit_and_the_ceiling(chosen, limit):
    cluster = Cluster(memory_limit_bytes=chosen, eviction="lru")
    cluster.cap(CEILING)
    assert set(cluster.statuses(operations.PUT, KEYS, VALUE)) == {wire.OK}
    assert all(state.storage.used_bytes <= limit for state in cluster.states)
    assert cluster.until(lambda: cluster.limits_in_status == {limit})
    cluster.cap(0)
    assert cluster.until(lambda: cluster.limits_in_status == {chosen})


@pytest.mark.parametrize("eviction", ["none", "lru"])
def test_data_above_the_ceiling_can_be_read_and_deleted(eviction):
    cluster = Cluster(eviction=eviction)
    cluster.statuses(operations.PUT, KEYS, VALUE)
    cluster.cap(CEILING)
    cluster.advance(2000)
    assert cluster.statuses(operations.PUT, ["new"], VALUE) == [wire.NO_ROOM]
    assert cluster.stored == len(KEYS)
    assert set(cluster.statuses(operations.DELETE, KEYS)) == {wire.OK}
    assert cluster.statuses(operations.PUT, ["new"], VALUE) == [wire.OK]


def test_backfill_waits_while_the_container_of_the_learner_is_full():
    cluster = Cluster(nodes=3)
    cluster.statuses(operations.PUT, KEYS, VALUE)
    lost, *others = cluster.nodes
    heaps = [cluster.nodes[name].core.heap for name in others]
    before = [heap.used_bytes for heap in heaps]
    for heap in heaps:
        heap.set_ceiling(0, backfill_bytes=0)
    cluster.advance(2000)
    cluster.crash_node(lost)
    cluster.advance(60_000)
    assert [heap.used_bytes for heap in heaps] == before
    assert cluster.stored == len(KEYS)
    for heap in heaps:
        heap.set_ceiling(0, backfill_bytes=10 * CEILING)
    assert cluster.until(lambda: all(heap.used_bytes > len(KEYS) * len(VALUE) for heap in heaps))
