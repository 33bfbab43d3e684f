"""An operator changes the number of replicas of a running cluster (SAFETY 74)."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from zkv.core.protocol import wire

ITEMS = {f"key{number}": number for number in range(20)}


def filled_cluster(**settings):
    cluster = ManagedCluster(**settings)
    cluster.form()
    client = cluster.client()
    cluster.put(client, ITEMS)
    return cluster, client


def lose_frames(cluster, lost_kind):
    cluster.interceptor = lambda kind, sender, receiver, message: kind == lost_kind


def counts(cluster):
    return {len(shard.replicas) for shard in cluster.map.shards}


def has_settled(cluster, *, replicas, needed):
    def is_settled():
        nodes = [node.core.state.settings for node in cluster.nodes.values() if node.alive]
        are_current = all(settings.min_in_sync == needed for settings in nodes)
        return counts(cluster) == {replicas} and are_current and cluster.served()

    return cluster.until(is_settled)


def test_rule_74_writes_succeed_while_new_replicas_are_filled():
    cluster, client = filled_cluster(replicas=1)
    lose_frames(cluster, wire.FILLED)
    cluster.send_admin("set", replicas=3)
    cluster.advance(1000)
    assert counts(cluster) == {1}
    cluster.put(client, ITEMS)
    cluster.interceptor = None
    assert has_settled(cluster, replicas=3, needed=2)
    assert cluster.durable.settings.min_in_sync == 0  # it still follows the replicas
    assert cluster.get(client, list(ITEMS)) == ITEMS


def test_rule_74_chosen_min_in_sync_waits_for_the_new_replicas_too():
    cluster, client = filled_cluster(replicas=1)
    lose_frames(cluster, wire.FILLED)
    for changes in ({"replicas": 2}, {"min_in_sync": 2}):
        cluster.send_admin("set", **changes)
        cluster.advance(500)
        cluster.put(client, ITEMS)
    cluster.interceptor = None
    assert has_settled(cluster, replicas=2, needed=2)


def test_rule_74_min_in_sync_rises_although_a_node_dies_during_the_backfill():
    cluster, client = filled_cluster(replicas=1, shards=1)
    lose_frames(cluster, wire.FILLED)
    cluster.send_admin("set", replicas=3)
    assert cluster.until(lambda: cluster.map.shards[0].learners)
    cluster.crash_node(cluster.map.name_of(cluster.map.shards[0].learners[0]))
    cluster.interceptor = None
    cluster.put(client, ITEMS)
    assert has_settled(cluster, replicas=2, needed=2)


@pytest.mark.parametrize("state", ["current", "stale", "lost"])
def test_rule_74_next_manager_continues_to_fill_the_replicas(state):
    cluster, client = filled_cluster(replicas=1)
    stale = cluster.durable
    lose_frames(cluster, wire.FILLED)
    cluster.send_admin("set", replicas=3)
    cluster.advance(500)
    cluster.restore_manager({"current": cluster.durable, "stale": stale, "lost": None}[state])
    cluster.advance(3000)
    cluster.put(client, ITEMS)
    cluster.interceptor = None
    assert has_settled(cluster, replicas=3, needed=2)
    assert cluster.durable.settings.min_in_sync == 0


@pytest.mark.parametrize("state", ["stale", "lost"])
@pytest.mark.parametrize(("before", "after", "needed"), [(1, 3, 2), (3, 1, 1)])
def test_rule_74_manager_recovers_the_number_from_the_nodes(state, before, after, needed):
    cluster, _ = filled_cluster(replicas=before)
    stale = cluster.durable
    cluster.send_admin("set", replicas=after)
    assert has_settled(cluster, replicas=after, needed=needed)
    manager = cluster.restore_manager(stale if state == "stale" else None)
    assert cluster.until(lambda: manager.core.serves_all_shards)
    cluster.advance(1000)
    assert (cluster.durable.settings.replicas, counts(cluster)) == (after, {after})
    assert manager.core.status()["min_in_sync"] == needed


def test_rule_74_no_replica_is_dropped_until_all_nodes_have_the_settings():
    cluster, client = filled_cluster(replicas=3)
    cluster.advance(1500)
    lose_frames(cluster, wire.WELCOME)
    cluster.send_admin("set", replicas=1)
    cluster.advance(1000)
    cluster.put(client, ITEMS, timeout_ms=500)
    assert counts(cluster) == {3}
    cluster.interceptor = None
    assert has_settled(cluster, replicas=1, needed=1)
    assert cluster.get(client, list(ITEMS)) == ITEMS


def test_rule_74_primary_that_has_died_unnoticed_does_not_become_the_only_replica():
    cluster, client = filled_cluster(replicas=3)
    cluster.advance(1500)
    cluster.nodes["server1"].pause()
    cluster.send_admin("set", replicas=1)
    assert cluster.until(lambda: counts(cluster) == {1})
    assert cluster.get(client, list(ITEMS)) == ITEMS


def test_primaries_become_the_only_replicas():
    cluster, _ = filled_cluster(replicas=3, shards=6)
    primaries = [shard.primary for shard in cluster.map.shards]
    cluster.send_admin("set", replicas=1)
    assert has_settled(cluster, replicas=1, needed=1)
    assert [shard.primary for shard in cluster.map.shards] == primaries
