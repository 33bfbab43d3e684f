"""No step of a node evicts or examines many keys, whatever the size of the write that needs room."""

import pytest

from tests.scenario.memory.quota_cluster import QuotaCluster
from tests.simulator.processes import NodeProcess
from zkv.core import operations
from zkv.core.client.routing import BATCH_OPS
from zkv.core.node.memory import evictor, quota
from zkv.core.node.memory.evictor import Evictor
from zkv.core.node.memory.memory_limit import WRITE_THRESHOLD
from zkv.core.node.serving import bulk_puts
from zkv.core.protocol import wire

NAME, VALUE = "cache", b"v" * 16
SLICE, ROWS, KEYS = 16, 64, 2000
"""The slices are made small, so that a put of `ROWS` keys needs several."""


class CountingCluster(QuotaCluster):
    """One node by default, and the greatest number of keys that one step has evicted."""

    def __init__(self, **settings):
        self.most_evicted = 0
        super().__init__(**{"nodes": 1, "replicas": 1} | settings)

    def step_process(self, process):
        before = process.core.state.stats.evicted if isinstance(process, NodeProcess) else None
        super().step_process(process)
        if before is not None:
            self.most_evicted = max(self.most_evicted, process.core.state.stats.evicted - before)

    def fill_cache(self, limited_by):
        """Write `KEYS` keys, and limit the namespace or the node to about their size."""
        keys = self.write(NAME, KEYS, KEYS // 2, value=VALUE)
        if limited_by == "quota":
            self.set_policy(NAME, self.size_of(NAME), "lru")
        else:
            for core in self.cores:
                storage = core.state.storage
                storage.own_limit_bytes = int(storage.used_bytes / WRITE_THRESHOLD)
                core.memory.apply_settings()
            self.advance(300)
        return keys


class StarvedCluster(CountingCluster):
    """One shard on two nodes. After each of its steps, the primary waits `starved_ms` for a processor."""

    def __init__(self):
        self.starved_ms = 0.0
        super().__init__(nodes=2, replicas=2, shards=1, eviction="lru", suspect_ms=10_000, dead_ms=20_000)

    def step_process(self, process):
        super().step_process(process)
        if self.starved_ms and isinstance(process, NodeProcess) and process.core.primary.active:
            process.pause()
            self.clock.after(self.starved_ms, process.resume)


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    for module in ("memory.evictor", "memory.quota", "memory.memory_limit"):
        monkeypatch.setattr(f"zkv.core.node.{module}.EVICTED_PER_TICK", SLICE)
    monkeypatch.setattr(bulk_puts, "MANY_KEYS", SLICE)


@pytest.mark.parametrize("limited_by", ["quota", "memory limit"])
def test_put_of_many_new_keys_waits_while_each_step_evicts_a_slice(limited_by):
    cluster = CountingCluster(eviction="lru")
    cluster.fill_cache(limited_by)
    keys = cluster.write(NAME, 10 * ROWS, ROWS, value=VALUE)
    assert len(cluster.existing(keys)) == 10 * ROWS
    assert cluster.evicted() >= 9 * ROWS
    assert cluster.most_evicted <= SLICE


def test_put_of_many_new_keys_does_not_spare_the_key_of_a_write_that_has_stopped_waiting():
    cluster = CountingCluster(eviction="lru")
    cluster.fill_cache("memory limit")
    state = cluster.cores[0].state
    limit_bytes = state.storage.limit_bytes
    large = cluster.key(NAME)
    assert cluster.put_all([large], bytes(int(0.87 * limit_bytes)))
    assert state.counters["writes that wait for memory"]
    cluster.advance(5000)
    assert cluster.existing([large])
    began_ms = cluster.clock.now_ms
    rows = 2 * SLICE  # few enough bytes to be paced, but they fit only in place of the large key
    assert len(cluster.write(NAME, rows, rows, value=bytes(limit_bytes // 1200))) == rows
    assert cluster.clock.now_ms - began_ms < bulk_puts.MAX_WAIT_MS / 2
    assert not cluster.existing([large])


def test_put_evicts_for_itself_when_its_wait_ends(monkeypatch):
    monkeypatch.setattr(bulk_puts, "MAX_WAIT_MS", 0.0)
    cluster = CountingCluster()
    cluster.fill_cache("quota")
    keys = cluster.write(NAME, ROWS, ROWS, value=VALUE)
    assert len(cluster.existing(keys)) == ROWS
    assert cluster.most_evicted > SLICE


@pytest.mark.parametrize("limited_by", ["quota", "memory limit"])
def test_put_that_has_waited_is_executed_by_a_primary_whose_lease_ends_before_each_step(limited_by):
    """A lease is requested in one step and granted in the next. It has ended when the third begins."""
    cluster = StarvedCluster()
    cluster.fill_cache(limited_by)
    cluster.starved_ms = 0.6 * cluster.settings.lease_ms
    keys = [cluster.key(NAME) for _ in range(2 * SLICE)]
    call = cluster.ask(cluster.client("client2"), operations.PUT, keys, [VALUE] * len(keys), timeout_ms=60_000)
    assert not call.failures
    assert set(call.columns()[2]) == {wire.OK}


def test_put_that_overwrites_keys_does_not_wait():
    cluster = CountingCluster()
    keys = cluster.fill_cache("quota")
    assert len(cluster.put_all(keys[:BATCH_OPS], VALUE)) == BATCH_OPS
    assert not cluster.evicted()
    assert not cluster.cores[0].state.counters["requests deferred"]


def test_small_write_evicts_at_most_a_slice_for_the_margin():
    assert quota.MARGIN * KEYS > 2 * SLICE
    cluster = CountingCluster()
    cluster.fill_cache("quota")
    assert cluster.write(NAME, 1, 1, value=VALUE)
    assert cluster.evicted() == SLICE


def test_search_passes_over_a_limited_number_of_recently_used_keys(monkeypatch):
    monkeypatch.setattr(evictor, "MAX_PASSED", 100)
    cluster, examined, is_evictable = CountingCluster(), [], Evictor._is_evictable
    monkeypatch.setattr(Evictor, "_is_evictable", lambda *args: examined.append(1) or is_evictable(*args))
    cluster.writer.versions(cluster.fill_cache("quota"))
    assert cluster.write(NAME, 1, 1, value=VALUE)
    assert cluster.evicted()
    assert 100 <= len(examined) <= 103  # a few of them show that the eviction will suffice
