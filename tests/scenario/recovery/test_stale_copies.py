"""Nodes that fall out of sync keep their copies, and an operator can adopt those (SAFETY 67)."""

from dataclasses import replace
from math import inf

import pytest

from tests.scenario.recovery.clusters import LARGE, NEW, OLD, SLOW_BACKFILL, Cluster
from tests.support.wording import check_wording
from zkv.core import operations
from zkv.core.manager.event_log import KINDS
from zkv.core.manager.membership.roster import FORGET_DEAD_MS
from zkv.core.node.reconfiguration.copy_keeper import REPLACED_MS
from zkv.text.next_steps import next_steps
from zkv.text.stale_copies import stale_copy_lines


class InMemory(Cluster):
    has_drives = False


class RightClocks(Cluster):
    has_wrong_clocks = False


def after_last_disk_is_lost(**settings):
    """Return a cluster in which server1 has OLD, server2 has NEW, and the only in-sync replica is dead."""
    cluster = Cluster(replicas=3, **settings)
    cluster.stop_in_turn("server1")
    cluster.write(NEW)
    cluster.stop_in_turn("server2", "server3")
    cluster.start_nodes("server1", "server2")
    cluster.advance(3000)
    return cluster


def test_rule_67_status_names_the_newest_copy_which_is_served_only_after_its_adoption():
    cluster = after_last_disk_is_lost()
    first_death = next(e for e in cluster.manager.core.log.of_kinds(["death"]) if e.data["node"] == "server2")
    cluster.advance(FORGET_DEAD_MS)
    cluster.stop_nodes()
    cluster.start_nodes("server1", "server2")
    cluster.advance(3000)
    assert not any(node.alive and node.core.primary.active for node in cluster.nodes.values())
    status = cluster.status()
    copy = {"node": "server2", "shards": [0, 1, 2, 3], "restored": False, "incomplete": False, "later_writes_on": None}
    assert status.get("stale_copies") == [copy | {"out_of_sync_ms": first_death.time_ms}]
    check_wording("\n".join(stale_copy_lines(status["stale_copies"]) + next_steps(status)))
    assert cluster.adopt() == NEW


def test_status_asks_for_the_nodes_that_stopped_before_the_one_that_lost_its_disk():
    cluster = Cluster(replicas=3)
    cluster.stop_in_turn("server1", "server2", "server3")
    del cluster.drives["server3"]
    cluster.start_nodes("server3")
    cluster.advance(FORGET_DEAD_MS)
    assert "stopped earlier" in next_steps(cluster.status())[-1]


def test_nodes_that_report_copies_still_announce_their_tables():
    cluster = after_last_disk_is_lost()
    cluster.replace_manager(cluster.durable)
    assert cluster.until(lambda: cluster.manager.core.state.policies.is_decided)


@pytest.mark.parametrize("is_newest_boot_higher", [False, True])
def test_rule_67_newest_copy_is_adopted_with_either_order_of_boot_ids(is_newest_boot_higher):
    cluster = after_last_disk_is_lost()
    while (cluster.nodes["server2"].boot > cluster.nodes["server1"].boot) != is_newest_boot_higher:
        cluster.stop_nodes()
        cluster.start_nodes("server1", "server2")
        cluster.advance(3000)
    assert cluster.adopt() == NEW


def test_rule_67_late_command_does_not_adopt_older_copies_than_were_confirmed():
    cluster = after_last_disk_is_lost()
    confirmed = cluster.status()["stale_copies"]
    assert {copy["node"] for copy in confirmed} == {"server2"}
    cluster.stop_in_turn("server2")
    assert "changed since they were listed" in cluster.command("adopt", confirmed=confirmed)
    cluster.start_nodes("server2")
    cluster.advance(3000)
    assert cluster.adopt(confirmed=cluster.status()["stale_copies"]) == NEW


def test_rule_35_backup_from_before_a_backfill_offers_no_empty_copy_at_its_second_start():
    cluster = Cluster(shards=1)
    first, second = map(cluster.map.name_of, cluster.map.shards[0].replicas)
    (spare,) = cluster.alive() - {first, second}
    backup = cluster.drives[spare].backup()
    cluster.stop_in_turn(first)
    assert cluster.until(lambda: cluster.nodes[spare].boot in cluster.map.shards[0].replicas)
    cluster.stop_in_turn(second, spare)
    cluster.restore_node(spare, backup)
    cluster.start_nodes(second, spare)
    cluster.advance(1000)
    cluster.stop_in_turn(spare)
    cluster.start_nodes(spare)
    assert not cluster.until(cluster.served, 12_000)
    assert cluster.adopt() == OLD


