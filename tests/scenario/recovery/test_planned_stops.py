"""Tests of nodes that are asked to stop: the handover, the manager's wait and the return (SAFETY 72)."""

import pytest

from tests.scenario.recovery.clusters import NEW, OLD, InMemory, Stoppable
from tests.scenario.recovery.old_release import continue_without_wal
from zkv.core import operations
from zkv.core.derived_timers import HANDOVER_MAX_MS, HANDOVER_MS
from zkv.core.manager.membership.roster import DRAIN_NOTICE_MS
from zkv.core.manager.shards import planned_stops
from zkv.core.manager.shards.planned_stops import RETURN_MS
from zkv.core.node.reconfiguration.planned_stop import ELECTION_FACTOR
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join, encode
from zkv.text.next_steps import next_steps


@pytest.mark.parametrize("idle_ms", [0, 8000])
def test_writes_continue_if_the_manager_stops_after_the_node(idle_ms):
    cluster = Stoppable(nodes=3)
    cluster.put(client := cluster.client(), OLD)
    cluster.advance(idle_ms)
    cluster.terminate("server1", within_ms=600)
    cluster.crash_manager()
    cluster.put(client, NEW, timeout_ms=200)
    assert len(cluster.start_node("server1").core.state.storage.stale.copies) == 20


def test_node_with_many_shards_leaves_them_in_waves_and_exits_after_the_last(monkeypatch):
    monkeypatch.setattr(planned_stops, "CHANGES_PER_MAP", 1)
    cluster = Stoppable(nodes=3)
    cluster.supervised = False
    cluster.terminate("server1", within_ms=1200)
    assert all(names == {"server2", "server3"} for _, names in cluster.placement())
    assert len({shard.changed for shard in cluster.map.shards}) == planned_stops.WAVES


@pytest.mark.parametrize("phase_ms", [0, 1000, 2000])
def test_node_hands_over_at_any_time_between_rare_heartbeats(phase_ms):
    cluster = Stoppable(nodes=3, heartbeat_ms=3000, suspect_ms=9000, dead_ms=18_000, lease_ms=12_000)
    cluster.supervised = False
    cluster.advance(phase_ms)
    cluster.terminate("server1", within_ms=HANDOVER_MAX_MS)
    assert all(names == {"server2", "server3"} for _, names in cluster.placement())


def test_no_call_waits_for_failure_detection_or_a_lease():
    cluster = Stoppable()
    cluster.supervised = False
    cluster.put(client := cluster.client(), OLD)
    cluster.nodes["server1"].terminate()
    for _ in range(50):
        cluster.put(client, NEW, timeout_ms=100)
    assert "server1" not in cluster.alive()


def test_node_exits_soon_without_a_manager():
    cluster = Stoppable()
    cluster.crash_manager()
    cluster.terminate("server1", within_ms=1100)


@pytest.mark.parametrize("is_elected", [True, False])
def test_node_that_stops_with_the_leader_serves_until_the_next_one_or_a_deadline(is_elected):
    cluster = Stoppable(nodes=3)
    cluster.supervised = False
    cluster.put(client := cluster.client(), OLD)
    cluster.crash_manager()
    core = cluster.nodes["server1"].core
    core.planned_stop.begin(awaits_leader=True)
    cluster.nodes["server1"].terminate()
    cluster.advance(HANDOVER_MS)
    cluster.put(client, NEW, timeout_ms=200)
    if is_elected:
        cluster.replace_manager(cluster.durable)
    assert cluster.until(lambda: "server1" not in cluster.alive(), ELECTION_FACTOR * core.state.settings.dead_ms + 100)
    assert core.planned_stop.is_confirmed == is_elected


def test_rule_72_nodes_that_stop_together_stay_in_sync():
    cluster = Stoppable()
    cluster.supervised, before = False, cluster.placement()
    cluster.terminate(*cluster.nodes)
    assert cluster.placement() == before


def test_rule_72_replica_that_has_crashed_unnoticed_is_no_heir():
    cluster = Stoppable(nodes=2, replicas=2)
    cluster.supervised = False
    cluster.interceptor = lambda kind, sender, *_: sender is cluster.nodes["server2"]
    cluster.nodes["server2"].pause()
    cluster.terminate("server1")
    assert all("server1" in names for _, names in cluster.placement())


def test_rule_72_replica_without_a_wal_is_no_heir():
    cluster = Stoppable(nodes=2, replicas=2)
    cluster.supervised = False
    continue_without_wal(cluster.nodes["server2"])
    assert cluster.until(lambda: not cluster.map.members[cluster.nodes["server2"].boot].disk)
    cluster.terminate("server1")
    assert all("server1" in names for _, names in cluster.placement())


