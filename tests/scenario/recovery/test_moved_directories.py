"""A node on a copied directory claims what it has received there, and only reports what it inherited (SAFETY 36)."""

import re
from dataclasses import replace

import pytest

from tests.scenario.recovery.clusters import LARGE, NEW, OLD, SLOW_BACKFILL, Cluster
from tests.support.wording import check_wording
from zkv.core.manager.shards.starting_shards import SPARED_MS
from zkv.core.shardmap import DEAD
from zkv.text.next_steps import next_steps
from zkv.text.stale_copies import stale_copy_lines


class Movable(Cluster):
    def copy(self, name, to):
        self.drives[to] = self.drives[name].backup()
        self.drives[to].is_copy = True

    def move(self, *names):
        self.stop_nodes(*names)
        for name in names:
            self.copy(name, name)
        self.start_nodes(*names)
        self.advance(100)

    def restart(self, name, *, is_adopted=False):
        self.stop_nodes(name)
        self.drives[name].is_restored = is_adopted
        self.start_nodes(name)
        self.advance(100)

    def shards_of(self, name):
        return {number for number, shard in enumerate(self.map.shards) if self.nodes[name].boot in shard.replicas}

    def named(self):
        """Return the shards of which the status names a copy."""
        return {number for copy in self.status().get("stale_copies", ()) for number in copy["shards"]}


@pytest.mark.parametrize("moves", [1, 2])
def test_moved_node_that_was_in_sync_serves_after_each_restart(moves):
    cluster = Movable(nodes=2)
    for _ in range(moves):
        cluster.move("server1")
        assert cluster.until(cluster.is_healthy)
    cluster.write(NEW)
    cluster.stop_in_turn("server2")
    for _ in range(2):
        cluster.restart("server1")
        assert cluster.until(cluster.served)
        assert cluster.read() == NEW


@pytest.mark.parametrize("crash_ms", [0, 1000, 2500, 4000, 6000])
def test_crash_during_the_backfill_leaves_each_shard_served_or_named(crash_ms):
    cluster = Movable(**SLOW_BACKFILL)
    cluster.write(LARGE)
    cluster.move("server1")
    cluster.advance(crash_ms)
    in_sync = cluster.shards_of("server1")
    cluster.stop_nodes()
    cluster.start_nodes("server1")
    cluster.advance(15_000)
    assert cluster.shards_of("server1") >= in_sync
    assert cluster.named() == {0, 1, 2, 3} - cluster.shards_of("server1")
    assert (cluster.adopt() if cluster.named() else cluster.read()) == LARGE


def test_node_claims_the_adopted_shard_and_still_reports_the_others():
    cluster = Movable(nodes=1, replicas=1)
    cluster.move("server1")
    cluster.advance(3000)
    cluster.send_admin("adopt", shards=[1])
    cluster.advance(1000)
    cluster.restart("server1")
    cluster.advance(15_000)
    assert (cluster.shards_of("server1"), cluster.named()) == ({1}, {0, 2, 3})
    assert cluster.adopt() == OLD


def test_only_copy_is_named_and_is_not_reset():
    cluster = Movable(nodes=2, replicas=1, on_loss="reset", loss_grace_s=1)
    shards = cluster.shards_of("server1")
    cluster.move("server1")
    cluster.advance(SPARED_MS + 5000)
    cluster.stop_in_turn("server1")
    cluster.start_nodes("server1")
    cluster.advance(1000)
    cluster.replace_manager(cluster.durable)
    cluster.advance(SPARED_MS + 15_000)
    assert cluster.named() == shards
    status = cluster.status()
    check_wording("\n".join([*stale_copy_lines(status["stale_copies"]), *next_steps(status), cluster.command("reset")]))
    assert cluster.adopt() == OLD


