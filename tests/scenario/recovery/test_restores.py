"""Tests of managers and nodes that are restored from backups, in clusters with disks (SAFETY 30, 33, 35)."""

from dataclasses import replace

import pytest

from tests.scenario.recovery.clusters import NEW, OLD, Durable
from tests.support.wording import check_wording
from zkv.core import cluster_version
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, shard_of
from zkv.text.next_steps import next_steps

ALONE_MS = NO_MEMBERS_WAIT_MS + 1000.0
"""After this time, a manager whose nodes are all dead has started a timeline."""


@pytest.mark.parametrize("nodes_down_ms", [None, 100.0, ALONE_MS], ids=["running", "restarting", "late"])
def test_manager_restored_from_an_abandoned_timeline_takes_the_map_from_the_nodes(nodes_down_ms):
    cluster = Durable()
    abandoned = cluster.abandoned_state()
    cluster.restart_nodes()
    cluster.write(NEW)
    if nodes_down_ms:
        cluster.stop_nodes()
    cluster.replace_manager(abandoned)
    if nodes_down_ms:
        cluster.advance(nodes_down_ms)
        cluster.start_nodes()
    cluster.advance(100)
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW
    assert cluster.alive() == set(cluster.nodes)
    assert "diverged" not in cluster.status()


@pytest.mark.parametrize("has_newcomer", [False, True])
def test_manager_restored_from_an_abandoned_timeline_with_higher_versions_takes_the_map_from_the_nodes(has_newcomer):
    cluster = Durable()
    abandoned = cluster.abandoned_state(ahead_ms=10**10)
    cluster.restart_nodes()
    cluster.write(NEW)
    assert cluster.map.version < abandoned.map.last_change
    cluster.stop_nodes()
    cluster.replace_manager(abandoned)
    if has_newcomer:  # it installs the abandoned map, and shows it to the manager again
        cluster.start_node("server4")
        cluster.advance(500)
    cluster.start_nodes("server1", "server2", "server3")
    cluster.advance(100)
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


def test_node_that_keeps_a_map_which_the_manager_gave_up_as_unused_is_reported_until_it_follows():
    cluster = Durable()
    abandoned = cluster.abandoned_state(ahead_ms=10**10)
    cluster.restart_nodes()
    cluster.stop_nodes()
    cluster.replace_manager(abandoned)
    newcomer = cluster.start_node("server4")
    assert cluster.until(lambda: newcomer.core.map.descends_from(abandoned.map.version))
    install = newcomer.core.installer.install
    newcomer.core.installer.install = lambda *args: None
    cluster.start_nodes("server1", "server2", "server3")
    assert cluster.until(cluster.served)
    cluster.advance(2000)
    assert cluster.status()["diverged"] == ["server4"]
    assert "DIVERGED" in cluster.command("reset", shards=[0])
    newcomer.core.installer.install = install
    assert cluster.until(lambda: "diverged" not in cluster.status())
    assert cluster.read() == OLD


def test_late_node_whose_unknown_map_has_changed_no_shard_is_not_reported_as_diverged():
    cluster = Durable()
    old = cluster.durable
    cluster.replace_manager(old)
    assert cluster.until(lambda: all(node.core.map.version > old.map.version for node in cluster.nodes.values()))
    cluster.crash_manager()
    cluster.stop_nodes()
    cluster.restart_manager_on(old)
    cluster.advance(ALONE_MS)
    cluster.start_nodes("server1")
    cluster.advance(400)
    late = cluster.start_node("server2")
    cluster.interceptor = lambda kind, sender, receiver, message: receiver is late
    cluster.advance(3000)
    assert not cluster.map.descends_from(late.core.map.version)
    assert "diverged" not in cluster.status()


