"""A local cluster on a machine whose loopback interface has only ::1."""

from __future__ import annotations

import pytest

from zkv import LocalCluster

pytestmark = [pytest.mark.process, pytest.mark.lowest("pyzmq")]


def test_local_cluster_without_ipv4_loopback_listens_on_ipv6(namespaces):
    with namespaces.Network("alone") as network, network.entered("alone"):
        namespaces.ip("-n", network.path_of("alone").name, "address", "del", "127.0.0.1/8", "dev", "lo")
        with LocalCluster(nodes=2, replicas=2, shards=4) as cluster, cluster.client() as kv:
            assert cluster.manager.startswith("tcp://[::1]:")
            kv.put("key", "value")
            assert kv.get("key") == "value"
