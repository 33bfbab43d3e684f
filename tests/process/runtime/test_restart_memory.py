"""A node replays its WAL, and is backfilled, within the memory that the sizing formula allows."""

import platform

import pytest

from tests.process.support import NO_FAILOVER, STEADY
from tests.support.memory_workloads import WORKLOADS, batches, peak_of, put, run
from zkv import LocalCluster
from zkv.runtime.node.resident_memory import MIB, OVERHEAD_PART

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the bound holds on Linux with glibc"),
]

LIMIT_BYTES = 48 * MIB
ALLOWED_BYTES = (1 + OVERHEAD_PART) * LIMIT_BYTES + MIB + 14 * MIB
"""Growth is measured from an empty node, so the last term is less than the documented fixed overhead."""
OPTIONS = {"shards": 16, "memory_limit": LIMIT_BYTES, "history_bytes": MIB, **NO_FAILOVER}


def restart_peak_bytes(directory):
    with LocalCluster(data_dir=directory, start_timeout_s=120) as cluster, cluster.client(timeout_s=60) as kv:
        assert kv.count()
        return peak_of(cluster)


def churn_deque(kv):
    recent = kv.deque("recent", maxlen=1000)
    for _ in range(330):
        recent.extend(range(1000))


def churn_keys(kv):
    for batch in range(180):
        keys = [f"{batch}:{number}" for number in range(2000)]
        kv.mput(dict.fromkeys(keys, 0))
        kv.mdelete(keys)


@pytest.mark.parametrize("churn", [churn_keys, pytest.param(churn_deque, marks=pytest.mark.slow)])
def test_replay_of_many_deletes_stays_within_the_formula(tmp_path, churn):
    with LocalCluster(nodes=1, data_dir=tmp_path, **OPTIONS) as cluster, cluster.client(timeout_s=60) as kv:
        empty_bytes = peak_of(cluster)
        assert all(put(kv, keys, 2**16) for keys in batches("page", 2**16, 0.82 * LIMIT_BYTES))
        churn(kv)
    assert restart_peak_bytes(tmp_path) - empty_bytes <= ALLOWED_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lru-survivors", "delete-grow", "delete-tiny"])
def test_replay_of_values_that_changed_their_size_stays_within_the_formula(tmp_path, name):
    figures = run(WORKLOADS[name], LIMIT_BYTES, history_bytes=MIB, data_dir=tmp_path, **NO_FAILOVER)
    assert restart_peak_bytes(tmp_path) - figures["empty_bytes"] <= ALLOWED_BYTES


@pytest.mark.parametrize(
    ("shards", "size"),
    [(16, 2**14), pytest.param(1, 2**14, marks=pytest.mark.slow), pytest.param(16, 16, marks=pytest.mark.slow)],
)
def test_backfill_of_a_node_whose_values_were_all_replaced_stays_within_the_formula(tmp_path, shards, size):
    options = OPTIONS | STEADY | {"shards": shards, "nodes": 2, "replicas": 2, "data_dir": tmp_path, "respawn": True}
    with LocalCluster(**options) as cluster, cluster.client(timeout_s=60) as kv:
        empty_bytes, pages = peak_of(cluster), list(batches("page", size, 0.8 * LIMIT_BYTES))
        assert all(put(kv, keys, size) for keys in pages)
        cluster.partition("server2")  # its successor cannot rejoin before the values have been replaced
        cluster.kill("server2")
        assert all(put(kv, keys, size) for keys in pages)
        cluster.reconnect()
        cluster.wait_healthy(120)
        assert peak_of(cluster) - empty_bytes <= ALLOWED_BYTES
