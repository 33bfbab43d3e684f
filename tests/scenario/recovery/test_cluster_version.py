"""The production manager and nodes agree on the cluster version."""

from tests.simulator.cluster import SimCluster
from zkv.core.cluster_version import CURRENT, PREVIOUS, release_of
from zkv.core.settings import ClusterSettings


def formed():
    cluster = SimCluster(1, ClusterSettings(nodes=2, replicas=2, shards=2), drift=0.0)
    cluster.run(3000.0)
    return cluster


def test_all_nodes_learn_the_version_that_the_manager_has_stored():
    cluster = formed()
    assert {node.core.state.cluster_version for node in cluster.nodes.values()} == {CURRENT}
    assert cluster.manager_state.cluster_version == CURRENT


def test_node_that_does_not_support_the_version_never_becomes_a_member():
    cluster = formed()
    cluster.start_node("server9")
    node = cluster.nodes["server9"]
    link = node.core.manager_link
    link.join_template = link.join_template._replace(version=f"{release_of(PREVIOUS)}.0")
    cluster.run(cluster.clock.now_ms + 1000.0)
    assert node.boot not in cluster.map.members