def test_learner_that_got_nothing_under_abandoned_maps_rejoins_after_a_restart():
    cluster = Durable(nodes=2, shards=1)
    cluster.stop_nodes("server2")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 1 and cluster.served())
    base, primary = cluster.durable, cluster.nodes["server1"]
    cluster.interceptor = lambda kind, sender, receiver, message: receiver is primary
    del cluster.drives["server2"]
    cluster.start_nodes("server2")
    assert cluster.until(lambda: cluster.nodes["server2"].core.map.version > base.map.version + 1)
    assert cluster.until(lambda: cluster.nodes["server2"].core.map.shards[0].learners)
    cluster.stop_nodes("server2")
    cluster.advance(100)
    cluster.replace_manager(base)
    cluster.advance(100)
    cluster.interceptor = None
    assert cluster.until(lambda: primary.core.map.version > base.map.version and cluster.served())
    cluster.start_nodes("server3")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 2)
    cluster.stop_nodes("server3")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 1)
    cluster.start_nodes("server2")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 2)
    assert cluster.read() == OLD


@pytest.mark.parametrize("has_written", [False, True])
def test_backfilled_learner_follows_its_primary_unless_it_has_a_write_of_the_abandoned_maps(has_written):
    cluster = Durable(nodes=2, shards=1)
    cluster.stop_nodes("server2")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 1 and cluster.served())
    base, drive, send = cluster.durable, cluster.drives["server1"], cluster.from_node
    logged = len(drive)
    cluster.from_node = lambda node, to, frame: frame[wire.KIND_OFFSET] == wire.FILLED or send(node, to, frame)
    learner = cluster.start_node("server3").core
    assert cluster.until(lambda: learner.state.storage.stale.sealed)
    assert learner.map.shards[0].changed > base.map.version + 1
    if has_written:
        cluster.write(NEW)
    cluster.stop_nodes()
    del cluster.from_node
    drive.lose(logged)
    cluster.replace_manager(base)
    cluster.start_nodes("server1")
    assert cluster.until(cluster.served)
    cluster.start_nodes("server3")
    cluster.advance(3000)
    assert cluster.status().get("diverged") == (["server3"] if has_written else None)
    assert has_written or cluster.nodes["server3"].boot in cluster.map.shards[0].replicas


def test_old_manager_that_runs_alone_releases_no_withheld_shard():
    cluster = Durable()
    old, first = cluster.durable, cluster.map.shards[0]
    cluster.restart_nodes()
    cluster.write(NEW)
    cluster.stop_nodes()
    withheld = replace(old.map, shards=(first._replace(withheld=True), *old.map.shards[1:]))
    cluster.replace_manager(replace(old, map=withheld))
    cluster.advance(ALONE_MS)
    assert cluster.map.version > old.map.version
    assert cluster.map.shards == withheld.shards
    cluster.start_nodes()
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


@pytest.mark.parametrize("has_written", [False, True])
def test_only_replica_leaves_an_abandoned_map_unless_it_has_written_under_it(has_written):
    """Each node has one shard, and has restarted under a manager that never knew of the other's restart."""
    cluster = Durable(nodes=2, shards=2, replicas=1, scatter_width=0)
    base = cluster.durable
    for name in ("server1", "server2"):
        cluster.stop_nodes()
        cluster.replace_manager(base)
        cluster.manager.wall_ms += 10**9 * (name == "server2")
        node = cluster.start_node(name).core
        assert cluster.until(lambda node=node: node.primary.active)
        if has_written:
            cluster.write({key: "new" for key in OLD if shard_of(key, 2) in node.primary.active})
    cluster.start_nodes("server1")
    cluster.advance(3000)
    assert cluster.status().get("diverged") == (["server1"] if has_written else None)
    assert has_written or cluster.read() == OLD