def test_operator_can_choose_an_older_copy():
    cluster = after_last_disk_is_lost()
    assert "no running node named" in cluster.command("adopt", name="server3")
    assert cluster.adopt(name="server1") == OLD


def test_stale_copies_are_replaced_if_the_in_sync_replica_returns():
    cluster = after_last_disk_is_lost()
    cluster.start_nodes("server3")
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW
    assert not any(node.core.wal.held_segments() for node in cluster.nodes.values())


def test_reset_discards_the_stale_copies():
    cluster = after_last_disk_is_lost()
    cluster.send_admin("reset")
    assert cluster.until(cluster.served)
    assert cluster.read() == dict.fromkeys(OLD)
    assert not cluster.storage("server1").stale.copies


def test_drained_node_stays_while_it_has_a_copy_of_a_lost_shard():
    cluster = after_last_disk_is_lost()
    cluster.send_admin("set", min_in_sync=1)
    cluster.send_admin("drain", name="server2", force=True)
    cluster.advance(3000)
    assert cluster.adopt() == NEW
    assert cluster.until(lambda: "server2" not in cluster.alive())


@pytest.mark.parametrize("kind", [Cluster, InMemory])
def test_partitioned_node_keeps_its_copy_and_the_sessions_that_deduplicate_retries(kind):
    cluster = kind(nodes=2)
    cluster.reply_loss = 1.0
    client = cluster.client("counter")
    call = client.submit(operations.INCR, ["count"], [1], 30_000.0, (None, None))
    cluster.advance(200)
    client.pause()
    cluster.isolate("server1")
    cluster.stop_in_turn("server2")
    cluster.network.heal()
    cluster.advance(3000)
    assert not call.done
    cluster.reply_loss = 0.0
    assert cluster.adopt() == OLD
    client.inbox.clear()
    client.resume()
    assert cluster.until(lambda: call.done)
    assert (call.failures, cluster.get(cluster.client("reader"), ["count"])) == ({}, {"count": 1})


def test_adoption_is_refused_while_the_in_sync_replica_is_only_silent():
    cluster = Cluster(nodes=2)
    cluster.stop_in_turn("server1")
    cluster.nodes["server2"].pause()
    cluster.start_nodes("server1")
    assert cluster.until(lambda: cluster.status().get("stale_copies"))
    assert "not proven dead" in cluster.command("adopt")


@pytest.mark.parametrize("kind", [Cluster, InMemory])
def test_rule_67_copy_survives_the_death_of_the_source_of_its_backfill(kind):
    cluster = kind(shards=1, **SLOW_BACKFILL)
    cluster.write(LARGE)
    cluster.isolate("server1")
    cluster.write({key: value.upper() for key, value in LARGE.items()})
    cluster.network.heal()
    assert cluster.until(lambda: 0 < cluster.storage("server1").store.count_keys() < len(LARGE))
    cluster.stop_in_turn("server2")
    assert cluster.adopt() == LARGE


def test_learner_that_restarts_before_it_sees_its_promotion_has_the_new_copy():
    cluster = Cluster(**SLOW_BACKFILL)
    cluster.stop_in_turn("server1")
    cluster.write(LARGE)
    cluster.start_nodes("server1")
    learner, persist = cluster.nodes["server1"], cluster.persist

    def hide_promotion(effect):
        persist(effect)
        if any(learner.boot in shard.replicas for shard in cluster.manager.core.state.map.shards):
            learner.pause()

    cluster.persist = hide_promotion
    assert cluster.until(lambda: all(learner.boot in shard.replicas for shard in cluster.map.shards))
    assert all(learner.boot in shard.learners for shard in learner.core.map.shards)
    cluster.persist = persist
    cluster.stop_in_turn("server2", "server1")
    cluster.start_nodes("server1")
    assert cluster.until(cluster.served)
    assert cluster.read() == LARGE


