"""An operator changes `min_in_sync` while a shard has only one replica (SAFETY 27)."""

from tests.scenario.managed_cluster import ManagedCluster
from zkv.core import operations


def test_last_of_three_replicas_accepts_writes_only_while_an_operator_allows_it():
    cluster = ManagedCluster(replicas=3)
    cluster.form()
    client = cluster.client()
    cluster.put(client, {"key": "old"})
    cluster.crash_node("server1")
    cluster.crash_node("server2")
    cluster.advance(3000)
    assert cluster.ask(client, operations.PUT, ["key"], ["refused"]).failures
    assert cluster.get(client, ["key"]) == {"key": "old"}

    cluster.send_admin("set", min_in_sync=1)
    cluster.put(client, {"key": "new"})

    cluster.send_admin("set", min_in_sync=0)
    cluster.advance(3000)
    assert cluster.ask(client, operations.PUT, ["key"], ["refused"]).failures
    assert cluster.get(client, ["key"]) == {"key": "new"}
