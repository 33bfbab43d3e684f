"""A slow disk delays only writes, and nothing is shown or acknowledged before enough disks have it (SAFETY 34, 70)."""

from math import inf

import pytest

from tests.scenario.collection_calls import evaluation
from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.recovery.old_release import continue_without_wal
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Announcement, read
from zkv.core.shardmap import shard_of

OLD = {"key": "old", "other": "old"}


class Cluster(ManagedCluster):
    """One shard, with a replica on each node."""

    has_drives = True

    def __init__(self, nodes=3):
        super().__init__(nodes=nodes, replicas=nodes, shards=1, scatter_width=nodes - 1)
        self.form()
        self.writer, self.reader = self.client("writer"), self.client("reader")
        self.put(self.writer, OLD)
        self.advance(500.0)
        self.replicas = [self.by_boot[boot] for boot in self.map.shards[0].replicas]

    def stall(self, nodes, duration_ms=inf):
        for node in nodes:
            node.drive.stalls_until_ms = self.clock.now_ms + duration_ms

    def begin_put(self, **options):
        return self.begin(self.writer, operations.PUT, "key", "new", **options)

    def begin(self, client, op, key, value, **options):
        now_ms = client.now_ms()
        call = Call(op, [key], [value], now_ms, now_ms + 20_000, **options)
        client.core.submit(call)
        client.wake_in(0.0)
        return call

    def shows_new_value(self):
        return self.get(self.reader, ["key"], 100.0) == {"key": "new"}


@pytest.mark.parametrize("stalls_writes", [False, True])
@pytest.mark.parametrize("nodes", [1, 3])
def test_rule_34_stall_of_all_disks_delays_only_the_write(nodes, stalls_writes):
    cluster = Cluster(nodes)
    version = cluster.map.version
    for node in cluster.replicas:
        node.drive.stalls_writes = stalls_writes
    cluster.stall(cluster.replicas, 10_000.0)
    call = cluster.begin_put()
    for _ in range(15):
        cluster.advance(500.0)
        assert cluster.get(cluster.reader, ["other"], 100.0) == {"other": "old"}
        assert not cluster.shows_new_value()
        assert not call.done
    assert cluster.until(lambda: call.done)
    assert (call.failures, cluster.shows_new_value(), cluster.map.version) == ({}, True, version)


def test_rule_34_read_of_a_collection_waits_only_for_the_writes_of_that_collection():
    cluster = Cluster()
    cluster.stall(cluster.replicas, 1000.0)
    cluster.begin(cluster.writer, operations.COLLECTION, "written", wire.pack(("set.add", [wire.pack("a")])))
    cluster.advance(50.0)
    page = evaluation(("set.page", b""))
    written = cluster.begin(cluster.reader, operations.EVALUATE, "written", page)
    idle = cluster.begin(cluster.client("third"), operations.EVALUATE, "idle", page)
    cluster.advance(500.0)
    assert (written.done, idle.done, idle.failures) == (False, True, {})
    assert cluster.until(lambda: written.done)


@pytest.mark.parametrize("stalled", [0, 1], ids=["primary", "backup"])
def test_rule_34_write_waits_for_the_sync_of_each_replica(stalled):
    cluster = Cluster()
    cluster.stall([cluster.replicas[stalled]], 200.0)
    call = cluster.begin_put()
    cluster.advance(150.0)
    assert not call.done
    cluster.advance(100.0)
    assert (call.done, call.failures) == (True, {})


@pytest.mark.parametrize("stalled", [0, 1], ids=["primary", "backup"])
def test_rule_34_early_acknowledgement_waits_only_for_the_sync_of_the_primary(stalled):
    cluster = Cluster()
    cluster.stall([cluster.replicas[stalled]], 200.0)
    call = cluster.begin_put(ack=wire.ACK_LEVELS["primary"])
    cluster.advance(150.0)
    assert call.done == bool(stalled)
    cluster.advance(100.0)
    assert (call.done, call.failures) == (True, {})


def test_rule_34_takeover_waits_for_the_sync_of_the_new_primary():
    cluster = Cluster(2)
    primary, backup = cluster.replicas
    cluster.stall([backup], 3000.0)
    cluster.begin_put()
    cluster.advance(5.0)
    cluster.crash_node(primary.name)
    cluster.advance(2500.0)
    assert cluster.map.shards[0].replicas == (backup.boot,)
    assert not cluster.shows_new_value()
    assert cluster.until(cluster.served)
    assert cluster.shows_new_value()


