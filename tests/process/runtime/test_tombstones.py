"""Tests that deleted data leaves nothing behind on any node of a real cluster (SAFETY 10)."""

import pytest

from tests.process.support import BRIEFLY_STEADY, WAIT_S, eventually
from zkv import LocalCluster

pytestmark = pytest.mark.process


def wait_for_entries(cluster, total):
    def entries():
        return sum(node["keys"] for node in cluster.health()["nodes"])

    eventually(lambda: entries() == total, f"the nodes hold {total} entries")


def test_flushed_cluster_has_no_entries_also_after_a_new_node_and_a_restart(tmp_path):
    """The WAL brings the tombstones back at the first two nodes. The third, a primary by then, has never had them."""
    with (
        LocalCluster(2, 2, shards=8, data_dir=tmp_path, tombstone_ms=100, **BRIEFLY_STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        kv.mput({key: 1 for number in range(50) for key in (f"k{number}", b"k%d" % number, ("k", number))})
        for number in range(8):
            kv.hash(f"hash{number}").update(dict.fromkeys(range(20 * number + 1), 1))
            jobs = kv.queue(f"queue{number}")
            jobs.put_many(range(50))
            jobs.done(*jobs.take_many(25))
        eventually(lambda: all(node["keys"] for node in cluster.health()["nodes"]), "the nodes report their entries")
        kv._flush_all()
        wait_for_entries(cluster, 0)
        cluster.add()
        cluster.wait_healthy()
    with LocalCluster(data_dir=tmp_path) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        cluster.wait_healthy()
        kv.put("kept", 1)  # the total is also 0 before the nodes have reported
        wait_for_entries(cluster, 2)
