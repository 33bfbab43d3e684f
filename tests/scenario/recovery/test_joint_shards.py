"""The manager changes joint shards alike, parts them when the cluster grows, and gathers them again (SAFETY 76)."""

from dataclasses import replace
from itertools import permutations

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.recovery.clusters import OLD, Cluster
from tests.scenario.transactions.support import ManagedRunner
from tests.sim.directed import formed_cluster, put_all, some_keys
from tests.simulator.processes import MANAGER_PID
from zkv import TimedOut
from zkv.core import cluster_version
from zkv.core.manager.membership.releases import Releases
from zkv.core.protocol import wire
from zkv.core.shardmap import JOINT, SPREAD, Delta, ShardMap, shard_of

SHARDS = 12
SETTINGS = {"nodes": 3, "replicas": 3, "shards": SHARDS, "joint_shards": "auto"}
KEYS = some_keys(b"key", 40)


class Joint(Cluster):
    def __init__(self, **settings):
        super().__init__(**SETTINGS | settings)

    @property
    def names(self):
        """The primary and the backups of the first shard."""
        return [self.map.name_of(boot) for boot in self.map.shards[0].replicas]

    def settle(self):
        """Return the bond and the number of primaries once nothing moves any more."""
        self.advance(2000)
        assert self.until(lambda: self.is_healthy() and not self.status()["moving"]["shards"])
        self.advance(500)
        assert self.read() == OLD
        assert "'balanced': True" in self.command("plan")
        return self.map.bond, len({shard.primary for shard in self.map.shards})


def kept_keys(sim):
    """Return how many of `KEYS` the primaries of their shards have."""
    stores = [sim.by_boot[shard.primary].core.state.storage.store for shard in sim.map.shards]
    return sum(stores[shard_of(key, SHARDS)].value(shard_of(key, SHARDS), key) is not None for key in KEYS)


def test_cluster_forms_joint_with_its_first_map():
    cluster = Joint()
    assert (cluster.map.version, cluster.map.bond, cluster.status()["joint"]) == (1, JOINT, True)
    assert cluster.settle() == (JOINT, 1)
    assert cluster.map.version == 1


@pytest.mark.parametrize("settings", [{"joint_shards": "never"}, {"replicas": 2}], ids=str)
def test_other_clusters_are_spread(settings):
    assert Joint(**settings).settle() == (SPREAD, 3)


def test_shards_part_for_an_added_node_and_gather_after_its_drain():
    cluster = Joint()
    cluster.start_node("added")
    assert cluster.settle() == (SPREAD, 4)
    cluster.send_admin("drain", name="added")
    assert cluster.settle() == (JOINT, 1)


def test_setting_parts_and_gathers_the_shards_of_a_running_cluster():
    cluster = Joint()
    cluster.send_admin("set", joint_shards="never")
    assert cluster.settle() == (SPREAD, 3)
    cluster.send_admin("set", joint_shards="auto")
    assert cluster.settle() == (JOINT, 1)


def test_shards_stay_joint_while_a_node_is_replaced():
    cluster = Joint()
    for leave, successor in ((cluster.crash_node, "new"), (cluster.stop_in_turn, None)):
        name = cluster.names[0]
        leave(name)
        assert cluster.until(lambda: len(cluster.names) == 2 and cluster.served())
        cluster.start_node(successor or name)
        assert not cluster.until(lambda: not cluster.map.is_joint, 5000)
        assert len(cluster.names) == 3
    assert cluster.settle() == (JOINT, 1)


def test_shards_part_although_the_manager_has_started_without_hearing_a_member():
    cluster = Joint()
    links = [link for node in cluster.nodes.values() for link in permutations((node.pid, MANAGER_PID))]
    for link in links:
        cluster.network.partition(link, hold=False)
    cluster.advance(30_000)
    cluster.replace_manager(cluster.durable)
    cluster.advance(12_000)
    assert cluster.manager.core.state.view().is_unconfirmed
    cluster.network.heal()
    cluster.advance(8000)
    cluster.start_node("added")
    assert cluster.settle() == (SPREAD, 4)


def test_outage_of_a_larger_cluster_does_not_gather_its_shards():
    cluster = Joint(nodes=4)
    cluster.crash_node("server1")
    assert cluster.settle() == (SPREAD, 3)
    cluster.command("forget", name="server1")
    assert cluster.settle() == (JOINT, 1)


def test_rule_76_failover_changes_all_shards_alike():
    cluster = Joint()
    cluster.crash_node(cluster.names[0])
    cluster.advance(2000)
    assert len({shard[:4] for shard in cluster.map.shards}) == 1


@pytest.mark.parametrize("has_state", [True, False])
def test_bond_survives_a_restart_of_everything(has_state):
    cluster = Joint()
    cluster.stop_all()
    cluster.restore_manager(cluster.durable if has_state else None)
    cluster.start_nodes()
    assert not cluster.until(lambda: cluster.manager.core.map.version and not cluster.manager.core.map.is_joint, 8000)
    assert cluster.settle() == (JOINT, 1)


