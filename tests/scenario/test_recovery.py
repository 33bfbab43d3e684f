"""Tests of managers whose state is stale or missing, and of nodes that reach another cluster's manager."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.scenario.managed_cluster import Town
from tests.support.wording import check_wording
from zkv.core.epochs import COUNTER_RENEW_AT
from zkv.core.manager.effects import Persist, Send, StoredState, apply_persist
from zkv.core.manager.membership.foreign_nodes import CLAIM_MS
from zkv.core.manager.state.map_recovery import NEWER_MAP_SILENCE_MS, NEWER_MAP_WAIT_MS, MapRecovery
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.shardmap import DEAD, DOWN, TIMELINE_GAP, UP, Member, Shard, ShardMap
from zkv.sim.processes import MANAGER_PID, ClientProcess, ManagerProcess, Process

KEYS = {f"key{number}": number for number in range(40)}


def _town(**settings: Any) -> tuple[Town, ClientProcess]:
    town = Town(**settings)
    town.form()
    client = town.client()
    town.put(client, KEYS)
    return town, client


def _survives_a_death(town: Town, client: ClientProcess, name: str) -> None:
    """Crash a node, and assert that the manager fails over its shards and restores their replica count."""
    town.crash_node(name)
    assert town.until(lambda: town.served() and all(len(shard.replicas) == 2 for shard in town.durable.map.shards))
    assert town.get(client, list(KEYS)) == KEYS


def test_restored_manager_recovers_after_all_nodes_were_replaced() -> None:
    town, client = _town()
    copy = town.durable  # a saved copy of the manager's state
    for name in ("server4", "server5", "server6"):
        town.start_node(name)
    town.advance(1000)
    for name in ("server1", "server2", "server3"):
        town.send_admin("drain", name=name, force=False)
        assert town.until(lambda name=name: name not in town.alive())
    town.restore_manager(copy)
    town.advance(3000)
    assert town.alive() == {"server4", "server5", "server6"}
    assert town.get(client, list(KEYS)) == KEYS
    _survives_a_death(town, client, "server4")


@pytest.mark.parametrize("late_ms", [2500.0, 13_000.0])
def test_restored_manager_recovers_when_current_nodes_respond_late(late_ms: float) -> None:
    """All nodes in the restored state are proven dead, and the nodes that have the data do not respond at first."""
    town, client = _town()
    copy = town.durable
    for name in ("server4", "server5"):
        town.start_node(name)
    town.advance(1000)
    for name in ("server1", "server2", "server3"):
        town.send_admin("drain", name=name, force=False)
        assert town.until(lambda name=name: name not in town.alive())
    town.crash_manager()
    for name in ("server4", "server5"):
        town.nodes[name].pause()
    town.manager_state = copy
    town.start_manager()
    town.advance(late_ms)
    for name in ("server4", "server5"):
        town.nodes[name].resume()
    town.advance(3000)
    assert town.alive() == {"server4", "server5"}
    assert town.get(client, list(KEYS)) == KEYS
    town.crash_manager()
    town.start_manager()
    town.advance(3000)
    assert town.alive() == {"server4", "server5"}
    assert town.get(client, list(KEYS)) == KEYS


def test_recovered_map_skips_past_known_versions_and_epochs() -> None:
    town, client = _town()
    copy = town.durable
    town.start_node("server4")
    town.advance(5000)  # rebalancing onto the new node changes the map several times
    known = town.durable.map
    town.restore_manager(copy, down_ms=200.0)
    town.advance(1000)
    assert town.durable.map.fork_version == known.version
    assert town.durable.map.version >= known.version + TIMELINE_GAP
    for before, after in zip(known.shards, town.durable.map.shards, strict=True):
        assert after.epoch > before.epoch + 100
        assert after.replicas == before.replicas
    _survives_a_death(town, client, "server2")


def test_manager_without_state_adopts_running_cluster() -> None:
    """This happens when the volume with the state is not mounted."""
    town, client = _town(nodes=4)
    cluster = town.durable.map.cluster
    town.cluster += 1  # a new manager generates a new cluster id
    town.restore_manager(None)
    town.advance(3000)
    assert town.alive() == {"server1", "server2", "server3", "server4"}
    assert town.durable.map.cluster == cluster
    assert town.get(client, list(KEYS)) == KEYS
    _survives_a_death(town, client, "server2")


def test_manager_without_state_learns_map_from_non_member() -> None:
    """A node receives the map from a manager that crashes before admitting it.

    The next manager has no state, and at first hears only from this node. It can use the node's map because the node
    also sends the cluster's settings.
    """
    town, client = _town()
    members = list(town.nodes.values())
    town.crash_manager()
    members[0].pause()  # the manager waits for this member before it changes anything
    town.start_manager()
    newcomer = town.start_node("server4")
    assert town.until(lambda: newcomer.core.map.version > 0)
    for member in members[1:]:
        member.pause()
    town.advance(20)  # let their frames in flight reach the current manager, not the next one
    before = town.durable
    assert newcomer.boot not in before.map.members
    town.cluster += 1  # a new manager generates a new cluster id
    town.restore_manager(None)
    assert town.until(lambda: town.manager.core.map.version > 0, 2000.0)
    assert (town.durable.cluster, town.durable.settings) == (before.cluster, before.settings)
    for member in members:
        member.resume()
    town.advance(3000)
    assert town.get(client, list(KEYS)) == KEYS


def test_nodes_keep_serving_while_foreign_manager_has_the_port() -> None:
    town, client = _town()
    own = town.durable
    other = Town(seed=2)
    other.form()
    town.restore_manager(other.manager_state)
    town.advance(5000)
    assert town.alive() == {"server1", "server2", "server3"}
    assert town.get(client, list(KEYS)) == KEYS
    trouble = town.nodes["server1"].core.manager_link.trouble
    check_wording(trouble)
    assert f"{own.map.cluster:016x}" in trouble
    assert f"{own.map.cluster:016x}" in str(town.manager.core.log.after(0, 100))
    waiting = town.manager.core.status()["visitors"]
    assert [(one["name"], one["cluster"]) for one in waiting] == [
        (name, f"{own.map.cluster:016x}") for name in ("server1", "server2", "server3")
    ]
    town.restore_manager(own)
    town.advance(2000)
    assert town.nodes["server1"].core.manager_link.trouble is None
    assert town.manager.core.status()["visitors"] == []
    assert town.get(client, list(KEYS)) == KEYS


def test_down_member_that_saw_lost_change_rejoins() -> None:
    """Only this member saw the lost change, which merely marked it as up again. That must not keep it from
    rejoining.
    """
    town, client = _town(nodes=2, replicas=1)
    silent, other = town.nodes["server1"], town.nodes["server2"]
    silent.pause()
    assert town.until(lambda: town.durable.map.members[silent.boot].state == DOWN)
    before = town.durable
    town.network.partition((MANAGER_PID, other.pid), hold=False)
    silent.resume()
    assert town.until(lambda: silent.core.map.version > before.map.version)
    assert other.core.map.version == before.map.version
    silent.pause()
    town.restore_manager(before)
    assert town.until(lambda: town.durable.map.version > before.map.version)
    silent.resume()
    assert town.until(lambda: silent.core.map.version == town.durable.map.version)
    assert silent.core.manager_link.trouble is None
    assert town.get(client, list(KEYS)) == KEYS


def test_member_that_saw_lost_change_replicates_again() -> None:
    """Its peers remember the positions of its streams, so it must continue from those positions."""
    town, client = _town()
    silent = town.nodes["server1"]
    silent.pause()
    assert town.until(lambda: town.durable.map.members[silent.boot].state == DOWN)
    assert town.until(lambda: all(len(shard.replicas) == 2 for shard in town.durable.map.shards))
    before = town.durable
    town.network.partition((MANAGER_PID, town.nodes["server2"].pid), hold=False)
    town.network.partition((MANAGER_PID, town.nodes["server3"].pid), hold=False)
    silent.resume()
    assert town.until(lambda: silent.core.map.version > before.map.version)
    silent.pause()
    town.restore_manager(before)
    assert town.until(lambda: town.durable.map.version > before.map.version)
    silent.resume()
    assert town.until(lambda: silent.core.map.version == town.durable.map.version)
    _survives_a_death(town, client, "server2")
    for value in range(5):
        town.put(client, dict.fromkeys(KEYS, value))
        for number, shard in enumerate(town.durable.map.shards):
            one, other = (town.by_boot[boot].core.state.storage.store.unpacked(number) for boot in shard.replicas)
            assert one == other, "every replica has all acknowledged writes"


def test_empty_node_returns_from_foreign_cluster() -> None:
    """The node started while another cluster's manager had the port, and adopted that cluster's map."""
    town, client = _town()
    own = town.durable
    other = Town(seed=2)
    other.form()
    town.restore_manager(other.manager_state)
    town.start_node("server4")
    node = town.nodes["server4"]
    assert town.until(lambda: node.core.map.cluster == other.durable.map.cluster and node.core.map.version)
    town.restore_manager(own)
    assert town.until(lambda: node.boot in town.durable.map.members)
    assert node.core.manager_link.trouble is None
    _survives_a_death(town, client, "server2")


@pytest.mark.parametrize("stays_ms", [5000, 20_000])
def test_cluster_survives_foreign_manager_taking_empty_nodes(stays_ms: float) -> None:
    """Another cluster's manager has the port for a while, and most nodes hold no data.

    These nodes wait at first. If the foreign manager stays long enough they join its cluster, and the original manager
    must then recover without them.
    """
    town, client = _town(nodes=5, replicas=2, shards=1)
    own = town.durable
    idle = {process.boot for process in town.nodes.values()} - set(own.map.shards[0].replicas)
    assert len(idle) == 3
    other = Town(seed=2)
    other.form()
    town.restore_manager(other.manager_state)
    town.advance(stays_ms)
    strayed = {boot for boot in idle if town.by_boot[boot].core.map.cluster != own.map.cluster}
    assert strayed == (idle if stays_ms > 10_000 else set())
    town.restore_manager(own)
    for name in ("server6", "server7"):
        town.start_node(name)
    assert town.until(lambda: town.manager.core.recovery.is_done)
    _survives_a_death(town, client, town.by_boot[own.map.shards[0].primary].name)


def test_manager_without_state_does_not_choose_between_clusters() -> None:
    town, client = _town()
    town.crash_manager()
    town.manager_state, town.cluster = None, town.cluster + 1
    manager = town.start_manager()
    body = {"name": "server9", "endpoint": "tcp://server9:1", "member": True, "settings": town.settings.to_wire()}
    for cluster in (7, 8):
        manager.receive(b"server9", wire.encode(wire.JOIN, cluster, 2**40, 0, 1, body))
    town.advance(3000.0)
    assert manager.core.map.version == 0
    assert all(f"{cluster:016x}" in manager.core.status()["recovery"] for cluster in (7, 8))
    assert town.get(client, list(KEYS)) == KEYS


def test_manager_without_state_forms_no_cluster_beside_live_data() -> None:
    """The state is lost, and as many empty nodes join as a new cluster would need."""
    town, client = _town()
    town.cluster += 1
    town.crash_manager()
    town.manager_state = None
    town.start_manager()
    for number in (4, 5, 6):
        town.start_node(f"server{number}")
    town.advance(3000)
    assert town.get(client, list(KEYS)) == KEYS
    assert len([one for one in town.durable.map.members.values() if one.state == UP]) == 6


def test_restarted_manager_without_state_forms_no_cluster_beside_live_data() -> None:
    """The first start leaves a state without a map.

    The second start must not form a new cluster from it, even though all nodes with data are briefly unreachable.
    """
    town, client = _town()
    town.crash_manager()
    town.manager_state, town.cluster = None, town.cluster + 1
    links = [(process.pid, MANAGER_PID) for process in town.nodes.values()]
    for link in links:
        town.network.partition(link, hold=True)
    town.start_manager()
    town.advance(100.0)
    town.crash_manager()
    town.start_manager()
    for number in (4, 5, 6):
        town.start_node(f"server{number}")
    town.advance(700.0)
    assert not town.durable.map.version
    town.network.heal(links)
    town.advance(3000.0)
    assert town.get(client, list(KEYS)) == KEYS


def test_lost_last_change_is_recovered_when_new_node_joins_first() -> None:
    """The manager's machine loses power, and the state loses its last change.

    Either the disk had not written the change, or a snapshot was restored. A node on the same machine starts together
    with the manager, and joins before the other nodes have reconnected.
    """
    town, client = _town(shards=1)
    first = town.durable.map.shards[0].replicas
    town.send_admin("drain", name=town.by_boot[first[1]].name, force=False)
    assert town.until(lambda: first[1] not in town.durable.map.shards[0].replicas), "the drain did not move the replica"
    town.advance(15.0)  # the broadcast arrives
    known = town.durable.map
    town.crash_manager()
    town.manager_state = [disk for disk in town.state_history if disk.map.version == known.version - 1][-1]
    for pid in [process.pid for process in town.nodes.values() if process.alive]:  # reconnecting takes up to 1 s
        town.network.partition((pid, MANAGER_PID), hold=True)
    town.advance(300.0)
    town.start_manager()
    town.start_node("server9")
    town.advance(100.0)
    town.network.heal()
    town.advance(3000.0)
    assert town.get(client, list(KEYS)) == KEYS
    town.crash_node(town.by_boot[known.shards[0].primary].name)
    town.advance(3000.0)
    assert town.get(client, list(KEYS)) == KEYS, "the surviving in-sync replica was not found"


def test_queued_heartbeats_do_not_confirm_stale_map() -> None:
    """Heartbeats from before the lost change are still queued in the links, and carry an older map version."""
    town, client = _town()
    before = town.durable
    for process in town.nodes.values():
        town.network.partition((process.pid, MANAGER_PID), hold=True)
    town.advance(150.0)
    town.manager.core.roster.drain(town.nodes["server2"].boot, True)
    assert town.until(lambda: town.nodes["server1"].core.map.version > before.map.version)
    known = town.durable.map.version
    town.crash_manager()
    town.manager_state = before
    town.start_manager()
    town.network.heal()
    town.advance(3000.0)
    assert town.durable.map.fork_version == known
    assert town.get(client, list(KEYS)) == KEYS


def test_map_does_not_change_until_enough_members_respond() -> None:
    town, client = _town(nodes=3)
    town.supervised = False
    town.crash_manager()
    silent = ["server2", "server3"]
    for name in silent:
        town.nodes[name].pause()
    manager = town.start_manager()
    version = town.durable.map.version
    town.advance(10_000.0)
    assert town.durable.map.version == version
    story = manager.core.status()["recovery"]
    assert re.findall(r"\b\d+\b", story) == ["1", "3"], "one of three members has responded"
    assert all(name in story for name in silent)
    assert "declare-dead" in story
    town.nodes["server2"].resume()
    assert town.until(lambda: town.durable.map.version > version, 3000.0)
    assert manager.core.status()["recovery"] is None
    assert town.until(town.served)
    assert town.get(client, list(KEYS)) == KEYS


def test_node_wrongly_declared_dead_is_readmitted() -> None:
    """The node has the only replica of some shards, so no other node can serve them."""
    town, client = _town(replicas=1, scatter_width=0)
    node = town.nodes["server2"]
    town.manager.core.roster.mark_dead(node.boot, "a false report")
    town.manager.wake_in(0.0)
    assert town.until(lambda: town.durable.map.members[node.boot].state == DEAD)
    assert town.until(lambda: town.durable.map.members[node.boot].state == UP)
    assert town.until(town.served)
    assert town.get(client, list(KEYS)) == KEYS


class _StrayManager(ManagerProcess):
    """A second manager that runs on a copy of the state, at an address that no node uses."""

    def __init__(self, world: Town, copy: StoredState) -> None:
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


class _Towns(Town):
    def _send_to_peer(self, process: Process, address: int, frame: bytes) -> None:
        if address == MANAGER and isinstance(process, _StrayClient):
            self.network.send(process.pid, "stray", (process.pid.encode(), frame))
        else:
            super()._send_to_peer(process, address, frame)


def test_manager_on_copied_state_does_not_disturb_cluster() -> None:
    """An operator starts a manager on a copy of the state to inspect it, and reads one key through it."""
    town = _Towns()
    town.form()
    client = town.client()
    town.put(client, KEYS)
    stray = _StrayManager(town, town.durable)
    town.processes["stray"] = stray
    town.advance(8000.0)  # the stray manager receives no heartbeats, so all members appear down
    assert stray.copy.map == town.durable.map
    curious = _StrayClient(town, "curious", subscribed=False)
    town.processes["curious"] = curious
    assert town.get(curious, ["key1"], 1000.0) == {"key1": 1}
    town.crash_node("server2")
    town.advance(3000.0)
    assert town.get(client, list(KEYS)) == KEYS


def test_node_forgets_cluster_time_when_it_leaves_cluster() -> None:
    """A manager with no state and a wrong wall clock admits a new node before it hears from the members.

    The next manager adopts the latest cluster time that any node reports. If the node had kept the wrong time, all keys
    with a time to live would expire at once.
    """
    town, _ = _town()
    own = town.durable
    town.cluster += 1
    town.restore_manager(None).wall_ms += 10**7
    for process in list(town.nodes.values()):
        town.network.partition((process.pid, MANAGER_PID), hold=False)
    town.start_node("server4")
    town.advance(CLAIM_MS + 1000.0)
    assert town.nodes["server4"].core.state.cluster_ms, "the node was not admitted"
    town.restore_manager(own)
    town.advance(2000.0)
    times = [process.core.state.clock.at(process.now_ms()) for process in town.nodes.values()]
    assert max(times) - min(times) < 1000, times


def test_node_returns_from_rival_manager_while_map_keeps_changing() -> None:
    """For a while, the manager's address leads the node to a rival manager that runs on a copy of the state.

    The node must not treat changes that the real manager publishes as evidence that the rival is alive.
    """
    town, client = _town()
    node, own = town.nodes["server2"], town.manager.core
    town.start_rival(node)
    town.advance(1500.0)
    assert node.core.manager_link.manager_boot != own.boot, "the node did not reach the rival manager"
    town.stop_rival()
    for _ in range(10):
        for process in town.nodes.values():  # each node requests new epochs
            frame = wire.encode(wire.RENEW, town.cluster, process.boot, own.boot, own.map.version, [COUNTER_RENEW_AT])
            town.manager.receive(process.pid.encode(), frame)
        town.advance(500.0)
    assert node.core.manager_link.manager_boot == own.boot
    assert node.core.map.version == town.durable.map.version
    subscription = node.core.manager_link.subscription
    town.advance(5000.0)
    assert node.core.manager_link.subscription == subscription, (
        "the node resubscribed although it hears from its manager"
    )
    assert town.get(client, list(KEYS)) == KEYS


def test_manager_without_state_reports_no_cluster_time() -> None:
    """Otherwise, loading a dump at that moment would shift all expiries by hours, or drop entries as expired."""
    town, _ = _town()
    town.crash_manager()
    town.manager_state, town.cluster = None, town.cluster + 1
    manager = town.start_manager()
    manager.wall_ms += 10**7
    town.advance(5.0)
    assert manager.core.clock.at(manager.now_ms()) == 0
    town.advance(3000.0)
    known = town.nodes["server1"]
    assert abs(manager.core.clock.at(manager.now_ms()) - known.core.state.clock.at(known.now_ms())) < 1000


def test_restored_manager_with_all_members_down_waits_before_changes() -> None:
    """In the restored state the only replica is down, but it has since come back.

    If the manager changed the map before hearing from that node, it would never adopt the map under which the node
    serves.
    """
    town, client = _town(nodes=1, replicas=1)
    holder = town.nodes["server1"]
    holder.pause()
    assert town.until(lambda: town.map.members[holder.boot].state == DOWN)
    old = town.durable
    holder.resume()
    assert town.until(lambda: town.map.members[holder.boot].state == UP)
    newest = town.map.version
    holder.pause()
    town.restore_manager(old)
    town.start_node("server2")  # its JOIN must wait
    town.advance(300.0)
    assert town.map.version == newest
    holder.resume()
    assert town.until(lambda: len(town.map.members) == 2)
    assert town.get(client, list(KEYS)) == KEYS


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
