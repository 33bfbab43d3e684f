"""A client that has waited long for its first map does not take that wait for the length of the network's links."""

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.processes import MANAGER_PID, ClientProcess
from zkv.core import operations


def test_client_asks_for_a_newer_map_if_the_first_one_names_a_dead_node():
    cluster = ManagedCluster(nodes=2, shards=1)
    cluster.form()
    cluster.supervised = False
    client = cluster.processes["client1"] = ClientProcess(cluster, "client1", subscribed=False)
    cluster.network.partition((client.pid, MANAGER_PID), hold=True)
    assert cluster.ask(client, operations.GET, ["key"], timeout_ms=6000.0).failures
    cluster.network.heal()
    cluster.crash_node(cluster.map.name_of(cluster.map.shards[0].primary))
    cluster.put(client, {"key": 1}, timeout_ms=3000.0)
