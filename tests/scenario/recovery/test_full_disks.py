"""Tests that a full disk loses no acknowledged write, and that its nodes return by themselves (SAFETY 70, 71)."""

from __future__ import annotations

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.disk import Volume
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.protocol.waits import PREFIX, Poll
from zkv.core.shardmap import shard_of

KEYS = [f"key{number}" for number in range(12)]
OLD, NEW = dict.fromkeys(KEYS, "old"), dict.fromkeys(KEYS, "new")


class Cluster(ManagedCluster):
    has_drives = True

    def __init__(self, nodes, seed=1, **settings):
        super().__init__(seed, nodes=nodes, replicas=nodes, scatter_width=max(1, nodes - 1), **settings)
        self.form()
        self.writer = self.client()
        assert self.write(OLD) == {wire.OK}

    def fill(self, *names, reserve_bytes=0):
        """Put the nodes on one disk without free space, and return it."""
        volume = Volume(10**7, self.drives, names, reserve_bytes)
        self.volumes |= dict.fromkeys(names, volume)
        volume.fill()
        return volume

    def write(self, items, timeout_ms=5000.0):
        """Put the items, or delete a list of keys. Return the statuses, with None for a call that has failed."""
        op, values = (operations.PUT, list(items.values())) if isinstance(items, dict) else (operations.DELETE, None)
        call = self.ask(self.writer, op, list(items), values, timeout_ms)
        return {None if at in call.failures else status for at, status in enumerate(call.columns()[2])}

    def troubles(self):
        return [node.core.state.wal.disk.trouble for node in self.nodes.values()]

    def is_healthy(self):
        return self.manager.core.status()["health"] == "healthy" and not any(self.troubles())

    def restart(self, *names, adopts=False):
        """Stop everything, free the disks, start these nodes, and return the values of all keys."""
        self.stop_all()
        self.volumes.clear()
        self.start_manager()
        for name in names:
            self.start_node(name)
        if adopts:
            self.adopt_lost()
        assert self.until(self.served)
        return self.get(self.client("reader"), KEYS)


@pytest.mark.parametrize("nodes", [1, 3])
def test_rule_70_write_without_room_is_not_acknowledged_and_reads_continue(nodes):
    cluster = Cluster(nodes)
    cluster.fill(*cluster.nodes)
    assert cluster.write(KEYS[:6]) == {None}
    assert (cluster.write(KEYS[6:]), cluster.write(NEW)) == ({None}, {wire.NO_ROOM})
    assert cluster.get(cluster.writer, KEYS[6:]) == dict.fromkeys(KEYS[6:], "old")


def test_rule_70_unlogged_write_is_never_read_and_the_wal_stays_complete():
    cluster = Cluster(1)
    cluster.fill("server1")
    cluster.write(KEYS[:1])
    assert cluster.get(cluster.writer, KEYS[:1], 500.0) != {KEYS[0]: None}
    assert cluster.restart("server1") == OLD


@pytest.mark.parametrize("nodes", [1, 3])
def test_rule_70_write_that_waits_for_room_is_acknowledged_once_it_is_logged(nodes):
    cluster = Cluster(nodes)
    cluster.clock.after(1000.0, cluster.fill(*cluster.nodes).free)
    assert cluster.write(KEYS) == {wire.OK}
    assert cluster.restart(*cluster.nodes) == dict.fromkeys(KEYS)


@pytest.mark.parametrize("size", [10, 300_000, 2_000_000])
@pytest.mark.parametrize("name", ["server1", "server2"])  # one is the key's primary, and the other its backup
def test_rule_70_one_full_disk_delays_a_write_only_until_the_handover(name, size):
    cluster = Cluster(2, suspect_ms=20_000, dead_ms=60_000)
    cluster.fill(name)
    assert cluster.write({KEYS[0]: bytes(size)}, 10_000.0) <= {wire.OK, wire.NO_ROOM}
    cluster.advance(3000.0)
    assert cluster.write(dict.fromkeys(KEYS[:4], bytes(size)), 10_000.0) == {wire.OK}