@pytest.mark.parametrize("delay_ms", [0.0, 1.5, 3.0, 10.0])
def test_rule_76_step_in_flight_survives_the_growth_whole_or_not_at_all(delay_ms):
    """The backups learn of a fourth node before they get a step. Its primary dies `delay_ms` after that."""
    sim = formed_cluster(**SETTINGS)
    primary, *backups = (sim.map.name_of(boot) for boot in sim.map.shards[0].replicas)
    assert put_all(sim, some_keys(b"first"), lasting_ms=30.0) == [None]
    for backup in backups:
        sim.network.partition((sim.nodes[primary].pid, sim.nodes[backup].pid), hold=True)
    put_all(sim, KEYS, lasting_ms=30.0)
    assert sim.nodes[primary].core.state.counters["joint steps"] == 2
    sim.start_node("added")
    while not any(shard.changed > 1 for shard in sim.map.shards):
        sim.run(sim.clock.now_ms + 5.0)
    sim.run(sim.clock.now_ms + 10.0)
    sim.network.heal()
    sim.run(sim.clock.now_ms + delay_ms)
    sim.crash_node(primary)
    sim.run(sim.clock.now_ms + 1500.0)
    sim.commit_checker.check_joint_writes()
    assert kept_keys(sim) in (0, len(KEYS))


def stopped_with_a_step_at_one_node():
    """Return a stopped cluster, and the only node whose disk has a step."""
    cluster = Joint()
    runner = ManagedRunner(cluster)
    primary, *backups = cluster.names
    for backup in backups:
        cluster.network.partition((cluster.nodes[primary].pid, cluster.nodes[backup].pid), hold=False)
    with pytest.raises(TimedOut):
        runner.transact(lambda tx: [tx.put(key, "value") for key in KEYS[:3]], timeout_ms=100.0)
    runner.process.kill()
    assert kept_keys(cluster) == 3
    cluster.stop_all()
    cluster.restore_manager(cluster.durable)
    return cluster, primary


def test_rule_76_restart_continues_all_shards_from_the_same_disks():
    cluster, ahead = stopped_with_a_step_at_one_node()
    cluster.start_nodes()
    assert cluster.until(lambda: cluster.map.shards[0].changed > 1)
    assert cluster.names == [ahead]
    assert cluster.settle() == (JOINT, 1)
    assert kept_keys(cluster) == 3


def start_without_a_shard(cluster, name):
    cluster.looks_at_nodes = False  # the node keeps the entries of that shard
    cluster.start_node(name)
    core = cluster.nodes[name].core
    del core.wal.recovered.shards[shard_of(KEYS[0], SHARDS)]
    core.wal.recovered.advertise(core.state, core.manager_link)


def test_rule_76_node_that_returns_with_only_some_shards_continues_none():
    cluster, ahead = stopped_with_a_step_at_one_node()
    start_without_a_shard(cluster, ahead)
    assert not cluster.until(lambda: cluster.nodes[ahead].boot in cluster.map.shards[0].replicas, 12_000)
    cluster.start_nodes(*(cluster.nodes.keys() - {ahead}))
    assert cluster.settle() == (JOINT, 1)
    assert kept_keys(cluster) == 0


def test_operator_can_adopt_the_shards_of_such_a_node():
    cluster, ahead = stopped_with_a_step_at_one_node()
    start_without_a_shard(cluster, ahead)
    assert cluster.until(lambda: "'copies'" in cluster.command("adopt", dry_run=True))
    cluster.send_admin("adopt")
    assert cluster.until(lambda: len(cluster.nodes[ahead].core.primary.active) == SHARDS - 1)
    assert cluster.map.bond == SPREAD


def test_rule_76_shards_are_not_joint_before_all_nodes_are_upgraded(monkeypatch):
    earlier = f"{cluster_version.release_of(cluster_version.PREVIOUS)}.0"
    with monkeypatch.context() as patch:
        patch.setattr(Releases, "release_of", lambda self, boot: earlier)
        cluster = ManagedCluster(**SETTINGS)
        cluster.form()
        assert not cluster.until(lambda: cluster.map.bond, 5000)
    assert cluster.until(lambda: cluster.map.is_joint)


def test_map_whose_joint_shards_differ_is_refused():
    joint = Joint().map
    assert ShardMap.from_wire(joint.to_wire()) == joint
    other = replace(joint, shards=(joint.shards[0]._replace(epoch=joint.shards[0].epoch + 1), *joint.shards[1:]))
    with pytest.raises(wire.Malformed, match="joint"):
        other.check()


@pytest.mark.parametrize("bond", [None, SPREAD, JOINT])
def test_delta_carries_a_change_of_the_bond(bond):
    delta = Delta(1, 1, 2, {}, bond=bond)
    assert Delta.from_wire(delta.to_wire()) == delta