def test_node_restored_from_a_backup_with_an_abandoned_map_rejoins():
    cluster = Durable(nodes=3, shards=1, replicas=3)
    backup, abandoned = cluster.drives["server1"].backup(), cluster.abandoned_state()
    current = cluster.durable
    cluster.stop_nodes()
    cluster.restore_node("server1", backup)
    cluster.replace_manager(abandoned)
    cluster.start_nodes("server1")
    assert cluster.until(lambda: cluster.nodes["server1"].core.map.version == abandoned.map.version)
    cluster.stop_nodes()
    cluster.replace_manager(current)
    cluster.start_nodes("server2", "server3")
    assert cluster.until(cluster.served)
    cluster.write(NEW)
    cluster.start_nodes("server1")
    assert cluster.until(lambda: cluster.nodes["server1"].boot in cluster.map.shards[0].replicas)
    assert cluster.read() == NEW


@pytest.mark.parametrize("has_newcomer", [False, True])
def test_old_manager_that_has_run_alone_takes_the_map_from_the_nodes_that_return(has_newcomer):
    cluster = Durable()
    old = cluster.durable
    cluster.restart_nodes()
    cluster.write(NEW)
    cluster.stop_nodes()
    cluster.replace_manager(old)
    if has_newcomer:
        cluster.start_node("server4")
    cluster.advance(ALONE_MS)
    assert cluster.map.fork_version == old.map.version
    cluster.start_nodes()
    cluster.advance(100)
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW
    assert cluster.until(lambda: all(node.core.primary.active for node in cluster.nodes.values()))
    assert cluster.alive() == set(cluster.nodes)


def test_old_manager_that_has_run_alone_waits_for_a_newer_map_before_it_restores_a_shard():
    """server1 returns first, and has missed the restart of server2 just as the manager's backup has."""
    cluster = Durable(nodes=2, replicas=1, scatter_width=0)
    old = cluster.durable
    cluster.stop_nodes()
    cluster.start_nodes("server2")
    assert cluster.until(lambda: cluster.nodes["server2"].core.primary.active)
    cluster.stop_nodes()
    cluster.replace_manager(old)
    cluster.advance(ALONE_MS)
    cluster.start_nodes("server1")
    cluster.advance(3000)
    cluster.start_nodes("server2")
    assert cluster.until(cluster.served)
    assert cluster.read() == OLD


def split_history(**settings):
    """Return a cluster whose manager has continued with the old data of server2, while server1 has the newer data."""
    cluster = Durable(nodes=2, shards=1, **settings)
    old = cluster.durable
    cluster.stop_nodes("server2")
    assert cluster.until(lambda: len(cluster.map.shards[0].replicas) == 1 and cluster.served())
    cluster.write(NEW)
    cluster.stop_nodes()
    cluster.replace_manager(old)
    cluster.start_nodes("server2")
    assert cluster.until(cluster.served)
    cluster.start_nodes("server1")
    cluster.advance(2000)
    return cluster


def test_no_shard_is_reset_while_a_diverged_node_runs():
    cluster = split_history(on_loss="reset", loss_grace_s=0.0)
    cluster.start_node("server3").pause()
    cluster.stop_nodes("server2")
    cluster.nodes["server3"].resume()
    cluster.advance(8000)
    assert cluster.status()["resets"] == 0
    assert cluster.status()["diverged"] == ["server1"]
    assert "DIVERGED" in cluster.command("reset")
    advice = next_steps(cluster.status())
    check_wording("\n".join(advice))
    assert "reset" not in str(advice)


def test_data_of_a_diverged_node_is_served_once_the_other_history_is_moved_aside():
    cluster = split_history()
    assert cluster.read() == OLD
    assert cluster.status()["diverged"] == ["server1"]
    cluster.stop_nodes("server2")
    del cluster.drives["server2"]
    cluster.replace_manager(None)
    cluster.start_nodes()
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


def restore_one_of_two(starts=1):
    """Return a cluster in which only server1 runs, from a backup, while server2 has newer data on its disk."""
    cluster = Durable(nodes=2, shards=1)
    backup = cluster.drives["server1"].backup()
    cluster.write(NEW)
    cluster.crash_manager()
    cluster.stop_nodes()
    cluster.restore_node("server1", backup)
    cluster.start_manager()
    for _ in range(starts - 1):
        cluster.start_nodes("server1")
        cluster.advance(300)
        cluster.stop_nodes()
    cluster.start_nodes("server1")
    cluster.advance(20_000)
    return cluster


