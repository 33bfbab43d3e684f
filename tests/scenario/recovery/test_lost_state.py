"""A manager whose state was lost or restored does not continue from a node that may lack writes (SAFETY 30)."""

from dataclasses import replace

import pytest

from tests.scenario.managed_cluster import ManagedCluster

OLD = {"balance": "old"}
NEW = {"balance": "new"}


class WithDisks(ManagedCluster):
    has_drives = True


def after_write_that_server1_has_missed(kind):
    """Return a cluster whose manager and server2 have crashed, and the state from before the write."""
    cluster = kind(nodes=2)
    cluster.form()
    cluster.put(cluster.client(), OLD)
    before = cluster.durable
    if kind is WithDisks:
        cluster.crash_node("server1")
    else:
        cluster.nodes["server1"].pause()
    cluster.put(cluster.client("writer"), NEW)
    cluster.crash_manager()
    cluster.crash_node("server2")
    cluster.advance(100)
    return cluster, before


def read(cluster):
    return cluster.get(cluster.client("reader"), ["balance"])


@pytest.mark.parametrize("is_restored", [False, True])
def test_old_disk_is_not_served_and_the_new_one_is_when_it_returns(is_restored):
    cluster, before = after_write_that_server1_has_missed(WithDisks)
    cluster.restart_manager_on(replace(before, is_doubtful=True) if is_restored else None)
    cluster.start_node("server1")
    assert not cluster.until(cluster.served)
    cluster.restore_manager(cluster.durable)
    assert not cluster.until(cluster.served), "a restart has ended the doubt"
    assert [node["name"] for node in cluster.manager.core.status()["unheard"]] == ["server2"]
    cluster.start_node("server2")
    assert cluster.until(cluster.served)
    assert read(cluster) == NEW
    assert not cluster.durable.is_doubtful


def test_operator_can_continue_from_the_old_disk():
    cluster, _ = after_write_that_server1_has_missed(WithDisks)
    cluster.restart_manager_on(None)
    cluster.start_node("server1")
    assert cluster.give_up_unheard() == ["server2"]
    assert cluster.until(cluster.served)
    assert read(cluster) == OLD


def test_old_memory_is_not_served_although_the_other_node_is_proven_dead():
    cluster, _ = after_write_that_server1_has_missed(ManagedCluster)
    cluster.nodes["server1"].inbox.clear()
    cluster.restart_manager_on(None)
    cluster.nodes["server1"].resume()
    assert cluster.until(lambda: cluster.manager.core.recovery.unheard)
    cluster.manager.core.roster.mark_dead(cluster.nodes["server2"].boot, "its port refuses connections")
    cluster.advance(20_000)
    assert read(cluster)["balance"].startswith("FAILED")
