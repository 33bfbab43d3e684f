"""Clients get the map from nodes while they have no manager (SAFETY 75)."""

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.newcomers import Newcomer
from tests.simulator.processes import MANAGER_PID
from zkv.core import operations
from zkv.core.shardmap import UP, shard_of

ITEMS = {f"key{number}": number for number in range(20)}


def filled_cluster(**settings):
    cluster = ManagedCluster(**settings)
    cluster.form()
    cluster.put(cluster.client(), ITEMS)
    return cluster


def read_all(cluster, client):
    """Return the values, or None if a read has failed."""
    call = cluster.ask(client, operations.GET, list(ITEMS))
    return None if call.failures else dict(zip(ITEMS, call.columns()[1], strict=True))


def isolate(cluster, node):
    """Cut a node off from the manager and its peers, and wait until it has been replaced. Clients still reach it."""
    for other in (MANAGER_PID, *(peer.pid for peer in cluster.nodes.values())):
        cluster.network.partition((node.pid, other), hold=False)
        cluster.network.partition((other, node.pid), hold=False)
    assert cluster.until(lambda: all(shard.primary != node.boot for shard in cluster.map.shards))


def test_rule_75_new_client_gets_the_map_and_the_settings_from_a_node():
    cluster = filled_cluster(min_in_sync=2)
    cluster.crash_manager()
    client = Newcomer(cluster, "new", [None, "server2"])
    assert read_all(cluster, client) == ITEMS
    assert client.core.state.min_in_sync == 2


def test_rule_75_old_map_of_an_isolated_node_gives_no_old_value():
    cluster = filled_cluster()
    deposed = cluster.by_boot[cluster.map.shards[shard_of("key0", 4)].primary]
    isolate(cluster, deposed)
    cluster.put(cluster.client("writer"), {"key0": "new"})
    cluster.crash_manager()
    assert deposed.core.map.members[deposed.boot].state == UP
    client = Newcomer(cluster, "new", [deposed.name])
    assert read_all(cluster, client) == ITEMS | {"key0": "new"}


def test_rule_75_client_that_knew_only_the_manager_catches_up_from_nodes():
    cluster = filled_cluster(shards=1)
    client = Newcomer(cluster, "idle", [None])
    client.is_cut_off = False
    assert read_all(cluster, client) == ITEMS
    client.is_cut_off = True
    cluster.crash_node(cluster.by_boot[cluster.map.shards[0].primary].name)
    assert read_all(cluster, client) == ITEMS


def test_rule_75_node_that_has_seen_the_manager_of_another_cluster_offers_no_map():
    cluster = filled_cluster()
    cluster.crash_manager()
    cluster.nodes["server1"].core.manager_link.trouble = "the manager belongs to another cluster"
    client = Newcomer(cluster, "new", ["server1"])
    assert read_all(cluster, client) is None


def test_client_without_a_manager_reports_no_silent_node_to_the_node_that_it_lists_first():
    cluster = filled_cluster()
    cluster.crash_manager()
    cluster.nodes["server1"].pause()
    client = Newcomer(cluster, "new", ["server1", "server2"])
    assert read_all(cluster, client) is None
    cluster.nodes["server1"].resume()
    assert read_all(cluster, client) == ITEMS
    counters = cluster.nodes["server1"].core.state.counters
    assert (counters["malformed frames"], counters["forbidden frames"]) == (0, 0)


def test_timeout_names_the_manager_if_a_failed_replica_cannot_be_replaced():
    cluster = filled_cluster(shards=1)
    client = cluster.client("reader")
    assert read_all(cluster, client) == ITEMS
    cluster.crash_manager()
    cluster.crash_node(cluster.by_boot[cluster.map.shards[0].replicas[1]].name)
    cluster.until(lambda: read_all(cluster, client) is None)
    assert "no manager responds" in cluster.ask(client, operations.GET, ["key0"]).failure.text


def test_client_that_has_started_from_a_node_greets_the_manager_when_it_needs_a_map():
    cluster = filled_cluster()
    client = Newcomer(cluster, "new", ["server1"])
    assert read_all(cluster, client) == ITEMS
    assert client.core.liveness.lacks_welcome
    client.is_cut_off = False
    cluster.crash_node(cluster.by_boot[cluster.map.shards[0].primary].name)
    assert read_all(cluster, client) == ITEMS
    assert cluster.until(lambda: not client.core.liveness.lacks_welcome)