@pytest.mark.parametrize("starts", [1, 2])
def test_restored_node_waits_for_the_replica_that_has_newer_data(starts):
    cluster = restore_one_of_two(starts)
    assert not cluster.served()
    cluster.start_nodes("server2")
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


def test_offered_copy_is_not_reset_and_is_served_once_the_other_node_starts_empty():
    cluster = restore_one_of_two()
    assert "cannot reset" in cluster.command("reset")
    advice = next_steps(cluster.status())
    check_wording("\n".join(advice))
    assert "reset" not in str(advice)
    del cluster.drives["server2"]
    cluster.start_nodes("server2")
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == OLD


def test_status_asks_for_the_stopped_replicas_before_it_offers_the_data_of_a_restored_node():
    cluster = Durable()
    backup = cluster.drives["server1"].backup()
    cluster.restart_nodes()
    cluster.write(NEW)
    cluster.crash_manager()
    cluster.stop_nodes()
    cluster.restore_node("server1", backup)
    cluster.start_manager()
    cluster.start_nodes("server1")
    cluster.advance(20_000)
    assert [(copy["node"], copy["restored"]) for copy in cluster.status()["stale_copies"]] == [("server1", True)]
    advice, _ = next_steps(cluster.status())
    check_wording(advice)
    assert advice.startswith("what to do: restart server2, server3 ")
    cluster.start_nodes("server2", "server3")
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


def test_nodes_restored_under_a_newer_manager_keep_their_data():
    cluster = Durable()
    backups = {name: drive.backup() for name, drive in cluster.drives.items()}
    cluster.restart_nodes()
    cluster.crash_manager()
    cluster.stop_nodes()
    for name, backup in backups.items():
        cluster.restore_node(name, backup)
    cluster.start_manager()
    cluster.start_nodes()
    cluster.advance(ALONE_MS + 2000)
    assert "cannot reset" in cluster.command("reset")
    advice = next_steps(cluster.status())
    check_wording("\n".join(advice))
    assert "reset" not in str(advice)
    assert cluster.adopt() == OLD
    assert cluster.until(cluster.is_healthy)


@pytest.mark.parametrize("nodes_restart", [False, True])
def test_version_is_restored_when_a_cluster_that_lost_its_manager_and_a_node_is_healthy(nodes_restart):
    """The lost node stays missing, so it would hold back a version that the others had forgotten."""
    cluster = Durable()
    cluster.advance(2000)
    cluster.crash_manager()
    lost = cluster.nodes["server3"]
    lost.pause()
    if nodes_restart:
        cluster.stop_nodes("server1", "server2")
    cluster.restart_manager_on(None)
    cluster.start_nodes("server1", "server2")
    assert cluster.give_up_unheard() == ["server3"]
    assert cluster.until(lambda: cluster.manager.core.health().health == "healthy")
    assert cluster.durable.cluster_version == cluster_version.CURRENT
    assert cluster.manager.core.users.is_decided
    assert cluster.manager.core.clock.is_known
    assert cluster.read() == OLD


@pytest.mark.parametrize("is_lost", [False, True], ids=["old state", "no state"])
def test_restored_manager_takes_the_settings_from_the_nodes(is_lost):
    cluster = Durable(memory_limit_bytes=2**20, eviction="lru")
    old = cluster.durable
    cluster.send_admin("set", memory_limit_bytes=2**30, eviction="none")
    cluster.advance(3000)
    cluster.replace_manager(None if is_lost else old)
    for _ in range(200):
        cluster.advance(20)
        assert {node.core.state.settings.eviction for node in cluster.nodes.values()} == {"none"}
    assert (cluster.durable.settings.memory_limit_bytes, cluster.durable.settings.eviction) == (2**30, "none")


