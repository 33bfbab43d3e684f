"""A node exits after a disk error, and a WAL that lacks writes never passes for complete (SAFETY 34, 35, 70)."""

from __future__ import annotations

from math import inf

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.recovery.old_release import continue_without_wal, list_without_disk
from zkv.core import operations
from zkv.core.manager.shards.disk_rejoin import REJOIN_WAIT_MS
from zkv.core.protocol import wire

KEYS = [f"key{number}" for number in range(12)]
OLD, NEW = dict.fromkeys(KEYS, "old"), dict.fromkeys(KEYS, "new")


class DiskTown(ManagedCluster):
    has_drives = True

    def is_healthy(self):
        return self.manager.core.status()["health"] == "healthy" and self.served()

    def holds_shards(self, node):
        return any(node.boot in (*shard.replicas, *shard.learners) for shard in self.map.shards)

    def restart_only(self, name):
        self.stop_all()
        self.start_manager()
        self.start_node(name)


def formed(seed=1, nodes=2):
    managed = DiskTown(seed, nodes=nodes, replicas=nodes, scatter_width=max(1, nodes - 1))
    managed.form()
    client = managed.client()
    managed.put(client, OLD)
    return managed, client


def acknowledged_puts(managed, client, value):
    calls = {key: managed.ask(client, operations.PUT, [key], [value], 300.0) for key in KEYS}
    return {key for key, call in calls.items() if not call.failures and list(call.columns()[2]) == [wire.OK]}


@pytest.mark.parametrize("seed", range(3))
def test_rule_70_node_exits_after_an_error_and_is_backfilled_when_its_disk_works(seed) -> None:
    managed, client = formed(seed, nodes=3)
    failing = managed.nodes["server1"]
    failing.drive.is_failing = True
    managed.put(client, NEW)
    assert managed.alive() == {"server2", "server3"}
    failing.drive.is_failing = False
    assert managed.until(managed.is_healthy)
    managed.advance(1000.0)
    managed.restart_only("server1")
    assert managed.until(managed.served)
    assert managed.get(managed.client("reader"), KEYS) == NEW


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("nodes", [1, 3])
def test_rule_70_nodes_whose_disks_have_all_failed_return_without_an_operator(nodes, seed) -> None:
    managed, client = formed(seed, nodes)
    for drive in managed.drives.values():
        drive.is_failing = True
    assert acknowledged_puts(managed, client, "new") == set()
    assert not managed.alive()
    for drive in managed.drives.values():
        drive.is_failing = False
    assert managed.until(managed.is_healthy)
    assert managed.get(client, KEYS) == OLD
    assert acknowledged_puts(managed, client, "new") == set(KEYS)


# --- with processes of zkv 0.8 ----------------------------------------------------------------------------------------


def test_rule_70_node_exits_when_a_manager_of_the_last_release_gives_up_its_disk(monkeypatch) -> None:
    monkeypatch.setattr("zkv.core.manager.membership.disk_reports.SETTLE_MS", inf)  # that manager suspends no node
    managed, client = formed(nodes=3)
    hung = managed.nodes["server1"]
    hung.drive.stalls_until_ms = inf
    managed.ask(client, operations.PUT, KEYS[:1], ["old"], 1000.0)
    list_without_disk(managed.manager.core.roster, hung.boot)
    managed.advance(1000.0)
    assert acknowledged_puts(managed, client, "new") == set(KEYS)
    assert not hung.alive


def test_rule_70_node_of_the_last_release_that_cannot_log_is_suspended() -> None:
    managed, client = formed(nodes=3)
    old = managed.nodes["server1"]
    continue_without_wal(old)
    assert managed.until(lambda: not managed.holds_shards(old))
    managed.put(client, NEW)
    managed.advance(5000.0)
    assert (old.alive, managed.holds_shards(old)) == (True, False)


def with_replica_that_has_missed_writes(monkeypatch, *, is_marked):
    """Return a stopped cluster in whose sets server1 has stayed, although it has not logged the last writes."""
    monkeypatch.setattr("zkv.core.manager.membership.disk_reports.may_suspend", lambda *args: False)
    managed, client = formed()
    continue_without_wal(managed.nodes["server1"])
    managed.drives["server1"].is_marked = is_marked
    managed.advance(1000.0)
    managed.put(client, NEW)
    assert managed.holds_shards(managed.nodes["server1"])
    managed.restart_only("server1")
    return managed


@pytest.mark.parametrize("is_marked", [False, True])
def test_stale_wal_that_returns_first_waits_for_the_complete_one(monkeypatch, is_marked) -> None:
    managed = with_replica_that_has_missed_writes(monkeypatch, is_marked=is_marked)
    managed.advance(3 * REJOIN_WAIT_MS)
    assert not managed.nodes["server1"].core.primary.active
    managed.start_node("server2")
    assert managed.until(managed.served)
    assert managed.get(managed.client("reader"), KEYS) == NEW


def test_marked_wal_counts_as_complete_again_once_it_is_backfilled(monkeypatch) -> None:
    managed = with_replica_that_has_missed_writes(monkeypatch, is_marked=True)
    managed.start_node("server2")
    assert managed.until(lambda: managed.is_healthy() and not managed.drives["server1"].is_marked)
    managed.advance(1000.0)
    managed.restart_only("server1")
    assert managed.until(managed.served)
    assert managed.get(managed.client("reader"), KEYS) == NEW


def test_stale_wal_can_be_adopted_when_other_replica_returns_empty(monkeypatch) -> None:
    managed = with_replica_that_has_missed_writes(monkeypatch, is_marked=True)
    del managed.drives["server2"]
    managed.start_node("server2")
    managed.adopt_lost()
    assert managed.get(managed.client("reader"), KEYS) == OLD


def test_rule_70_forced_drain_keeps_the_last_replica_that_logs(monkeypatch) -> None:
    monkeypatch.setattr("zkv.core.manager.membership.disk_reports.may_suspend", lambda *args: False)
    managed, _ = formed()
    continue_without_wal(managed.nodes["server1"])
    managed.advance(1000.0)
    managed.send_admin("drain", name="server2", force=True)
    managed.advance(5000.0)
    assert {len(shard.replicas) for shard in managed.map.shards} == {2}