@pytest.mark.parametrize("has_state", [True, False])
def test_cluster_whose_nodes_were_all_moved_continues_after_an_adoption(has_state):
    cluster = Movable(nodes=2)
    cluster.crash_manager()
    cluster.move("server1", "server2")
    cluster.restart_manager_on(cluster.durable if has_state else None)
    if not has_state:
        assert cluster.give_up_unheard() == ["server1", "server2"]
    cluster.advance(20_000)
    assert cluster.named() == {0, 1, 2, 3}
    assert cluster.adopt() == OLD


def test_copy_of_a_moved_directory_does_not_pass_for_current_data():
    cluster = Movable(nodes=2)
    cluster.move("server1")
    assert cluster.until(cluster.is_healthy)
    cluster.stop_in_turn("server2")
    cluster.copy("server1", "twin")
    cluster.write(NEW)
    cluster.stop_nodes()
    cluster.start_nodes("twin")
    cluster.advance(15_000)
    assert not cluster.shards_of("twin")


def test_rule_36_restarted_copy_does_not_replace_its_silent_original():
    cluster = Movable(nodes=1, replicas=1)
    cluster.copy("server1", "twin")
    cluster.write(NEW)
    original = cluster.nodes["server1"]
    original.pause()
    cluster.advance(10_000)
    cluster.start_nodes("twin")
    for _ in range(2):
        cluster.restart("twin")
        cluster.advance(10_000)
        assert cluster.map.members[original.boot].state != DEAD
    assert "not proven dead" in cluster.command("adopt")
    original.resume()
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == NEW


@pytest.mark.parametrize("is_last", [True, False])
def test_copy_that_is_in_sync_beside_its_original_counts_only_under_its_own_name(is_last):
    cluster = Movable(nodes=2)
    cluster.stop_in_turn("server2")
    cluster.copy("server1", "twin")
    cluster.start_nodes("twin")
    assert cluster.until(cluster.is_healthy)
    cluster.stop_in_turn("server1" if is_last else "twin")
    cluster.write(NEW)
    cluster.stop_nodes()
    cluster.start_nodes("twin")
    cluster.advance(15_000)
    assert cluster.read() == NEW if is_last else cluster.adopt() == OLD


def test_copy_does_not_report_the_shards_that_its_original_received_later():
    cluster = Movable(nodes=3, replicas=1, shards=12)
    copied = cluster.shards_of("server1")
    cluster.copy("server1", "twin")
    cluster.start_nodes("twin")
    for name in ("server2", "server3"):
        cluster.send_admin("drain", name=name)
        assert cluster.until(lambda name=name: name not in cluster.alive())
    assert cluster.shards_of("server1") - copied
    cluster.stop_nodes()
    cluster.start_nodes("twin")
    cluster.advance(15_000)
    assert cluster.named() <= copied


def test_directory_can_be_adopted_after_a_start_and_keeps_its_age():
    cluster = Movable(nodes=2, replicas=1)
    version = cluster.nodes["server1"].core.map.version
    cluster.move("server1")
    cluster.advance(3000)
    cluster.restart("server1", is_adopted=True)
    assert cluster.nodes["server1"].core.wal.recovered.disk_age.version == version
    assert cluster.until(cluster.is_healthy)
    assert cluster.read() == OLD


@pytest.mark.parametrize("state", ["kept", "copied", "lost"])
def test_status_of_restored_directories_names_the_copies_and_a_remedy_that_works(state):
    cluster = Movable(nodes=2)
    names = ["server1", "server2"]
    cluster.crash_manager()
    cluster.move(*names)
    stored = {"kept": cluster.durable, "copied": replace(cluster.durable, is_doubtful=True), "lost": None}
    cluster.restart_manager_on(stored[state])
    cluster.advance(20_000)
    status = cluster.status()
    assert status["copied_nodes"] == names
    assert not [step for step in next_steps(status) if re.search(r"do: (start|restart|bring)|declare-dead", step)]
    check_wording("\n".join([status["recovery"] or "", *next_steps(status)]))
    for name in names:
        cluster.restart(name, is_adopted=True)
    assert cluster.until(cluster.is_healthy)
    assert "copied_nodes" not in cluster.status()
    assert cluster.read() == OLD
