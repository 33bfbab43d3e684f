"""A node that has restarted with a lost shard gets it back, even if the JOIN that claims it is lost (SAFETY 35)."""

from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.recovery.clusters import NEW
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join, read


class WithDisks(ManagedCluster):
    has_drives = True


def lose_next_claim(cluster):
    """Drop the next JOIN in which a node claims shards. Return a list that receives this JOIN."""
    lost = []

    def intercept(kind, sender, receiver, message):
        if kind != wire.JOIN or lost:
            return False
        join = read(Join, message[1])
        if join.shards:
            lost.append(join)
        return bool(lost)

    cluster.interceptor = intercept
    return lost


def test_node_that_had_logged_no_map_repeats_its_lost_claim():
    cluster = WithDisks(replicas=1)
    cluster.form()
    cluster.crash_node("server1")
    cluster.drives["server1"].lose(1)  # only the first header remains
    lost = lose_next_claim(cluster)
    cluster.start_node("server1")
    assert cluster.until(lambda: lost)
    assert cluster.until(cluster.served)
    client = cluster.client()
    cluster.put(client, NEW)
    assert cluster.get(client, list(NEW)) == NEW