def test_rule_72_early_acknowledged_writes_survive_the_handover():
    cluster = Stoppable(nodes=2, replicas=2, ack="primary")
    cluster.put(client := cluster.client(), OLD)
    cluster.advance(100)
    until_ms = cluster.clock.now_ms + 400
    cluster.interceptor = lambda kind, *_: kind == wire.BATCH and cluster.clock.now_ms < until_ms
    assert not cluster.ask(client, operations.PUT, list(NEW), list(NEW.values()), 100).failures
    cluster.terminate("server1")
    assert cluster.read() == NEW


def test_rule_72_draining_node_is_not_released_by_its_handover():
    cluster = Stoppable(shards=128)
    cluster.interceptor = lambda kind, *_: kind in (wire.FILLED, wire.STOP_ACK)
    cluster.command("drain", name="server1")
    cluster.terminate("server1")
    core = cluster.nodes["server1"].core
    assert core.state.storage.stale.copies
    assert not core.manager_link.released


@pytest.mark.parametrize("is_awaited", [True, False])
def test_drain_waits_a_bounded_time_until_the_node_has_seen_it(is_awaited):
    cluster = Stoppable(nodes=2, replicas=1, shards=1)
    (spare,) = cluster.nodes.keys() - cluster.placement()[0][1]
    core = cluster.nodes[spare].core
    cluster.interceptor = lambda kind, *_: kind in (wire.MAP, wire.MAP_DELTA)
    cluster.command("drain", name=spare)
    cluster.advance(500 if is_awaited else DRAIN_NOTICE_MS + 2000)
    assert (core.boot in cluster.durable.map.members) == is_awaited
    cluster.interceptor = lambda *_: False
    assert cluster.until(lambda: core.manager_link.released or core.manager_link.rejected, 3000)
    assert core.manager_link.released == is_awaited


@pytest.mark.parametrize("with_manager", [False, True])
def test_returning_node_gets_its_former_shards_at_once(with_manager):
    cluster = Stoppable(shards=64)
    before = cluster.placement()
    cluster.terminate("server2")
    without = cluster.placement()
    if with_manager:
        cluster.replace_manager(cluster.durable)
    cluster.advance(3000)
    cluster.write(NEW)
    assert (cluster.awaited(), cluster.placement()) == (["server2"], without)
    assert "server2" in next_steps(cluster.status())[0]
    cluster.start_node("server2")
    assert cluster.until(lambda: cluster.status()["moving"]["shards"], 500)
    assert cluster.status()["moving"]["shards"] == sum("server2" in names for _, names in before)
    assert cluster.until(cluster.is_healthy)
    assert (cluster.awaited(), cluster.placement(), cluster.read()) == ([], before, NEW)


@pytest.mark.parametrize(
    "end",
    [
        lambda cluster: cluster.advance(RETURN_MS),
        lambda cluster: cluster.crash_node("server2"),
        lambda cluster: cluster.command("forget", name="server1"),
        lambda cluster: cluster.command("rebalance"),
        lambda cluster: cluster.start_node("server6"),
    ],
    ids=["timeout", "one copy", "forget", "rebalance", "replacement"],
)
def test_shards_are_copied_when_the_wait_ends(end):
    cluster = Stoppable()
    cluster.terminate("server1")
    assert cluster.awaited() == ["server1"]
    end(cluster)
    assert not cluster.awaited()
    assert cluster.until(cluster.is_healthy, 3000)


@pytest.mark.parametrize(
    ("kind", "settings"), [(InMemory, {}), (Stoppable, {"replicas": 2}), (Stoppable, {"min_in_sync": 3})]
)
def test_node_is_not_awaited_without_a_wal_or_enough_other_copies(kind, settings):
    cluster = kind(**settings)
    cluster.terminate("server1")
    assert cluster.until(cluster.is_healthy, 3000)


def test_replay_extends_the_wait_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(planned_stops, "RETURN_MS", 2000)
    monkeypatch.setattr(planned_stops, "REPLAY_MS", 5500)
    cluster = Stoppable()
    cluster.terminate("server1")
    progress = encode(Join("server1", "tcp://server1:2", "", 1.0, True, 1, reading=0.5), 0, 2**40, 0, 0)
    for expected in [["server1"]] * 4 + [[]]:
        cluster.manager.receive(b"server1#2", progress)
        assert cluster.awaited() == expected
