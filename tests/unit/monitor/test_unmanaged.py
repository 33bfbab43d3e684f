"""What the nodes' reports say about a cluster without a manager."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from zkv.monitor.observer import View
from zkv.monitor.unmanaged import unserved_shards


def test_shard_is_served_only_if_its_primary_is_active_and_all_replicas_reply():
    cluster = ManagedCluster(nodes=2, replicas=2, shards=4)
    cluster.form()
    shard_map = cluster.map
    boots = [f"{boot:016x}" for boot in shard_map.members]
    assert unserved_shards(shard_map, {boot: {"active_shards": [0, 1, 2, 3]} for boot in boots}) == []
    assert unserved_shards(shard_map, {boot: {"active_shards": [0, 1, 3]} for boot in boots}) == [2]
    assert unserved_shards(shard_map, {boots[0]: {"active_shards": [0, 1, 2, 3]}}) == [0, 1, 2, 3]
    assert unserved_shards(shard_map, {boot: {} for boot in boots}) == []  # nodes of the previous release


def test_metrics_count_unserved_shards_only_while_nodes_reply_without_a_manager():
    pytest.importorskip("prometheus_client")
    from zkv.monitor.web.metrics import Metrics

    def values(view):
        families = Metrics(view).collect()
        return [family.samples[0].value for family in families if family.name == "zkv_unmanaged_unserved_shards"]

    assert values(View()) == []
    assert values(View(unserved_shards=[])) == [0]
    assert values(View(unserved_shards=[1, 2])) == [2]
