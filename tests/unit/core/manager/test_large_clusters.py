"""What only large clusters do: plan in slices, log changes instead of maps, pass maps on."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv.core.manager import outbox
from zkv.core.manager.admin.commands import VERBS
from zkv.core.manager.effects import Publish, Send
from zkv.core.mapsync import relay_tree
from zkv.core.node.node import Node
from zkv.core.placement import rearrange
from zkv.core.placement.initial import Candidate, initial_placement
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.settings import ClusterSettings
from zkv.sim import cluster as simulated


def test_repairs_are_planned_before_the_balance() -> None:
    nodes = [Candidate(f"n{n}", n, f"z{n // 10 % 5}", 1.0, f"h{n // 10}") for n in range(120)]
    slices = list(rearrange.rearrange_in_slices(nodes[1:], initial_placement(nodes[:100], 8000, 3, 4), 3, 4))
    repaired, final = filter(None, slices)
    assert (repaired.is_final, final.is_final) == (False, True)
    assert final.bound.copies < 1
    for boots in repaired.sets + final.sets:
        assert len({nodes[boot].zone for boot in boots if boot}) == 3


def test_a_death_in_the_middle_of_a_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rearrange, "SLICE_WORK", 50)
    monkeypatch.setattr("zkv.core.manager.shards.scheduler.is_large", lambda *_: True)
    world = ManagerHarness("ABCD", working=True, shards=64)
    world.join("F")
    world.run(200)
    assert world.manager.scheduler.is_planning
    world.report_dead("A")
    world.run_until_stable()
    status = world.manager.status()
    assert (status["health"], status["balance"]) == ("healthy", {"primaries": 0.0, "copies": 0.0})


def test_maps_beyond_the_limit_follow_in_the_next_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ManagerHarness()
    monkeypatch.setattr(outbox, "MAPS_BYTES", 1)
    world.sent.clear()
    world.step([(route, wire.encode(wire.MAP_PULL, CLUSTER, 7, 0, 0, None)) for route in (b"x", b"y")])
    assert (len(world.sent), world.manager.next_wake_ms) == (1, world.now_ms)
    world.step()
    assert [route for route, _, _ in world.sent] == [b"x", b"y"]


def test_the_log_has_changes_and_gives_the_map_back() -> None:
    world, node = ManagerHarness(shards=12_000), Node("D", boot_of("D"), "tcp://D:1", disk=True)
    written = []
    for name, kind in (("D", Send), ("E", Publish)):
        effects = world.step([world.frame(wire.JOIN, name, {"name": name, "endpoint": f"tcp://{name}:1"})])
        frames = [one.frame for one in effects if isinstance(one, Send | Publish) and type(one) is kind]
        node.step([(MANAGER, frame) for frame in frames], world.now_ms)
        written.append(node.take_wal_records() or b"")
    assert len(written[1]) < 200 < len(written[0])
    again = Node("D", boot_of("D'"), "tcp://D:1", disk=True)
    again.recover([(0, 0, body) for body in written], 0.0)
    assert again.map == world.manager.map


def test_an_operators_plan_is_made_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rearrange, "SLICE_WORK", 50)
    world = ManagerHarness("ABCD", shards=64)
    world.join("F")
    whole = VERBS["plan"](world.manager.state, {})
    monkeypatch.setattr("zkv.core.manager.admin.commands.is_large", lambda *_: True)
    answers = [VERBS["plan"](world.manager.state, {}) for _ in range(100)]
    assert whole["copies"]
    assert answers[0] == {"planning": True}
    assert next(one for one in answers if "moves" in one) == whole


@pytest.fixture
def tree(monkeypatch: pytest.MonkeyPatch) -> simulated.SimCluster:
    """Eight nodes in three levels."""
    monkeypatch.setattr("zkv.core.shardmap.LARGE", 0)
    monkeypatch.setattr(relay_tree, "FAN_OUT", 2)
    monkeypatch.setattr(relay_tree, "SHORT_BYTES", 0)
    world = simulated.SimCluster(1, ClusterSettings(nodes=8, replicas=1, shards=18))
    world.run(1500)
    return world


def grown(world: simulated.SimCluster, *, passing: bool) -> Counter[int]:
    """Add a node; return to whom the manager has sent maps. `passing`: whether those of nodes arrive."""
    told: Counter[int] = Counter()

    def is_lost(kind: Any, sender: Any, receiver: Any, message: Any) -> bool:
        if kind not in (wire.MAP, wire.MAP_DELTA):
            return (
                kind in (wire.BEACON, wire.REST) and not receiver.core.manager_link.map_endpoint
            )  # not subscribed yet
        told[receiver.boot] += sender is world.manager
        return sender is not world.manager and not passing

    world.interceptor = is_lost
    new = world.start_node("server9")
    world.run(8000)
    assert len(new.core.primary.active) == 2
    assert all(one.core.map == world.map for one in world.nodes.values())
    return +told


def test_the_manager_sends_maps_to_the_roots_only(tree: simulated.SimCluster) -> None:
    assert set(grown(tree, passing=True)) == set(list(tree.map.members)[:2])


def test_who_gets_nothing_from_a_relay_asks_the_manager(tree: simulated.SimCluster) -> None:
    assert len(grown(tree, passing=False)) == 9
