"""Tests of managers whose state is stale or missing, and of nodes that reach another cluster's manager."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.processes import MANAGER_PID, ClientProcess, ManagerProcess, SimulatedProcess
from tests.support.wording import check_wording
from zkv.core.epochs import COUNTER_RENEW_AT
from zkv.core.manager.effects import Persist, Send, StoredState, apply_persist
from zkv.core.manager.membership.foreign_nodes import CLAIM_MS
from zkv.core.manager.state.map_recovery import NEWER_MAP_SILENCE_MS, NEWER_MAP_WAIT_MS, MapRecovery
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.shardmap import DEAD, DOWN, TIMELINE_GAP, UP, Delta, Member, Shard, ShardMap

KEYS = {f"key{number}": number for number in range(40)}


def _town(**settings: Any) -> tuple[ManagedCluster, ClientProcess]:
    managed = ManagedCluster(**settings)
    managed.form()
    client = managed.client()
    managed.put(client, KEYS)
    return managed, client


def _survives_a_death(managed: ManagedCluster, client: ClientProcess, name: str) -> None:
    """Crash a node, and assert that the manager fails over its shards and restores their replica count."""
    managed.crash_node(name)
    assert managed.until(
        lambda: managed.served() and all(len(shard.replicas) == 2 for shard in managed.durable.map.shards)
    )
    assert managed.get(client, list(KEYS)) == KEYS


def test_restored_manager_recovers_after_all_nodes_were_replaced() -> None:
    managed, client = _town()
    copy = managed.durable  # a saved copy of the manager's state
    for name in ("server4", "server5", "server6"):
        managed.start_node(name)
    managed.advance(1000)
    for name in ("server1", "server2", "server3"):
        managed.send_admin("drain", name=name, force=False)
        assert managed.until(lambda name=name: name not in managed.alive())
    managed.restore_manager(copy)
    managed.advance(3000)
    assert managed.alive() == {"server4", "server5", "server6"}
    assert managed.get(client, list(KEYS)) == KEYS
    _survives_a_death(managed, client, "server4")


@pytest.mark.parametrize("late_ms", [2500.0, 13_000.0])
def test_restored_manager_recovers_when_current_nodes_respond_late(late_ms: float) -> None:
    """All nodes in the restored state are proven dead, and the nodes that have the data do not respond at first."""
    managed, client = _town()
    copy = managed.durable
    for name in ("server4", "server5"):
        managed.start_node(name)
    managed.advance(1000)
    for name in ("server1", "server2", "server3"):
        managed.send_admin("drain", name=name, force=False)
        assert managed.until(lambda name=name: name not in managed.alive())
    managed.crash_manager()
    for name in ("server4", "server5"):
        managed.nodes[name].pause()
    managed.manager_state = copy
    managed.start_manager()
    managed.advance(late_ms)
    for name in ("server4", "server5"):
        managed.nodes[name].resume()
    managed.advance(3000)
    assert managed.alive() == {"server4", "server5"}
    assert managed.get(client, list(KEYS)) == KEYS
    managed.crash_manager()
    managed.start_manager()
    managed.advance(3000)
    assert managed.alive() == {"server4", "server5"}
    assert managed.get(client, list(KEYS)) == KEYS


def test_recovered_map_skips_past_known_versions_and_epochs() -> None:
    managed, client = _town()
    copy = managed.durable
    managed.start_node("server4")
    managed.advance(5000)  # rebalancing onto the new node changes the map several times
    known = managed.durable.map
    managed.restore_manager(copy, down_ms=200.0)
    managed.advance(1000)
    assert managed.durable.map.fork_version == known.version
    assert managed.durable.map.version >= known.version + TIMELINE_GAP
    for before, after in zip(known.shards, managed.durable.map.shards, strict=True):
        assert after.epoch > before.epoch + 100
        assert after.replicas == before.replicas
    _survives_a_death(managed, client, "server2")


def test_manager_without_state_adopts_running_cluster() -> None:
    """This happens when the volume with the state is not mounted."""
    managed, client = _town(nodes=4)
    cluster = managed.durable.map.cluster
    managed.cluster += 1  # a new manager generates a new cluster id
    managed.restore_manager(None)
    managed.advance(3000)
    assert managed.alive() == {"server1", "server2", "server3", "server4"}
    assert managed.durable.map.cluster == cluster
    assert managed.get(client, list(KEYS)) == KEYS
    _survives_a_death(managed, client, "server2")


def test_manager_without_state_learns_map_from_non_member() -> None:
    """A node receives the map from a manager that crashes before admitting it.

    The next manager has no state, and at first hears only from this node. It can use the node's map because the node
    also sends the cluster's settings.
    """
    managed, client = _town()
    members = list(managed.nodes.values())
    managed.crash_manager()
    members[0].pause()  # the manager waits for this member before it changes anything
    managed.start_manager()
    newcomer = managed.start_node("server4")
    assert managed.until(lambda: newcomer.core.map.version > 0)
    for member in members[1:]:
        member.pause()
    managed.advance(20)  # let their frames in flight reach the current manager, not the next one
    before = managed.durable
    assert newcomer.boot not in before.map.members
    managed.cluster += 1  # a new manager generates a new cluster id
    managed.restore_manager(None)
    assert managed.until(lambda: managed.manager.core.map.version > 0, 2000.0)
    assert (managed.durable.cluster, managed.durable.settings) == (before.cluster, before.settings)
    for member in members:
        member.resume()
    managed.advance(3000)
    assert managed.get(client, list(KEYS)) == KEYS


@pytest.mark.parametrize("has_old_state", [False, True], ids=["no state", "old state"])
def test_manager_repeats_its_request_for_a_newer_map_that_only_a_new_member_has(has_old_state: bool) -> None:
    """The node sends one JOIN, because it is a member in its own map. The request in reply to that is lost."""
    managed, client = _town()
    old, members = managed.durable, list(managed.nodes.values())
    for member in members:
        managed.network.partition((MANAGER_PID, member.pid), hold=False)
    newcomer = managed.start_node("server4")
    for member in members:
        managed.network.partition((newcomer.pid, member.pid), hold=False)
    assert managed.until(lambda: newcomer.boot in newcomer.core.map.members)
    managed.cluster += 1
    managed.restore_manager(old if has_old_state else None, down_ms=20.0)
    for member in members:
        managed.network.partition((newcomer.pid, member.pid), hold=False)
        managed.network.partition((member.pid, newcomer.pid), hold=False)
    managed.interceptor = lambda kind, _, receiver, __: kind == wire.MAP_PULL and receiver is newcomer
    managed.advance(1500)
    assert managed.manager.core.map.version == old.map.version < newcomer.core.map.version
    managed.interceptor = None
    assert managed.until(lambda: newcomer.boot in managed.manager.core.map.members, 1500.0)
    managed.network.heal()
    _survives_a_death(managed, client, "server2")
    assert "server4" in managed.alive()


def test_nodes_keep_serving_while_foreign_manager_has_the_port() -> None:
    managed, client = _town()
    own = managed.durable
    other = ManagedCluster(seed=2)
    other.form()
    managed.restore_manager(other.manager_state)
    managed.advance(5000)
    assert managed.alive() == {"server1", "server2", "server3"}
    assert managed.get(client, list(KEYS)) == KEYS
    trouble = managed.nodes["server1"].core.manager_link.trouble
    check_wording(trouble)
    assert f"{own.map.cluster:016x}" in trouble
    assert f"{own.map.cluster:016x}" in str(managed.manager.core.log.after(0, 100))
    waiting = managed.manager.core.status()["visitors"]
    assert [(visitor["name"], visitor["cluster"]) for visitor in waiting] == [
        (name, f"{own.map.cluster:016x}") for name in ("server1", "server2", "server3")
    ]
    managed.restore_manager(own)
    managed.advance(2000)
    assert managed.nodes["server1"].core.manager_link.trouble is None
    assert managed.manager.core.status()["visitors"] == []
    assert managed.get(client, list(KEYS)) == KEYS


def test_down_member_that_saw_lost_change_rejoins() -> None:
    """Only this member saw the lost change, which merely marked it as up again. That must not keep it from
    rejoining.
    """
    managed, client = _town(nodes=2, replicas=1)
    silent, other = managed.nodes["server1"], managed.nodes["server2"]
    silent.pause()
    assert managed.until(lambda: managed.durable.map.members[silent.boot].state == DOWN)
    before = managed.durable
    managed.network.partition((MANAGER_PID, other.pid), hold=False)
    silent.resume()
    assert managed.until(lambda: silent.core.map.version > before.map.version)
    assert other.core.map.version == before.map.version
    silent.pause()
    managed.restore_manager(before)
    assert managed.until(lambda: managed.durable.map.version > before.map.version)
    silent.resume()
    assert managed.until(lambda: silent.core.map.version == managed.durable.map.version)
    assert silent.core.manager_link.trouble is None
    assert managed.get(client, list(KEYS)) == KEYS


def test_member_that_saw_lost_change_replicates_again() -> None:
    """Its peers remember the positions of its streams, so it must continue from those positions."""
    managed, client = _town()
    silent = managed.nodes["server1"]
    silent.pause()
    assert managed.until(lambda: managed.durable.map.members[silent.boot].state == DOWN)
    assert managed.until(lambda: all(len(shard.replicas) == 2 for shard in managed.durable.map.shards))
    before = managed.durable
    managed.network.partition((MANAGER_PID, managed.nodes["server2"].pid), hold=False)
    managed.network.partition((MANAGER_PID, managed.nodes["server3"].pid), hold=False)
    silent.resume()
    assert managed.until(lambda: silent.core.map.version > before.map.version)
    silent.pause()
    managed.restore_manager(before)
    assert managed.until(lambda: managed.durable.map.version > before.map.version)
    silent.resume()
    assert managed.until(lambda: silent.core.map.version == managed.durable.map.version)
    _survives_a_death(managed, client, "server2")
    for value in range(5):
        managed.put(client, dict.fromkeys(KEYS, value))
        for number, shard in enumerate(managed.durable.map.shards):
            first, other = (managed.by_boot[boot].core.state.storage.store.unpacked(number) for boot in shard.replicas)
            assert first == other, "every replica has all acknowledged writes"


def test_empty_node_returns_from_foreign_cluster() -> None:
    """The node started while another cluster's manager had the port, and adopted that cluster's map."""
    managed, client = _town()
    own = managed.durable
    other = ManagedCluster(seed=2)
    other.form()
    managed.restore_manager(other.manager_state)
    managed.start_node("server4")
    node = managed.nodes["server4"]
    assert managed.until(lambda: node.core.map.cluster == other.durable.map.cluster and node.core.map.version)
    managed.restore_manager(own)
    assert managed.until(lambda: node.boot in managed.durable.map.members)
    assert node.core.manager_link.trouble is None
    _survives_a_death(managed, client, "server2")


@pytest.mark.parametrize("stays_ms", [5000, 20_000])
def test_cluster_survives_foreign_manager_taking_empty_nodes(stays_ms: float) -> None:
    """Another cluster's manager has the port for a while, and most nodes hold no data.

    These nodes wait at first. If the foreign manager stays long enough they join its cluster, and the original manager
    must then recover without them.
    """
    managed, client = _town(nodes=5, replicas=2, shards=1)
    own = managed.durable
    idle = {process.boot for process in managed.nodes.values()} - set(own.map.shards[0].replicas)
    assert len(idle) == 3
    other = ManagedCluster(seed=2)
    other.form()
    managed.restore_manager(other.manager_state)
    managed.advance(stays_ms)
    strayed = {boot for boot in idle if managed.by_boot[boot].core.map.cluster != own.map.cluster}
    assert strayed == (idle if stays_ms > 10_000 else set())
    managed.restore_manager(own)
    for name in ("server6", "server7"):
        managed.start_node(name)
    assert managed.until(lambda: managed.manager.core.recovery.is_done)
    _survives_a_death(managed, client, managed.by_boot[own.map.shards[0].primary].name)


def test_manager_without_state_does_not_choose_between_clusters() -> None:
    managed, client = _town()
    managed.crash_manager()
    managed.manager_state, managed.cluster = None, managed.cluster + 1
    manager = managed.start_manager()
    body = {"name": "server9", "endpoint": "tcp://server9:1", "member": True, "settings": managed.settings.to_wire()}
    for cluster in (7, 8):
        manager.receive(b"server9", wire.encode(wire.JOIN, cluster, 2**40, 0, 1, body))
    managed.advance(3000.0)
    assert manager.core.map.version == 0
    assert all(f"{cluster:016x}" in manager.core.status()["recovery"] for cluster in (7, 8))
    assert managed.get(client, list(KEYS)) == KEYS


def test_manager_without_state_forms_no_cluster_beside_live_data() -> None:
    """The state is lost, and as many empty nodes join as a new cluster would need."""
    managed, client = _town()
    managed.cluster += 1
    managed.crash_manager()
    managed.manager_state = None
    managed.start_manager()
    for number in (4, 5, 6):
        managed.start_node(f"server{number}")
    managed.advance(3000)
    assert managed.get(client, list(KEYS)) == KEYS
    assert len([member for member in managed.durable.map.members.values() if member.state == UP]) == 6


def test_restarted_manager_without_state_forms_no_cluster_beside_live_data() -> None:
    """The first start leaves a state without a map.

    The second start must not form a new cluster from it, even though all nodes with data are briefly unreachable.
    """
    managed, client = _town()
    managed.crash_manager()
    managed.manager_state, managed.cluster = None, managed.cluster + 1
    links = [(process.pid, MANAGER_PID) for process in managed.nodes.values()]
    for link in links:
        managed.network.partition(link, hold=True)
    managed.start_manager()
    managed.advance(100.0)
    managed.crash_manager()
    managed.start_manager()
    for number in (4, 5, 6):
        managed.start_node(f"server{number}")
    managed.advance(700.0)
    assert not managed.durable.map.version
    managed.network.heal(links)
    managed.advance(3000.0)
    assert managed.get(client, list(KEYS)) == KEYS


def test_lost_last_change_is_recovered_when_new_node_joins_first() -> None:
    """The manager's machine loses power, and the state loses its last change.

    Either the disk had not written the change, or a snapshot was restored. A node on the same machine starts together
    with the manager, and joins before the other nodes have reconnected.
    """
    managed, client = _town(shards=1)
    first = managed.durable.map.shards[0].replicas
    managed.send_admin("drain", name=managed.by_boot[first[1]].name, force=False)
    assert managed.until(lambda: first[1] not in managed.durable.map.shards[0].replicas), (
        "the drain did not move the replica"
    )
    managed.advance(15.0)  # the broadcast arrives
    known = managed.durable.map
    managed.crash_manager()
    managed.manager_state = [disk for disk in managed.state_history if disk.map.version == known.version - 1][-1]
    for pid in [process.pid for process in managed.nodes.values() if process.alive]:  # reconnecting takes up to 1 s
        managed.network.partition((pid, MANAGER_PID), hold=True)
    managed.advance(300.0)
    managed.start_manager()
    managed.start_node("server9")
    managed.advance(100.0)
    managed.network.heal()
    managed.advance(3000.0)
    assert managed.get(client, list(KEYS)) == KEYS
    managed.crash_node(managed.by_boot[known.shards[0].primary].name)
    managed.advance(3000.0)
    assert managed.get(client, list(KEYS)) == KEYS, "the surviving in-sync replica was not found"


def test_queued_heartbeats_do_not_confirm_stale_map() -> None:
    """Heartbeats from before the lost change are still queued in the links, and carry an older map version."""
    managed, client = _town()
    before = managed.durable
    for process in managed.nodes.values():
        managed.network.partition((process.pid, MANAGER_PID), hold=True)
    managed.advance(150.0)
    managed.manager.core.roster.drain(managed.nodes["server2"].boot, True)
    assert managed.until(lambda: managed.nodes["server1"].core.map.version > before.map.version)
    known = managed.durable.map.version
    managed.crash_manager()
    managed.manager_state = before
    managed.start_manager()
    managed.network.heal()
    managed.advance(3000.0)
    assert managed.durable.map.fork_version == known
    assert managed.get(client, list(KEYS)) == KEYS


def test_map_does_not_change_until_enough_members_respond() -> None:
    managed, client = _town(nodes=3)
    managed.supervised = False
    managed.crash_manager()
    silent = ["server2", "server3"]
    for name in silent:
        managed.nodes[name].pause()
    manager = managed.start_manager()
    version = managed.durable.map.version
    managed.advance(10_000.0)
    assert managed.durable.map.version == version
    story = manager.core.status()["recovery"]
    assert re.findall(r"\b\d+\b", story) == ["1", "3"], "one of three members has responded"
    assert all(name in story for name in silent)
    assert "declare-dead" in story
    managed.nodes["server2"].resume()
    assert managed.until(lambda: managed.durable.map.version > version, 3000.0)
    assert manager.core.status()["recovery"] is None
    assert managed.until(managed.served)
    assert managed.get(client, list(KEYS)) == KEYS


def test_node_wrongly_declared_dead_is_readmitted() -> None:
    """The node has the only replica of some shards, so no other node can serve them."""
    managed, client = _town(replicas=1, scatter_width=0)
    node = managed.nodes["server2"]
    managed.manager.core.roster.mark_dead(node.boot, "a false report")
    managed.manager.wake_in(0.0)
    assert managed.until(lambda: managed.durable.map.members[node.boot].state == DEAD)
    assert managed.until(lambda: managed.durable.map.members[node.boot].state == UP)
    assert managed.until(managed.served)
    assert managed.get(client, list(KEYS)) == KEYS


class _StrayManager(ManagerProcess):
    """A second manager that runs on a copy of the state, at an address that no node uses."""

    def __init__(self, world: ManagedCluster, copy: StoredState) -> None:
        former, world.manager_state = world.manager_state, copy
        super().__init__(world)
        world.manager_state = former
        self.pid, self.copy = "stray", copy

    def step(self) -> None:
        frames = [(source if isinstance(source, bytes) else b"", frame) for source, frame in self.drain()]
        for effect in self.core.step(frames, self.now_ms(), [], self.wall_ms):
            if isinstance(effect, Persist):
                self.copy = apply_persist(self.copy, effect)
            elif isinstance(effect, Send):
                self.sim.network.send(self.pid, effect.route.decode(), (MANAGER, effect.frame))
        self.wake_at(self.core.next_wake_ms)


class _StrayClient(ClientProcess):
    """A client that was given the address of the stray manager."""


class _Towns(ManagedCluster):
    def _send_to_peer(self, process: SimulatedProcess, address: int, frame: bytes) -> None:
        if address == MANAGER and isinstance(process, _StrayClient):
            self.network.send(process.pid, "stray", (process.pid.encode(), frame))
        else:
            super()._send_to_peer(process, address, frame)


def test_manager_on_copied_state_does_not_disturb_cluster() -> None:
    """An operator starts a manager on a copy of the state to inspect it, and reads one key through it."""
    managed = _Towns()
    managed.form()
    client = managed.client()
    managed.put(client, KEYS)
    stray = _StrayManager(managed, managed.durable)
    managed.processes["stray"] = stray
    managed.advance(8000.0)  # the stray manager receives no heartbeats, so all members appear down
    assert stray.copy.map == managed.durable.map
    curious = _StrayClient(managed, "curious", subscribed=False)
    managed.processes["curious"] = curious
    assert managed.get(curious, ["key1"], 1000.0) == {"key1": 1}
    managed.crash_node("server2")
    managed.advance(3000.0)
    assert managed.get(client, list(KEYS)) == KEYS


def test_node_forgets_cluster_time_when_it_leaves_cluster() -> None:
    """A manager with no state and a wrong wall clock admits a new node before it hears from the members.

    The next manager adopts the latest cluster time that any node reports. If the node had kept the wrong time, all keys
    with a time to live would expire at once.
    """
    managed, _ = _town()
    own = managed.durable
    managed.cluster += 1
    managed.restore_manager(None).wall_ms += 10**7
    for process in list(managed.nodes.values()):
        managed.network.partition((process.pid, MANAGER_PID), hold=False)
    managed.start_node("server4")
    managed.advance(CLAIM_MS + 1000.0)
    assert managed.nodes["server4"].core.state.cluster_ms, "the node was not admitted"
    managed.restore_manager(own)
    managed.advance(2000.0)
    times = [process.core.state.clock.at(process.now_ms()) for process in managed.nodes.values()]
    assert max(times) - min(times) < 1000, times


def test_node_returns_from_rival_manager_while_map_keeps_changing() -> None:
    """For a while, the manager's address leads the node to a rival manager that runs on a copy of the state.

    The node must not treat changes that the real manager publishes as evidence that the rival is alive.
    """
    managed, client = _town()
    node, own = managed.nodes["server2"], managed.manager.core
    managed.start_rival(node)
    managed.advance(1500.0)
    assert node.core.manager_link.manager_boot != own.boot, "the node did not reach the rival manager"
    managed.stop_rival()
    for _ in range(10):
        for process in managed.nodes.values():  # each node requests new epochs
            frame = wire.encode(
                wire.RENEW, managed.cluster, process.boot, own.boot, own.map.version, [COUNTER_RENEW_AT]
            )
            managed.manager.receive(process.pid.encode(), frame)
        managed.advance(500.0)
    assert node.core.manager_link.manager_boot == own.boot
    assert node.core.map.version == managed.durable.map.version
    subscription = node.core.manager_link.subscription
    managed.advance(5000.0)
    assert node.core.manager_link.subscription == subscription, (
        "the node resubscribed although it hears from its manager"
    )
    assert managed.get(client, list(KEYS)) == KEYS


def test_manager_without_state_reports_no_cluster_time() -> None:
    """Otherwise, loading a dump at that moment would shift all expiries by hours, or drop entries as expired."""
    managed, _ = _town()
    managed.crash_manager()
    managed.manager_state, managed.cluster = None, managed.cluster + 1
    manager = managed.start_manager()
    manager.wall_ms += 10**7
    managed.advance(5.0)
    assert manager.core.clock.at(manager.now_ms()) == 0
    managed.advance(3000.0)
    known = managed.nodes["server1"]
    assert abs(manager.core.clock.at(manager.now_ms()) - known.core.state.clock.at(known.now_ms())) < 1000


def test_restored_manager_with_all_members_down_waits_before_changes() -> None:
    """In the restored state the only replica is down, but it has since come back.

    If the manager changed the map before hearing from that node, it would never adopt the map under which the node
    serves.
    """
    managed, client = _town(nodes=1, replicas=1)
    holder = managed.nodes["server1"]
    holder.pause()
    assert managed.until(lambda: managed.map.members[holder.boot].state == DOWN)
    old = managed.durable
    holder.resume()
    assert managed.until(lambda: managed.map.members[holder.boot].state == UP)
    newest = managed.map.version
    holder.pause()
    managed.restore_manager(old)
    managed.start_node("server2")  # its JOIN must wait
    managed.advance(300.0)
    assert managed.map.version == newest
    holder.resume()
    assert managed.until(lambda: len(managed.map.members) == 2)
    assert managed.get(client, list(KEYS)) == KEYS


def test_manager_restored_from_an_unpublished_timeline_continues_with_the_same_nodes() -> None:
    managed, client = _town()
    base = managed.durable
    unpublished = Delta(base.map.cluster, base.map.version, base.map.version + TIMELINE_GAP, {})
    abandoned = apply_persist(base, Persist(unpublished))
    managed.restore_manager(base)
    managed.advance(2000)
    managed.restore_manager(abandoned)
    assert managed.until(lambda: managed.manager.core.recovery.is_done, 2000.0)
    _survives_a_death(managed, client, "server1")


def test_wait_for_newer_map_is_extended_but_bounded() -> None:
    """Fetching a map takes time on a slow link.

    A manager that did not wait could assign a shard to a node that has already dropped it.
    """
    member = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, UP)
    recovery = MapRecovery(ShardMap(1, 5, {member.boot: member}, (Shard(5, 5, (member.boot,)),)), adopted=False)
    recovery.record_known_map(member.boot)
    for awake_ms in (0.0, 500.0):
        recovery.record_newer_map(member.boot, awake_ms)
        assert not recovery.try_finish({member.boot: member}, awake_ms + NEWER_MAP_SILENCE_MS - 1)
    assert longest_ms(recovery, member) == NEWER_MAP_WAIT_MS


def longest_ms(recovery: MapRecovery, member: Member) -> float:
    """Return how long the manager is blocked by a process that claims a newer map but never sends it."""
    awake_ms = 0.0
    while True:
        recovery.record_newer_map(member.boot + int(awake_ms), awake_ms)  # a different boot id each time
        if recovery.try_finish({member.boot: member}, awake_ms):
            return awake_ms
        awake_ms += 100.0
