"""Tests that a WAL whose writes have failed is never mistaken for an up-to-date replica (SAFETY 34, 35)."""

from __future__ import annotations

import pytest

from tests.scenario.managed_cluster import Town
from zkv.core import operations
from zkv.core.manager.shards.disk_rejoin import REJOIN_WAIT_MS
from zkv.core.protocol import wire

KEYS = [f"key{number}" for number in range(12)]
OLD, NEW = dict.fromkeys(KEYS, "old"), dict.fromkeys(KEYS, "new")


class DiskTown(Town):
    has_drives = True


def formed(seed=1, nodes=2):
    town = DiskTown(seed, nodes=nodes, replicas=nodes, scatter_width=1)
    town.form()
    client = town.client()
    town.put(client, OLD)
    return town, client


def stop_all(town):
    town.crash_manager()
    for name in town.nodes:
        town.crash_node(name)
        town.drives[name].is_failing = False
    town.start_manager()


def acknowledged_puts(town, client, value):
    calls = {key: town.ask(client, operations.PUT, [key], [value], 300.0) for key in KEYS}
    return {key for key, call in calls.items() if not call.failures and list(call.columns()[2]) == [wire.OK]}


@pytest.mark.parametrize("seed", range(3))
def test_stale_wal_that_returns_first_waits_for_the_complete_one(seed) -> None:
    town, client = formed(seed)
    town.drives["server1"].is_failing = True
    town.put(client, NEW)
    assert town.nodes["server1"].core.state.wal.disk.trouble == "failed"
    stop_all(town)
    town.start_node("server1")
    town.advance(3 * REJOIN_WAIT_MS)
    assert not town.nodes["server1"].core.primary.active
    town.start_node("server2")
    assert town.until(town.served)
    assert town.get(town.client("reader"), KEYS) == NEW


def test_stale_wal_is_served_when_other_replica_returns_empty() -> None:
    town, client = formed()
    town.drives["server1"].is_failing = True
    town.put(client, NEW)
    stop_all(town)
    del town.drives["server2"]
    for name in ("server1", "server2"):
        town.start_node(name)
    assert town.until(town.served)
    assert town.get(town.client("reader"), KEYS) == OLD


def test_node_that_cannot_disqualify_its_wal_acknowledges_nothing() -> None:
    town, client = formed(nodes=1)
    town.crash_manager()
    drive = town.drives["server1"]
    drive.is_failing, drive.takes_mark = True, False
    assert town.get(client, KEYS) == OLD
    assert acknowledged_puts(town, client, "new") == set()


def test_rewritten_wal_counts_as_complete_again() -> None:
    town, client = formed()
    drive = town.drives["server1"]
    drive.is_failing = True
    town.put(client, NEW)
    assert not town.ask(client, operations.DELETE, KEYS[:1]).failures
    drive.is_failing = False
    assert town.until(lambda: not drive.is_marked)
    town.advance(1000.0)
    stop_all(town)
    town.start_node("server1")
    assert town.until(town.served)
    assert town.get(town.client("reader"), KEYS) == NEW | {KEYS[0]: None}


def test_failed_primary_with_disk_durability_serves_reads_and_acknowledges_no_write() -> None:
    town, client = formed(nodes=1)
    town.nodes["server1"].is_strict = True
    drive = town.drives["server1"]
    drive.is_failing = True
    assert acknowledged_puts(town, client, "new") == set()
    assert list(town.ask(client, operations.DELETE, KEYS[1:2]).columns()[2]) == [wire.NO_ROOM]
    assert town.get(client, KEYS[1:]) == dict.fromkeys(KEYS[1:], "old")
    drive.is_failing = False
    assert town.until(lambda: not drive.is_marked)
    assert acknowledged_puts(town, client, "new") == set(KEYS)


@pytest.mark.parametrize("seed", range(3))
def test_wal_that_cannot_be_marked_is_disqualified_by_the_map(seed) -> None:
    town, client = formed(seed)
    drive, boot = town.drives["server1"], town.nodes["server1"].boot
    drive.is_failing, drive.takes_mark = True, False
    town.put(client, NEW)
    assert not town.map.members[boot].disk
    assert all(boot in shard.replicas for shard in town.map.shards)
    stop_all(town)
    town.start_node("server1")
    town.advance(3 * REJOIN_WAIT_MS)
    assert not town.nodes["server1"].core.primary.active
    town.start_node("server2")
    assert town.until(town.served)
    assert town.get(town.client("reader"), KEYS) == NEW


def test_map_shows_the_disk_again_after_a_rewrite() -> None:
    town, client = formed()
    drive, boot = town.drives["server1"], town.nodes["server1"].boot
    drive.is_failing, drive.takes_mark = True, False
    town.put(client, NEW)
    assert not town.map.members[boot].disk
    drive.is_failing = False
    assert town.until(lambda: town.map.members[boot].disk)