def test_rule_67_copy_survives_a_power_failure_that_erases_the_start_of_its_backfill():
    cluster = Cluster(shards=1, **SLOW_BACKFILL)
    cluster.write(LARGE)
    synced = len(cluster.drives["server1"])
    cluster.isolate("server1")
    cluster.write({key: value.upper() for key, value in LARGE.items()})
    cluster.network.heal()
    assert cluster.until(lambda: 0 < cluster.storage("server1").store.count_keys() < len(LARGE))
    cluster.stop_in_turn("server2", "server1")
    cluster.drives["server1"].lose(synced)
    cluster.torn.add("server1")
    cluster.start_nodes("server1")
    assert cluster.adopt() == LARGE


def test_copy_in_memory_gives_way_to_its_backfill_at_the_memory_limit():
    cluster = InMemory(memory_limit_bytes=500_000, **SLOW_BACKFILL)
    cluster.write(LARGE)
    cluster.isolate("server1")
    cluster.network.heal()
    storage, sizes = cluster.storage("server1"), []

    def is_healed():
        sizes.append(storage.used_bytes + sum(copy.memory.bytes for copy in storage.stale.copies.values()))
        return cluster.is_healthy()

    assert cluster.until(is_healed)
    assert max(sizes) <= 500_000


def test_rule_67_copy_survives_compaction_and_a_crash_during_its_load():
    cluster = after_last_disk_is_lost()
    drive, node = cluster.drives["server2"], cluster.nodes["server2"]
    node.core.wal.needs_header, end = True, len(drive)
    while drive.segments[0] < end:
        node.core.wal.repeat_header()
        cluster.advance(100)
    assert drive.retired
    cluster.send_admin("adopt")
    while not cluster.storage("server2").count_keys():
        cluster.advance(0.01)
    assert cluster.storage("server2").stale.loading
    cluster.stop_in_turn("server2")
    cluster.start_nodes("server2")
    assert not cluster.until(cluster.served, 12_000)
    assert cluster.adopt() == NEW
    cluster.restart_nodes()
    assert cluster.read() == NEW


def test_copies_are_discarded_once_their_shards_have_done_without_the_node():
    cluster = Cluster(nodes=5, shards=16)
    cluster.stop_in_turn("server1")
    assert cluster.until(cluster.is_healthy)
    cluster.start_nodes("server1")
    cluster.advance(REPLACED_MS)
    assert cluster.storage("server1").stale.copies
    assert cluster.until(lambda: not cluster.storage("server1").stale.copies)


@pytest.mark.extended
@pytest.mark.parametrize("flaw", ["restored", "gaps", "rolled back"])
@pytest.mark.parametrize("absence_ms", [0, FORGET_DEAD_MS + 5000], ids=["together", "forgotten"])
def test_rule_67_flawed_disk_of_the_last_replica_does_not_win_against_a_newer_one(flaw, absence_ms):
    cluster = Cluster(nodes=2)
    backup = cluster.drives["server2"].backup()
    cluster.write(NEW)
    cluster.stop_in_turn("server1", "server2")
    backup.is_restored, backup.is_marked = flaw == "restored", flaw == "gaps"
    cluster.drives["server2"] = backup
    cluster.start_nodes("server2")
    cluster.advance(500)
    cluster.stop_nodes("server2")
    cluster.start_nodes("server2")
    cluster.advance(absence_ms)
    cluster.start_nodes("server1")
    assert not cluster.until(cluster.served, 12_000)
    assert cluster.adopt() == NEW


def test_rule_67_backup_does_not_win_against_a_missing_node_that_joined_after_it():
    cluster = Cluster(nodes=2)
    backups = {name: drive.backup() for name, drive in cluster.drives.items()}
    cluster.stop_in_turn("server2")
    cluster.start_nodes("server3")
    assert cluster.until(lambda: all(len(shard.replicas) == 2 for shard in cluster.map.shards))
    cluster.write(NEW)
    cluster.stop_in_turn("server3")
    cluster.advance(FORGET_DEAD_MS + 5000)
    cluster.stop_in_turn("server1")
    for name, backup in backups.items():
        cluster.restore_node(name, backup)
    cluster.start_nodes(*backups)
    assert not cluster.until(cluster.served, 12_000)
    assert "restart server3" in " ".join(next_steps(cluster.status()))
    cluster.start_nodes("server3")
    cluster.advance(3000)
    assert cluster.adopt() == NEW


def test_backup_that_is_newer_than_every_stale_copy_is_served_without_an_operator():
    cluster = Cluster(nodes=2)
    cluster.stop_in_turn("server1")
    cluster.write(NEW)
    cluster.stop_in_turn("server2")
    cluster.restore_node("server2", cluster.drives["server2"])
    cluster.start_nodes("server2")
    assert cluster.until(cluster.served)
    assert cluster.read() == NEW


