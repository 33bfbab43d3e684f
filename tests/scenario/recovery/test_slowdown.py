"""The periodic work of a cluster slows down while its machine is overloaded, and only then (SAFETY 31)."""

from collections import Counter

from tests.scenario.managed_cluster import ManagedCluster
from zkv.core.client.liveness import SLOWDOWN_MS
from zkv.core.manager import pace
from zkv.core.manager.membership import delays
from zkv.core.protocol import wire
from zkv.core.shardmap import DOWN

GAP_MS = 250.0
ITEMS = {f"key{number}": b"value" for number in range(20)}


class CountingCluster(ManagedCluster):
    """A cluster with one client, which counts the frames of its nodes and of that client by kind."""

    def __init__(self):
        self.sent = Counter()
        super().__init__(nodes=3, replicas=3, shards=3)
        self.form()
        self.writer = self.client()
        self.put(self.writer, ITEMS)
        self.advance(500)

    def from_node(self, process, address, frame):
        self.sent[frame[wire.KIND_OFFSET]] += 1
        super().from_node(process, address, frame)

    def from_client(self, process, address, frame):
        self.sent["client", frame[wire.KIND_OFFSET]] += 1
        super().from_client(process, address, frame)

    def overload(self):
        self.slow_machine.gap_ms = GAP_MS
        self.advance(5000)
        self.sent.clear()

    @property
    def slowdowns(self):
        return {process.core.slowdown for process in self.nodes.values()}

    @property
    def link(self):
        return self.nodes["server1"].pid, self.nodes["server2"].pid

    def failover_ms(self):
        """Pause a node, and return how long the manager takes to mark it down."""
        self.put(self.writer, ITEMS, timeout_ms=20_000)
        node = self.nodes["server1"]
        node.pause()
        began_ms = self.clock.now_ms
        assert self.until(lambda: self.map.members[node.boot].state == DOWN, limit_ms=120_000)
        return self.clock.now_ms - began_ms


def test_overloaded_cluster_sends_few_heartbeats_and_lease_requests():
    cluster = CountingCluster()
    version = cluster.map.version
    cluster.overload()
    seconds = 30
    cluster.advance(1000 * seconds)
    assert cluster.sent[wire.HEARTBEAT] <= 3 * seconds
    assert cluster.sent[wire.LEASE] <= 3 * 2 * 2
    assert not any(process.core.stall_monitor.stalls for process in cluster.nodes.values())
    assert cluster.sent[wire.ACCUSE] == cluster.sent[wire.JOIN] == 0
    assert cluster.map.version == version


def test_client_of_an_overloaded_cluster_sends_each_request_once():
    cluster = CountingCluster()
    cluster.overload()
    cluster.put(cluster.writer, ITEMS)
    assert cluster.get(cluster.writer, list(ITEMS)) == ITEMS
    assert cluster.sent["client", wire.REQUEST] == 2 * 3
    assert cluster.sent["client", wire.HELLO] == cluster.sent["client", wire.MAP_PULL] == 0


def test_new_client_learns_the_slowdown_without_a_beacon():
    cluster = CountingCluster()
    cluster.overload()
    newcomer = cluster.client("client2")
    newcomer.subscribed = False
    assert cluster.get(newcomer, list(ITEMS)) == ITEMS
    assert newcomer.core.state.slowdown == pace.SLOWDOWN


def test_write_across_a_partition_succeeds_on_an_overloaded_machine():
    cluster = CountingCluster()
    cluster.overload()
    cluster.network.partition(cluster.link, hold=False)
    cluster.put(cluster.writer, ITEMS, timeout_ms=60_000)


def test_lost_lease_request_of_a_resting_node_separates_no_nodes():
    cluster = CountingCluster()
    version = cluster.map.version
    cluster.overload()
    cluster.network.partition(cluster.link, hold=False)
    assert cluster.until(lambda: cluster.sent[wire.LEASE] >= 3 * 2, limit_ms=120_000)
    cluster.network.heal()
    cluster.advance(60_000)
    assert cluster.map.version == version
    assert cluster.sent[wire.ACCUSE] == 0


def test_read_without_a_lease_does_not_wait_for_the_next_renewal():
    cluster = CountingCluster()
    cluster.overload()
    cluster.slow_machine.gap_ms = 0.0
    for _ in range(25):
        cluster.advance(100)
        assert cluster.slowdowns == {pace.SLOWDOWN}
        assert cluster.get(cluster.writer, list(ITEMS), timeout_ms=250) == ITEMS


def test_node_that_hangs_on_an_overloaded_machine_is_marked_down():
    cluster = CountingCluster()
    cluster.overload()
    assert cluster.failover_ms() < 2 * pace.SLOWDOWN * cluster.settings.dead_ms


def test_slowdown_and_margin_together_delay_a_failover_by_a_bounded_factor():
    cluster = CountingCluster()
    cluster.overload()
    node = cluster.nodes["server1"]
    for pause_ms in (4000, 4000, 12_000, 12_000):
        node.pause()
        cluster.advance(pause_ms)
        node.resume()
        cluster.advance(2000)
    assert cluster.map.members[node.boot].state != DOWN
    slowed_ms = pace.SLOWDOWN * cluster.settings.dead_ms
    assert 2 * slowed_ms < cluster.failover_ms() <= delays.LIMIT_FACTOR * slowed_ms


def test_node_that_pauses_for_a_few_heartbeats_of_a_slowdown_keeps_its_place():
    cluster = CountingCluster()
    version = cluster.map.version
    for _ in range(pace.LATE_BEACONS):
        cluster.manager.pause()
        cluster.advance(160)
        cluster.manager.resume()
        cluster.advance(10)
    assert cluster.slowdowns == {pace.SLOWDOWN}
    cluster.nodes["server1"].pause()
    for _ in range(50):
        cluster.manager.wake_in(0.0)  # as in a large cluster, whose frames make it step often
        cluster.advance(50)
        assert not cluster.manager.core.roster.is_unstable
    cluster.nodes["server1"].resume()
    cluster.advance(10_000)
    assert cluster.map.version == version


def test_slowdown_ends_with_the_overload_and_marks_no_node_down():
    cluster = CountingCluster()
    version = cluster.map.version
    cluster.overload()
    cluster.slow_machine.gap_ms = 0.0
    cluster.advance(pace.CALM_MS + 3000)
    assert cluster.slowdowns == {1}
    assert cluster.map.version == version


def test_pauses_of_the_manager_cause_no_slowdown():
    cluster = CountingCluster()
    for _ in range(5):
        cluster.manager.pause()
        cluster.advance(500)
        cluster.manager.resume()
        cluster.advance(50)
        assert cluster.slowdowns == {1}
        cluster.advance(500)


def test_nodes_and_clients_end_the_slowdown_when_the_manager_is_gone():
    cluster = CountingCluster()
    cluster.overload()
    assert cluster.writer.core.state.slowdown == pace.SLOWDOWN
    cluster.crash_manager()
    cluster.slow_machine.gap_ms = 0.0
    cluster.advance(15_000)
    cluster.nodes["server1"].pause()
    cluster.get(cluster.writer, list(ITEMS), timeout_ms=2 * SLOWDOWN_MS)
    assert cluster.writer.core.state.slowdown == 1
    assert cluster.slowdowns == {1}
