"""How the manager evaluates silence, proofs of death and peer reports, and how the shards change (SAFETY 1, 31, 32)."""

from __future__ import annotations

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load


def test_silent_node_is_probed_then_marked_down_and_put_on_the_wait_list() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(350)
    assert harness.probes == []
    harness.run(100)
    assert set(harness.probes) == {"A"}
    harness.run(300)
    assert harness.new_events == []
    harness.run(100)
    harness.check_transcript("""
        down A [800]
        epoch 2 on C B, waits for A
        epoch 2 on B C, waits for A
        A is down
    """)


def test_refused_probe_proves_death() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(450)
    harness.step(probes=[(boot_of("A"), True)])
    harness.check_transcript("""
        death A
        epoch 2 on C B
        epoch 2 on B C
        A is dead
    """)


def test_proof_of_death_after_failover_does_not_change_the_shards() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(900)
    harness.transcript()
    harness.report_dead("A")
    harness.check_transcript("""
        death A
        epoch 2 on C B, waits for A
        epoch 2 on B C, waits for A
        A is dead
    """)


def test_wait_lists_grow_until_an_activation_is_reported() -> None:
    harness = ManagerHarness("ABC", shards=1)
    harness.heartbeating.discard("A")
    harness.run(900)
    harness.heartbeating.discard("B")
    harness.run(900)  # B has not reported an activation, so A may still hold a lease
    assert harness.map()[0] == "epoch 3 on C, waits for A B"

    harness = ManagerHarness("ABC", shards=1)
    harness.heartbeating.discard("A")
    harness.run(900)
    harness.active("B")
    harness.heartbeating.discard("B")
    harness.run(900)
    assert harness.map()[0] == "epoch 3 on C, waits for B"


def test_two_deaths_in_one_step_make_one_map_version() -> None:
    harness = ManagerHarness("ABCDE")
    harness.step([harness.frame(wire.DEAD, "E", [boot_of(n)], cluster=0) for n in "AB"])
    assert harness.manager.map.version == 2
    assert all(s.epoch == 2 and not s.wait_list for s in harness.manager.map.shards if len(s.replicas) < 3)


def test_failover_prefers_a_replica_that_is_not_suspected() -> None:
    harness = ManagerHarness("ABC", shards=1)
    harness.heartbeating.discard("B")
    harness.run(500)  # B is suspected
    harness.report_dead("A")
    assert harness.map()[0] == "epoch 2 on C B"


def test_shard_is_not_left_to_a_suspected_replica() -> None:
    harness = ManagerHarness("ABC", replicas=2, shards=3, scatter_width=2)
    assert harness.map() == ["epoch 1 on A B", "epoch 1 on C A", "epoch 1 on B C"]
    harness.heartbeating.discard("A")
    harness.run(200)
    harness.heartbeating.discard("B")
    harness.run(2000)
    # Most nodes are silent, so nothing is decided until C reports that it cannot reach them either.
    harness.check_transcript("""
        doubt
        epoch 1 on A B
        epoch 1 on C A
        epoch 1 on B C
    """)
    harness.peer_reports["C"] = "A B"
    harness.run(100)
    harness.check_transcript("""
        down A [2300]
        down B [2100]
        lost [1]
        epoch 1 on A B
        epoch 2 on C, waits for A
        epoch 2 on C, waits for B
        A is down
        B is down
    """)
    # B returns first. The manager waits briefly for A, and then lets B continue without it.
    harness.peer_reports.clear()
    harness.heartbeating.add("B")
    harness.run(500)
    assert harness.map()[0] == "epoch 1 on A B"
    harness.run(500)
    assert harness.map()[0] == "epoch 2 on B, waits for A"


def test_replicas_that_return_together_all_keep_a_lost_shard() -> None:
    harness = ManagerHarness("ABC", shards=1)
    harness.heartbeating.clear()
    harness.run(3500)
    assert harness.manager.status()["health"] == "healthy", "mass silence suggests a fault of the manager"
    harness.run(1000)
    assert harness.manager.status()["health"] == "unavailable"
    harness.heartbeating.update("CB")
    harness.run(300)
    harness.heartbeating.add("A")
    harness.run(2000)
    assert harness.map() == ["epoch 1 on A B C"]


def test_pause_of_the_manager_marks_no_node_down() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(700)
    harness.now_ms += 10_000
    harness.step()
    harness.step([harness.frame(wire.HEARTBEAT, "A", list(Load(1, 2)))])
    harness.heartbeating.add("A")
    harness.run(500)
    assert harness.new_events == []