@pytest.mark.parametrize("case", ["same shards", "changed shards", "second start"])
def test_old_manager_that_has_run_alone_takes_the_settings_from_the_nodes(case):
    cluster = Durable(memory_limit_bytes=2**20, eviction="lru")
    old = cluster.durable
    if case == "changed shards":
        cluster.restart_nodes()
    cluster.send_admin("set", memory_limit_bytes=2**30, eviction="none")
    cluster.advance(3000)
    cluster.crash_manager()
    cluster.stop_nodes()
    cluster.restart_manager_on(old)
    cluster.advance(ALONE_MS)
    if case == "second start":
        cluster.replace_manager(cluster.durable)
    cluster.start_nodes()
    policies = set()

    def record_policies(kind, sender, receiver, message):
        """Look at every frame, because the manager corrects wrong settings within a round trip."""
        policies.update(node.core.state.settings.eviction for node in cluster.nodes.values())
        return False

    cluster.interceptor = record_policies
    cluster.advance(2000)
    assert policies == {"none"}
    assert cluster.until(cluster.is_healthy)
    assert (cluster.durable.settings.memory_limit_bytes, cluster.durable.settings.eviction) == (2**30, "none")


def test_node_with_a_higher_version_of_an_abandoned_timeline_rejoins():
    """The manager's clock was set back, so that its timeline lies below one that only server3 has seen."""
    cluster = Durable()
    base, node = cluster.durable, cluster.nodes["server3"]
    cluster.replace_manager(base)
    cluster.manager.wall_ms += 10**9
    for other in ("server1", "server2"):
        cluster.network.partition((node.pid, cluster.nodes[other].pid), hold=False)
    cluster.interceptor = lambda kind, sender, receiver, message: (
        receiver is not node and sender is cluster.manager and cluster.map.version > base.map.version
    )
    assert cluster.until(lambda: node.core.map.version > base.map.version)
    node.pause()
    cluster.crash_manager()
    cluster.advance(100)
    cluster.interceptor = None
    cluster.restart_manager_on(base)
    cluster.manager.wall_ms -= 10**9
    assert cluster.until(lambda: cluster.manager.core.recovery.is_done)
    assert cluster.map.version < node.core.map.version
    cluster.network.heal()
    node.resume()
    assert cluster.until(lambda: node.core.map.version == cluster.map.version and node.core.primary.active)
    assert cluster.read() == OLD


def test_copy_that_was_cleared_under_an_abandoned_map_is_not_offered_after_restarts():
    cluster = Durable(nodes=2, shards=2, replicas=1, scatter_width=0)
    base, drained = cluster.durable, cluster.nodes["server1"]
    cluster.stop_nodes("server2")
    cluster.start_node("server3")
    cluster.advance(500)
    cluster.send_admin("drain", name="server1", force=False)
    assert cluster.until(lambda: not any(drained.boot in shard.replicas for shard in drained.core.map.shards))
    cluster.stop_nodes()
    cluster.replace_manager(base)
    cluster.manager.wall_ms += 10**9
    cluster.start_nodes("server2")
    cluster.advance(15_000)
    for _ in range(3):
        cluster.start_nodes("server1")
        cluster.advance(8000)
        assert not cluster.served(), "server3 has the only copy of a shard"
        cluster.stop_nodes("server1")


def test_time_resumes_after_a_full_stop_although_a_lost_machine_is_never_proven_dead():
    cluster = Durable()
    cluster.advance(2000)
    cluster.crash_manager()
    lost = cluster.nodes["server3"]
    lost.pause()
    cluster.stop_nodes("server1", "server2")
    cluster.start_manager()
    cluster.start_nodes("server1", "server2")
    assert cluster.until(lambda: cluster.manager.core.health().health == "healthy")
    assert cluster.map.members[lost.boot].state != DEAD
    assert cluster.manager.core.clock.is_known