def test_wal_that_has_missed_maps_while_it_was_paused_is_not_taken_for_a_backup():
    cluster = Cluster(2)
    cluster.fill("server1")
    cluster.crash_node("server2")
    cluster.advance(2000.0)
    assert {len(shard.replicas) for shard in cluster.map.shards} == {1}
    assert cluster.troubles()[0] == "paused"
    cluster.crash_node("server1")
    cluster.volumes.clear()
    cluster.start_node("server1")
    assert cluster.until(cluster.served)
    assert cluster.get(cluster.client("reader"), KEYS) == OLD


def with_suspended_node(seed=1, nodes=2):
    """Return a cluster in which server1 has missed a delete of the first key and new values of the others."""
    cluster = Cluster(nodes, seed)
    volume = cluster.fill("server1")
    cluster.advance(3000.0)
    assert cluster.write(NEW) == cluster.write(KEYS[:1]) == {wire.OK}
    assert cluster.troubles()[0] == "paused"
    assert {len(shard.replicas) for shard in cluster.map.shards} == {nodes - 1}
    return cluster, volume


@pytest.mark.parametrize("nodes", [2, 3])
def test_rule_70_suspended_node_gets_its_shards_back_when_its_disk_has_room(nodes):
    cluster, volume = with_suspended_node(nodes=nodes)
    node = cluster.nodes["server1"]
    volume.free()
    assert cluster.until(lambda: cluster.is_healthy() and node.core.primary.active)
    assert cluster.restart("server1") == NEW | {KEYS[0]: None}


def test_rule_70_suspended_node_gets_no_shard_while_its_disk_is_nearly_full():
    cluster, volume = with_suspended_node()
    volume.free()
    volume.fill(leave_bytes=4000)
    assert cluster.until(lambda: cluster.troubles() == ["full", ""])
    version = cluster.map.version
    cluster.advance(10_000.0)
    assert (cluster.troubles(), cluster.map.version) == (["full", ""], version)


@pytest.mark.parametrize("seed", range(2))
def test_rule_70_cluster_that_stops_with_a_suspended_node_needs_no_operator(seed):
    cluster, _ = with_suspended_node(seed)
    assert cluster.restart("server1", "server2") == NEW | {KEYS[0]: None}


def test_rule_70_suspended_node_keeps_its_copies_for_an_adoption():
    cluster, _ = with_suspended_node()
    cluster.crash_node("server2")
    assert cluster.restart("server1", adopts=True) == OLD


def test_rule_70_restarted_manager_suspends_the_node_again():
    cluster, _ = with_suspended_node()
    cluster.crash_manager()
    cluster.start_manager()
    cluster.advance(5000.0)
    assert cluster.write(OLD) == {wire.OK}
    assert {(len(shard.replicas), shard.learners) for shard in cluster.map.shards} == {(1, ())}


def test_rule_71_shared_disk_that_fills_moves_no_shard():
    cluster = Cluster(3)
    assert cluster.until(cluster.is_healthy)
    version, volume = cluster.map.version, cluster.fill(*cluster.nodes, reserve_bytes=50_000)
    assert (cluster.write(NEW), cluster.write(KEYS[:1])) == ({wire.NO_ROOM}, {wire.OK})
    cluster.advance(5000.0)
    volume.free()
    cluster.advance(5000.0)
    assert (cluster.write(NEW), cluster.map.version) == ({wire.OK}, version)


