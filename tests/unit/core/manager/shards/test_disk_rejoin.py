"""Which data the manager uses when nodes restart with the data of earlier processes (SAFETY 35-37)."""

from __future__ import annotations

import pytest

from tests.support.wording import check_wording
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from tests.unit.core.manager.restarts import rejoin, replicas, restart, stopped
from zkv import __version__
from zkv.core.epochs import MINUTE_MS, ORIGIN_MS, RECENT_EPOCHS, RESTORE_STEP, first_map_version
from zkv.core.manager.shards import disk_rejoin
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, TIMELINE_GAP, UP


def test_cluster_resumes_when_all_nodes_have_rejoined() -> None:
    harness = stopped()
    for name in "ABC":
        rejoin(harness, f"{name}'", [name])
    harness.run(200)
    assert replicas(harness) == ["A'B'C'", "A'B'C'"]
    assert all(harness.manager.roster.members[boot_of(name)].state == DEAD for name in "ABC")


def test_only_copies_with_the_highest_position_are_used() -> None:
    """One of the three nodes lacks the last write of the second shard."""
    harness = stopped()
    rejoin(harness, "A'", ["A"], (7, 6))
    for name in "BC":
        rejoin(harness, f"{name}'", [name], (7, 7))
    harness.run(200)
    assert replicas(harness) == ["A'B'C'", "B'C'"]


def test_manager_waits_for_a_node_that_is_replaying_its_wal() -> None:
    harness = stopped()
    for name in "AB":
        rejoin(harness, f"{name}'", [name], (7, 6))
    harness.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)
    about = {"name": "C", "endpoint": "tcp://C:2"}
    for step in range(40):
        assert harness.request(wire.JOIN, "C'", about | {"reading": step / 40}, cluster=0) == []
        harness.run(500)
    assert replicas(harness) == ["ABC", "ABC"]
    assert harness.manager.status()["reading"] == {"C": 39 / 40}
    rejoin(harness, "C'", ["C"], (7, 7))
    harness.run(200)
    assert replicas(harness) == ["A'B'C'", "C'"]
    assert not harness.manager.status()["reading"]


def test_manager_stops_waiting_when_replay_progress_stops() -> None:
    harness = stopped()
    for name in "AB":
        rejoin(harness, f"{name}'", [name])
    harness.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)
    harness.request(wire.JOIN, "C'", {"name": "C", "endpoint": "tcp://C:2", "reading": 0.5}, cluster=0)
    harness.run(disk_rejoin.REJOIN_WAIT_MS + disk_rejoin.READING_TIMEOUT_MS + 1000)
    assert replicas(harness) == ["A'B'", "A'B'"]


def test_manager_waits_a_limited_time_for_the_remaining_replicas() -> None:
    harness = stopped()
    for name in "AB":
        rejoin(harness, f"{name}'", [name])
    harness.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)  # C does not return
    waited_ms = 0.0
    while replicas(harness) != ["A'B'", "A'B'"]:
        harness.run(100)
        waited_ms += 100
        assert waited_ms < 30_000
    assert disk_rejoin.REJOIN_WAIT_MS <= waited_ms <= disk_rejoin.REJOIN_WAIT_MS + 1000


def test_stale_data_of_a_replica_dropped_before_the_stop_is_not_used() -> None:
    harness = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        rejoin(harness, name, formers=())
    harness.run(100)
    harness.heartbeating.discard("C")
    harness.run(3000)
    assert replicas(harness) == ["AB", "AB"]
    for name in "AB":
        harness.active(name)
    restart(harness)
    rejoin(harness, "C'", ["C"], (9, 9))
    harness.run(8000)
    assert replicas(harness) == ["AB", "AB"], "stale data is being served"
    rejoin(harness, "A'", ["A"])
    harness.run(8000)
    assert all("A'" in members for members in replicas(harness))