def test_overloaded_manager_still_detects_a_failure() -> None:
    harness = ManagerHarness()
    for _ in range(40):  # the slowdown makes the timeout 8 s
        harness.now_ms += 300
        harness.step([harness.frame(wire.HEARTBEAT, name, list(Load(1, 2))) for name in "BC"])
    assert "A is down" in harness.map()


def test_down_node_returns_without_its_shards() -> None:
    harness = ManagerHarness()
    harness.heartbeating.discard("A")
    harness.run(900)
    harness.transcript()
    harness.heartbeating.add("A")
    harness.run(100)
    harness.check_transcript("""
        back A
        epoch 2 on C B, waits for A
        epoch 2 on B C, waits for A
    """)


def test_node_reported_by_most_peers_is_isolated_and_later_readmitted() -> None:
    harness = ManagerHarness("ABC", shards=1)
    harness.peer_reports = {"A": "B C", "B": "A", "C": "A"}
    harness.run(700)
    assert harness.new_events == []
    harness.run(250)
    harness.check_transcript("""
        isolated A
        epoch 2 on B C, waits for A
        A is down
    """)
    harness.run(2000)
    harness.peer_reports.clear()
    harness.run(3000)
    assert "A is down" in harness.map()
    harness.run(600)
    assert harness.map() == ["epoch 2 on B C, waits for A"]


def test_intermittent_peer_reports_are_ignored() -> None:
    harness = ManagerHarness("ABC", shards=1)
    for _ in range(5):
        harness.peer_reports = {"B": "A", "C": "A"}
        harness.run(600)
        harness.peer_reports = {"B": "", "C": ""}
        harness.run(100)
    assert harness.new_events == []


@pytest.mark.parametrize("reports", [{"A": "B"}, {"B": "A"}, {"A": "B", "B": "A"}])
def test_partition_between_two_nodes_removes_the_backup(reports: dict[str, str]) -> None:
    harness = ManagerHarness("ABC", shards=3, scatter_width=2)
    assert harness.map() == ["epoch 1 on A B C", "epoch 1 on B C A", "epoch 1 on C A B"]
    harness.peer_reports = reports
    harness.run(1000)
    assert {event.kind for event in harness.new_events} == {"separated"}
    assert len(harness.new_events) <= len(reports)
    harness.new_events.clear()
    harness.check_transcript("""
        epoch 2 on A C, waits for B
        epoch 2 on B C, waits for A
        epoch 1 on C A B
    """)


def test_partition_into_halves_isolates_only_one_half() -> None:
    harness = ManagerHarness("ABCD", replicas=4, shards=1)
    harness.peer_reports = {"A": "C D", "B": "C D", "C": "A B", "D": "A B"}
    harness.run(1200)
    assert [line for line in harness.map() if "down" in line] == ["A is down", "B is down"]
    assert harness.map()[0] == "epoch 2 on C D, waits for A B"


def test_peer_report_does_not_leave_a_shard_to_a_suspected_node() -> None:
    harness = ManagerHarness("ABC", replicas=2, shards=1, scatter_width=2)
    assert harness.map() == ["epoch 1 on B C"]
    harness.peer_reports = {"C": "B"}
    harness.run(500)
    harness.heartbeating.discard("B")
    harness.run(700)  # B is suspected; acting on C's report would leave only B
    assert harness.map() == ["epoch 1 on B C"]
    harness.run(200)
    assert harness.map()[0] == "epoch 2 on C, waits for B"


def test_pair_is_not_separated_while_one_node_has_never_sent_a_heartbeat() -> None:
    # B is partitioned before its first heartbeat arrives, and has a longer timeout because it has just joined.
    # Meanwhile A must not be dropped from B's shards, because B cannot serve them.
    harness = ManagerHarness("AB", join=False, replicas=2)
    harness.join("A")
    harness.join("B")
    harness.heartbeating.discard("B")
    harness.peer_reports = {"A": "B"}
    while "B is down" not in harness.map():
        harness.run(50)
        assert harness.now_ms < 60_000.0
    harness.check_transcript("""
        join A [1, 2]
        join B [2, 2]
        formed [1, 2, 2, 2]
        down B [800]
        epoch 2 on A, waits for B
        epoch 2 on A, waits for B
        B is down
    """)


def test_join_that_a_later_one_has_overtaken_does_not_list_a_failed_disk_again() -> None:
    harness = ManagerHarness()

    def is_listed_after(disk, sent_ms):
        body = {"name": "A", "endpoint": "tcp://A:1", "version": harness.release, "disk": disk, "sent_ms": sent_ms}
        harness.request(wire.JOIN, "A", body)
        return harness.manager.roster.members[boot_of("A")].disk

    assert is_listed_after(True, 100.0)
    assert not is_listed_after(None, 300.0)
    assert not is_listed_after(True, 200.0)
    assert is_listed_after(True, 400.0)