def test_rule_71_backfill_waits_for_room_on_the_learner():
    cluster = Cluster(2)
    cluster.crash_node("server2")
    del cluster.drives["server2"]
    many = {f"large{number}": "x" * 10_000 for number in range(300)}
    assert cluster.write(many) == {wire.OK}
    volume = cluster.fill("server2", reserve_bytes=1_000_000)
    learner = cluster.start_node("server2")
    learner.wal._room = lambda: volume.room("server2")._replace(backfill_bytes=0)
    cluster.advance(5000.0)
    assert learner.drive.size() < 500_000
    assert cluster.troubles() == ["", "full"]
    del learner.wal._room
    volume.free()
    assert cluster.until(cluster.is_healthy)


def test_rule_71_stale_copy_is_kept_on_a_full_disk_while_no_replica_is_up():
    cluster = Cluster(2)
    cluster.crash_node("server1")
    assert cluster.write(NEW) == {wire.OK}
    cluster.nodes["server2"].pause()  # the map still lists it as up
    cluster.fill("server1", reserve_bytes=50_000)
    stale = cluster.start_node("server1").core.state.storage.stale
    cluster.advance(10_000.0)
    assert len(stale.copies) == 4


def test_rule_70_paused_node_is_not_suspended_in_favour_of_a_full_one():
    cluster = Cluster(2)
    cluster.fill("server1")
    cluster.fill("server2", reserve_bytes=500)
    assert cluster.write(KEYS[:1]) == {None}
    assert cluster.troubles() == ["paused", "full"]
    assert cluster.get(cluster.writer, KEYS[1:]) == dict.fromkeys(KEYS[1:], "old")


@pytest.mark.parametrize("read", [operations.GET, operations.EXISTS, operations.TTL])
def test_reads_beside_a_refused_write_get_their_own_results(read):
    cluster = Cluster(1)
    expected = cluster.ask(cluster.writer, read, [KEYS[2]]).columns()[1][0]
    cluster.fill("server1")
    cluster.write(KEYS[:1])
    call = cluster.ask(cluster.writer, bytes((read, operations.PUT, read)), [KEYS[2]] * 3, [None, "new", None])
    _, values, statuses, _ = call.columns()
    assert (call.failures, list(statuses), values[::2]) == ({}, [wire.OK, wire.NO_ROOM, wire.OK], [expected] * 2)


def test_rule_70_waiting_watch_does_not_pass_an_unlogged_write():
    cluster, shards = Cluster(1), [shard_of(KEYS[0], 4)]
    watcher = cluster.client("watcher")

    def watch(token):
        call = Call(
            operations.WATCH, ["other"], None, watcher.now_ms(), watcher.now_ms() + 3000, 0, [token], shards=shards
        )
        watcher.core.submit(call)
        watcher.wake_in(0.0)
        cluster.advance(50)
        return call

    [token] = watch(wire.NOW).columns()[0]
    waiting = watch(token)
    cluster.fill("server1")
    cluster.write(KEYS[:1])
    assert (waiting.failures, list(waiting.columns()[0])) == ({}, [token])


def test_rule_70_unfinished_round_of_shared_waits_delivers_no_unlogged_write(monkeypatch):
    monkeypatch.setattr("zkv.core.node.waits.watch.STEP_WORK", 1)
    cluster, shard = Cluster(1), shard_of(KEYS[0], 4)
    watcher, node = cluster.client("watcher"), cluster.nodes["server1"].core
    tokens = wire.pack_u64([node.state.storage.store.positions[shard]])
    poll = Poll(node.boot, 1, 1, 1000, [[name, PREFIX, "", wire.pack_u16([shard]), tokens] for name in range(4)], [])
    call = Call(operations.POLL, [""], [wire.pack(poll)], watcher.now_ms(), watcher.now_ms() + 3000, shards=[shard])
    watcher.core.submit(call)
    watcher.wake_in(0.0)
    cluster.advance(50)
    assert node.subscriptions.interests == 4
    cluster.fill("server1")
    cluster.write(KEYS[:1])
    _, [result], [status], _ = call.columns()
    assert status == wire.OK
    assert KEYS[0].encode() not in wire.pack(result)
