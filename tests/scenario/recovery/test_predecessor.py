"""A node waits for its predecessor for as long as the cluster's timers require, but not for a running namesake."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster


def slow_cluster(*, has_drives):
    """Return a cluster whose manager gets no proof of a crash, as if its nodes ran on other machines."""
    traits = {"has_drives": has_drives, "probe": lambda *_: None}
    cluster = type("Remote", (ManagedCluster,), traits)(suspect_ms=8000, dead_ms=16_000)
    cluster.supervised = False
    cluster.form()
    return cluster


@pytest.mark.parametrize("has_drives", [False, True])
def test_restarted_node_joins_when_its_predecessor_has_been_silent_for_long_enough(has_drives):
    cluster = slow_cluster(has_drives=has_drives)
    cluster.crash_node("server1")
    node = cluster.start_node("server1")
    assert cluster.until(lambda: node.boot in cluster.durable.map.members, 9000)
    assert node.alive


def test_node_with_the_name_of_a_running_one_gives_up():
    cluster = slow_cluster(has_drives=False)
    node = cluster.start_node("server1")
    assert cluster.until(lambda: node.core.manager_link.rejected, 5000)
