"""Nodes that come back with the data of earlier starts: whose data the manager uses (SAFETY 35-37)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.shards import disk_rejoin
from zkv.core.protocol import wire
from zkv.core.shardmap import DEAD, UP


def stopped(names: str = "ABC", **settings: Any) -> ManagerHarness:
    """A cluster whose processes have all ended, and whose manager has just been started again."""
    world = ManagerHarness("", join=False, nodes=len(names), **settings)
    for name in names:
        came_back(world, name, formers=())
    world.run(100)
    for name in names:
        world.active(name)
    restart(world)
    return world


def restart(world: ManagerHarness) -> None:
    world.heartbeating.clear()
    world.start_manager(world.manager.boot + 1)
    world.transcript()


def came_back(
    world: ManagerHarness, name: str, formers: Sequence[str], positions: Sequence[int] = (7, 7)
) -> list[tuple[int, Any]]:
    """A node joins that keeps its data; with that of `formers`."""
    world.names[boot_of(name)] = name
    world.heartbeating.add(name)
    body: dict[str, Any] = {"name": name[0], "endpoint": f"tcp://{name}:1", "bound": True, "stack": 1, "disk": True}
    if formers:
        body |= {"formers": [boot_of(one) for one in formers]}
        body |= {"shards": wire.pack_u64(range(len(positions))), "positions": wire.pack_u64(positions)}
    return world.request(wire.JOIN, name, body, cluster=0)


def sets(world: ManagerHarness) -> list[str]:
    """The members of each shard, in no order."""
    return ["".join(sorted(world.names[boot] for boot in shard.replicas)) for shard in world.manager.map.shards]


def test_a_cluster_goes_on_when_all_are_back() -> None:
    world = stopped()
    for name in "ABC":
        came_back(world, f"{name}'", [name])
    world.run(200)
    assert sets(world) == ["A'B'C'", "A'B'C'"]
    assert all(world.manager.roster.members[boot_of(name)].state == DEAD for name in "ABC")


def test_the_furthest_come_back() -> None:
    """Of three one lacks the last write of the second shard."""
    world = stopped()
    came_back(world, "A'", ["A"], (7, 6))
    for name in "BC":
        came_back(world, f"{name}'", [name], (7, 7))
    world.run(200)
    assert sets(world) == ["A'B'C'", "B'C'"]


def test_a_node_that_still_reads_its_data_is_waited_for() -> None:
    world = stopped()
    for name in "AB":
        came_back(world, f"{name}'", [name], (7, 6))
    world.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)
    about = {"name": "C", "endpoint": "tcp://C:2"}
    for step in range(40):
        assert world.request(wire.JOIN, "C'", about | {"reading": step / 40}, cluster=0) == []
        world.run(500)
    assert sets(world) == ["ABC", "ABC"]
    assert world.manager.status()["reading"] == {"C": 39 / 40}
    came_back(world, "C'", ["C"], (7, 7))
    world.run(200)
    assert sets(world) == ["A'B'C'", "C'"]
    assert not world.manager.status()["reading"]


def test_a_node_that_stops_reading_is_not_waited_for() -> None:
    world = stopped()
    for name in "AB":
        came_back(world, f"{name}'", [name])
    world.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)
    world.request(wire.JOIN, "C'", {"name": "C", "endpoint": "tcp://C:2", "reading": 0.5}, cluster=0)
    world.run(disk_rejoin.REJOIN_WAIT_MS + disk_rejoin.READING_TIMEOUT_MS + 1000)
    assert sets(world) == ["A'B'", "A'B'"]


def test_the_first_to_come_back_wait_for_the_others() -> None:
    world = stopped()
    for name in "AB":
        came_back(world, f"{name}'", [name])
    world.request(wire.DEAD, "A'", [boot_of("C")], cluster=0)  # and C does not come back
    waited_ms = 0.0
    while sets(world) != ["A'B'", "A'B'"]:
        world.run(100)
        waited_ms += 100
        assert waited_ms < 30_000
    assert disk_rejoin.REJOIN_WAIT_MS <= waited_ms <= disk_rejoin.REJOIN_WAIT_MS + 1000


def test_who_was_dropped_before_the_stop_does_not_come_back_with_old_data() -> None:
    world = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        came_back(world, name, formers=())
    world.run(100)
    world.heartbeating.discard("C")
    world.run(3000)
    assert sets(world) == ["AB", "AB"]
    for name in "AB":
        world.active(name)
    restart(world)
    came_back(world, "C'", ["C"], (9, 9))
    world.run(8000)
    assert sets(world) == ["AB", "AB"], "the old data is served"
    came_back(world, "A'", ["A"])
    world.run(8000)
    assert all("A'" in members for members in sets(world))


def test_a_start_that_still_speaks_has_no_successor() -> None:
    """A whole machine was copied, and the copy was started beside it."""
    world = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        came_back(world, name, formers=())
    world.run(100)
    ((kind, (_, _, text)),) = came_back(world, "A'", ["A"])
    assert kind == wire.REFUSED
    assert "still speaks" in text
    assert world.manager.roster.members[boot_of("A")].state == UP


def test_who_has_the_only_data_of_a_shard_does_not_leave() -> None:
    """It is drained while the others are awaited."""
    world = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        came_back(world, name, formers=())
    world.run(100)
    for name in "ABC":
        world.active(name)
    came_back(world, "D", formers=())
    world.request(wire.DEAD, "D", [boot_of(name) for name in "ABC"], cluster=0)
    world.heartbeating -= set("ABC")
    world.run(500)
    came_back(world, "A'", ["A"])
    world.run(100)
    world.manager.roster.drain(boot_of("A'"), True)
    world.run(1000)
    assert boot_of("A'") in world.manager.roster.members


def test_lost_shards_wait_for_disks_instead_of_being_reset() -> None:
    world = stopped(on_loss="reset", loss_grace_s=0.0)
    came_back(world, "D", formers=())
    for name in "ABC":
        world.request(wire.DEAD, "D", [boot_of(name)], cluster=0)
    world.run(10_000)
    assert sets(world) == ["ABC", "ABC"]
    assert not world.events_of("reset")
    came_back(world, "B'", ["B"])
    world.run(10_000)
    assert all("B'" in members for members in sets(world))


@pytest.mark.parametrize(("back", "is_doubted"), [("A", True), ("AB", False)])
def test_nobody_vouches_for_a_lone_disk_if_the_state_was_lost(back: str, is_doubted: bool) -> None:
    world = stopped("AB", replicas=2)
    world.manager.recovery.adopted = True
    world.report_dead("B")
    for name in back:
        came_back(world, f"{name}'", [name])
    world.run(2 * disk_rejoin.REJOIN_WAIT_MS)
    assert all("A'" in one for one in sets(world))
    assert ("the data of B" in world.manager.status().get("doubt", "")) == is_doubted


@pytest.mark.parametrize(("dead", "goes_on"), [("C", True), ("BC", False)])
def test_a_disk_is_not_awaited_if_most_nodes_have_outlived_the_manager(dead: str, goes_on: bool) -> None:
    world = stopped()
    world.heartbeating.update(set("ABC") - set(dead))
    for name in dead:
        world.report_dead(name)
    world.run(300)
    assert world.manager.recovery.is_done == goes_on


def came_back_incomplete(world: ManagerHarness, name: str, position: int) -> None:
    world.names[boot_of(f"{name}'")] = f"{name}'"
    world.heartbeating.add(f"{name}'")
    about = {"name": name, "endpoint": f"tcp://{name}':1", "disk": True, "formers": [boot_of(name)]}
    offer = {"shards": wire.pack_u64([0, 1, 0, 1]), "positions": wire.pack_u64([position, position, 0, 0])}
    world.request(wire.JOIN, f"{name}'", about | offer, cluster=0)


def test_incomplete_copy_loses_to_a_complete_one_that_is_behind() -> None:
    world = stopped()
    came_back_incomplete(world, "A", 9)
    came_back_incomplete(world, "B", 7)
    came_back(world, "C'", ["C"], (7, 7))
    world.run(200)
    assert sets(world) == ["C'", "C'"]


def test_only_one_of_equal_incomplete_copies_goes_on() -> None:
    world = stopped()
    for name, position in (("A", 9), ("B", 9), ("C", 7)):
        came_back_incomplete(world, name, position)
    world.run(200)
    assert sorted(sets(world)) == ["A'", "B'"]