def test_node_with_the_data_of_a_responsive_member_is_refused() -> None:
    """A whole host was cloned, and the clone was started while the original is running."""
    harness = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        rejoin(harness, name, formers=())
    harness.run(100)
    ((kind, (_, _, text)),) = rejoin(harness, "A'", ["A"])
    assert kind == wire.REFUSED
    check_wording(text)
    assert harness.manager.roster.members[boot_of("A")].state == UP


def test_drained_node_with_the_only_copy_of_a_shard_does_not_leave() -> None:
    """The node is drained while the manager is still waiting for the other replicas."""
    harness = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        rejoin(harness, name, formers=())
    harness.run(100)
    for name in "ABC":
        harness.active(name)
    rejoin(harness, "D", formers=())
    harness.request(wire.DEAD, "D", [boot_of(name) for name in "ABC"], cluster=0)
    harness.heartbeating -= set("ABC")
    harness.run(500)
    rejoin(harness, "A'", ["A"])
    harness.run(100)
    harness.manager.roster.drain(boot_of("A'"), True)
    harness.run(1000)
    assert boot_of("A'") in harness.manager.roster.members


@pytest.mark.parametrize(("dead", "finishes"), [("C", True), ("BC", False)])
def test_recovery_does_not_wait_for_a_disk_if_most_nodes_survived(dead: str, finishes: bool) -> None:
    harness = stopped()
    harness.heartbeating.update(set("ABC") - set(dead))
    for name in dead:
        harness.report_dead(name)
    harness.run(300)
    assert harness.manager.recovery.is_done == finishes


def rejoin_incomplete(harness: ManagerHarness, name: str, position: int) -> None:
    harness.names[boot_of(f"{name}'")] = f"{name}'"
    harness.heartbeating.add(f"{name}'")
    about = {"name": name, "endpoint": f"tcp://{name}':1", "disk": True, "formers": [boot_of(name)]}
    offer = {"shards": wire.pack_u64([0, 1, 0, 1]), "positions": wire.pack_u64([position, position, 0, 0])}
    harness.request(wire.JOIN, f"{name}'", about | offer, cluster=0)


def test_incomplete_copy_loses_to_a_complete_one_that_is_behind() -> None:
    harness = stopped()
    rejoin_incomplete(harness, "A", 9)
    rejoin_incomplete(harness, "B", 7)
    rejoin(harness, "C'", ["C"], (7, 7))
    harness.run(200)
    assert replicas(harness) == ["C'", "C'"]


def test_incomplete_copies_wait_for_an_operator() -> None:
    harness = stopped()
    for name, position in (("A", 9), ("B", 9), ("C", 7)):
        rejoin_incomplete(harness, name, position)
    harness.run(200)
    harness.run(15_000)
    assert harness.manager.status()["lost_shards"] == 2
    harness.admin("adopt")
    assert replicas(harness) == ["B'", "B'"]


def test_client_with_a_map_from_an_undone_history_is_not_asked_for_it() -> None:
    harness = stopped()
    for kind, body in (wire.HELLO, {"release": __version__}), (wire.MAP_PULL, []):
        harness.step([(b"client", wire.encode(kind, CLUSTER, 99, 0, harness.manager.map.version + 5, body))])
    assert wire.MAP_PULL not in [header.kind for route, header, _ in harness.sent if route == b"client"]


@pytest.mark.parametrize("restored", [False, True])
def test_resumed_cluster_catches_up_with_the_clock(restored: bool) -> None:
    harness = stopped()
    harness.now_ms = ORIGIN_MS + 100 * MINUTE_MS
    restart(harness)
    for name in "ABC":
        rejoin(harness, f"{name}'", [name], restored=restored, disk_version=harness.manager.map.version)
    harness.run(200)
    assert {shard.epoch for shard in harness.manager.map.shards} == {101 + (RECENT_EPOCHS + RESTORE_STEP) * restored}
    assert harness.manager.map.version >= first_map_version(ORIGIN_MS + 100 * MINUTE_MS) > 100 * TIMELINE_GAP