@pytest.mark.parametrize("hung", [0, 1], ids=["primary", "backup"])
def test_rule_70_node_whose_disk_stays_hung_is_suspended_and_returns(hung):
    cluster = Cluster()
    node = cluster.replicas[hung]
    cluster.stall([node])
    call = cluster.begin_put()
    cluster.advance(5000.0)
    assert (call.done, call.failures) == (True, {})
    assert node.boot not in cluster.map.shards[0].replicas
    cluster.stall([node], 0.0)
    assert cluster.until(lambda: cluster.manager.core.status()["health"] == "healthy")
    assert node.boot in cluster.map.shards[0].replicas


def test_rule_70_hung_disk_that_idle_nodes_share_moves_nothing():
    class Large(ManagedCluster):
        has_drives = True

    cluster = Large(nodes=6, replicas=3, shards=24, scatter_width=5)
    cluster.form()
    writer = cluster.client("writer")
    cluster.put(writer, OLD)
    cluster.advance(3000.0)
    version = cluster.map.version
    for drive in cluster.drives.values():
        drive.stalls_until_ms = cluster.clock.now_ms + 8000.0
    call = cluster.ask(writer, operations.PUT, ["key"], ["new"], 20_000.0)
    cluster.advance(5000.0)
    hung = {int(event.data["boot"], 16) for event in cluster.manager.core.log.of_kinds(["disk"])}
    assert cluster.map.version == version
    assert (call.failures, hung) == ({}, set(cluster.map.shards[shard_of("key", 24)].replicas))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("nodes", [1, 3])
def test_rule_70_write_whose_syncs_have_all_failed_is_not_shown_before_a_restart(nodes, seed):
    cluster = Cluster(nodes)
    cluster.disk_rng.seed(seed)
    cluster.stall(cluster.replicas, 50.0)
    call = cluster.begin_put()
    cluster.advance(10.0)
    for node in cluster.replicas:
        node.drive.is_failing = True
    for _ in range(10):
        cluster.advance(300.0)
        assert not cluster.shows_new_value()
    assert (cluster.counters["failed syncs"], cluster.alive()) == (nodes, set())
    assert not call.done or call.failures[0].unknown
    for node in cluster.replicas:
        node.drive.is_failing = False
    assert cluster.until(cluster.served)
    assert cluster.get(cluster.reader, ["other"]) == {"other": "old"}


def test_rule_70_write_on_one_of_three_disks_is_not_acknowledged_and_reads_continue():
    cluster = Cluster()
    _, *backups = cluster.replicas
    call = cluster.begin_put()
    for node in backups:
        continue_without_wal(node)
    cluster.advance(1000.0)
    assert not call.done
    assert not cluster.ask(cluster.reader, operations.PUT, ["other"], ["new"]).failures[0].unknown
    assert cluster.get(cluster.reader, ["other"]) == {"other": "old"}


def test_rule_70_primary_does_not_count_a_backup_that_knows_a_newer_map():
    """The backups of zkv 0.8 learn that they have no disks, and acknowledge the batch. The primary gets no map."""
    cluster = Cluster()
    primary, *backups = cluster.replicas
    cluster.interceptor = lambda kind, _, receiver, __: receiver is primary and kind in (wire.MAP, wire.MAP_DELTA)
    call = cluster.begin_put()
    for node in backups:
        continue_without_wal(node)
    cluster.advance(500.0)
    assert all(node.core.wal.is_disqualified for node in backups)
    assert not call.done


def test_rule_57_node_confirms_users_only_when_it_has_stored_them():
    cluster = Cluster(1)
    [node] = cluster.replicas
    node.core.wal.on_users_stored(1)
    node.core.users.announce = lambda now_ms: 2

    def announced():
        node.core.manager_link.announcer.announce(node.core.state, ())
        [(to, frame)] = node.core.state.outbox.take()
        assert to == MANAGER
        return read(Announcement, frame).users

    assert announced() == 1
    node.core.wal.on_users_stored(2)
    assert announced() == 2