def test_whole_copy_is_preferred_to_a_later_one_with_gaps():
    cluster = after_last_disk_is_lost()
    for copy in cluster.storage("server2").stale.copies.values():
        copy.report = copy.report._replace(is_incomplete=True)
    cluster.advance(2000)
    assert [(copy["node"], copy["later_writes_on"]) for copy in cluster.status()["stale_copies"]] == [
        ("server1", "server2")
    ]
    assert cluster.adopt(name="server2") == NEW
    assert "gaps" in cluster.manager.core.log.of_kinds(("adopted",))[-1].text


def test_stale_copy_is_kept_from_a_manager_that_has_continued_from_an_older_map():
    cluster = Cluster(replicas=3)
    cluster.stop_in_turn("server1")
    cluster.write(NEW)
    cluster.stop_in_turn("server2", "server3")
    cluster.start_nodes("server2")
    cluster.advance(1000)
    cluster.stop_in_turn("server2")
    cluster.replace_manager(None)
    cluster.start_nodes("server1")
    assert cluster.give_up_unheard() == ["server2", "server3"]
    assert cluster.until(cluster.served, 40_000)
    cluster.start_nodes("server2")
    assert cluster.until(lambda: cluster.status().get("diverged") == ["server2"])
    cluster.stop_nodes("server1")
    cluster.replace_manager(None)
    assert cluster.give_up_unheard() == ["server3"]
    assert cluster.adopt() == NEW


def hang_until_suspended(cluster, name):
    """Hang the disk of a node. Return the time at which the manager has heard."""
    node = cluster.nodes[name]
    node.drive.stalls_writes = True
    node.drive.stalls_until_ms = inf
    cluster.write(NEW)
    assert cluster.until(lambda: node.boot not in cluster.map.shards[0].replicas)
    return cluster.manager.core.log.of_kinds(["disk"])[0].time_ms


def restart_alone(cluster, name):
    """Start a node whose disk has hung, and return the status's description of the newest copy."""
    cluster.drives[name].stalls_until_ms = 0
    cluster.start_nodes(name)
    assert cluster.until(lambda: cluster.status().get("stale_copies"))
    (copy,) = cluster.status()["stale_copies"]
    return copy


def test_copy_of_a_suspended_replica_is_whole_and_dates_from_when_its_disk_hung():
    cluster = RightClocks(nodes=2, shards=1, min_in_sync=1)
    hung_ms = hang_until_suspended(cluster, "server2")
    cluster.advance(5000)
    events = cluster.manager.core.log.of_kinds(KINDS)  # a real manager stores them, but the simulated one does not
    cluster.crash_manager()
    cluster.stop_nodes()
    cluster.restart_manager_on(replace(cluster.durable, events=tuple(events)))
    copy = restart_alone(cluster, "server2")
    assert (copy["incomplete"], copy["out_of_sync_ms"]) == (False, hung_ms)


def test_copy_of_a_suspended_replica_that_the_map_has_forgotten_dates_from_when_its_disk_hung():
    cluster = Cluster(nodes=2, shards=1, min_in_sync=1)
    boot = cluster.nodes["server2"].boot
    hung_ms = hang_until_suspended(cluster, "server2")
    cluster.advance(5000)
    cluster.stop_nodes("server2")
    cluster.advance(FORGET_DEAD_MS + 5000)
    assert boot not in cluster.map.members
    cluster.stop_in_turn("server1")
    assert restart_alone(cluster, "server2")["out_of_sync_ms"] == hung_ms
    assert cluster.adopt() == OLD


def test_disk_that_has_recovered_from_a_hang_does_not_date_a_copy():
    cluster = Cluster(nodes=2, shards=1, min_in_sync=1)
    node = cluster.nodes["server2"]
    hang_until_suspended(cluster, "server2")
    node.drive.stalls_until_ms = 0
    assert cluster.until(lambda: node.boot in cluster.map.shards[0].replicas)
    cluster.advance(500)  # the node logs that map
    cluster.stop_in_turn("server2", "server1")
    death = cluster.manager.core.log.of_kinds(["death"])[0]
    copy = restart_alone(cluster, "server2")
    assert (copy["incomplete"], copy["out_of_sync_ms"]) == (False, death.time_ms)
