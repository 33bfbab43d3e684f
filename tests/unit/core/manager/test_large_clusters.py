"""Behaviour of large clusters: placement in slices, map deltas in the WAL, and relayed maps."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.scenario.harness import take_records
from tests.simulator import cluster as simulated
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


def test_repairs_are_placed_before_balancing_finishes() -> None:
    nodes = [Candidate(f"n{n}", n, f"z{n // 10 % 5}", 1.0, f"h{n // 10}") for n in range(120)]
    slices = list(rearrange.rearrange_in_slices(nodes[1:], initial_placement(nodes[:100], 8000, 3, 4), 3, 4))
    repaired, final = filter(None, slices)
    assert (repaired.is_final, final.is_final) == (False, True)
    assert final.bound.copies < 1
    for boots in repaired.sets + final.sets:
        assert len({nodes[boot].zone for boot in boots if boot}) == 3


def test_cluster_heals_after_a_death_during_planning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rearrange, "SLICE_WORK", 50)
    monkeypatch.setattr("zkv.core.manager.shards.scheduler.is_large", lambda *_: True)
    harness = ManagerHarness("ABCD", working=True, shards=64)
    harness.join("F")
    harness.run(200)
    assert harness.manager.scheduler.is_planning
    harness.report_dead("A")
    harness.run_until_stable()
    status = harness.manager.status()
    assert (status["health"], status["balance"]) == ("healthy", {"primaries": 0.0, "copies": 0.0})


def test_maps_beyond_the_byte_limit_are_sent_in_later_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = ManagerHarness()
    monkeypatch.setattr(outbox, "MAPS_BYTES", 1)
    harness.sent.clear()
    harness.step([(route, wire.encode(wire.MAP_PULL, CLUSTER, 7, 0, 0, None)) for route in (b"x", b"y")])
    assert (len(harness.sent), harness.manager.next_wake_ms) == (1, harness.now_ms)
    harness.step()
    assert [route for route, _, _ in harness.sent] == [b"x", b"y"]


def test_wal_stores_map_deltas_and_replay_restores_the_map() -> None:
    harness, node = ManagerHarness(shards=12_000), Node("D", boot_of("D"), "tcp://D:1", disk=True)
    written = []
    for name, kind in (("D", Send), ("E", Publish)):
        effects = harness.step([harness.frame(wire.JOIN, name, {"name": name, "endpoint": f"tcp://{name}:1"})])
        frames = [effect.frame for effect in effects if isinstance(effect, Send | Publish) and type(effect) is kind]
        node.step([(MANAGER, frame) for frame in frames], harness.now_ms)
        written.append(take_records(node) or b"")
    assert len(written[1]) < 200 < len(written[0])
    again = Node("D", boot_of("D'"), "tcp://D:1", disk=True)
    again.wal.recover([(0, 0, body) for body in written], 0.0)
    assert again.map == harness.manager.map


def test_preview_in_slices_equals_the_preview_computed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rearrange, "SLICE_WORK", 50)
    harness = ManagerHarness("ABCD", shards=64)
    harness.join("F")
    whole = VERBS["plan"](harness.manager.state, {})
    monkeypatch.setattr("zkv.core.manager.admin.commands.is_large", lambda *_: True)
    replies = [VERBS["plan"](harness.manager.state, {}) for _ in range(100)]
    assert whole["copies"]
    assert replies[0] == {"planning": True}
    assert next(reply for reply in replies if "moves" in reply) == whole


@pytest.fixture
def tree(monkeypatch: pytest.MonkeyPatch) -> simulated.SimCluster:
    """Eight nodes in three levels."""
    monkeypatch.setattr("zkv.core.shardmap.LARGE", 0)
    monkeypatch.setattr(relay_tree, "FAN_OUT", 2)
    monkeypatch.setattr(relay_tree, "SHORT_BYTES", 0)
    cluster = simulated.SimCluster(1, ClusterSettings(nodes=8, replicas=1, shards=18))
    cluster.run(1500)
    return cluster


def grown(cluster: simulated.SimCluster, *, passing: bool) -> Counter[int]:
    """Add a node, and count the maps that the manager sends to each node. `passing` says whether relayed maps
    arrive.
    """
    sent: Counter[int] = Counter()

    def is_lost(kind: Any, sender: Any, receiver: Any, message: Any) -> bool:
        if kind not in (wire.MAP, wire.MAP_DELTA):
            return (
                kind in (wire.BEACON, wire.REST) and not receiver.core.manager_link.map_endpoint
            )  # not subscribed yet
        sent[receiver.boot] += sender is cluster.manager
        return sender is not cluster.manager and not passing

    cluster.interceptor = is_lost
    new = cluster.start_node("server9")
    cluster.run(8000)
    assert len(new.core.primary.active) == 2
    assert all(node.core.map == cluster.map for node in cluster.nodes.values())
    return +sent


def test_manager_sends_maps_only_to_the_roots_of_the_relay_tree(tree: simulated.SimCluster) -> None:
    assert set(grown(tree, passing=True)) == set(list(tree.map.members)[:2])


def test_node_falls_back_to_the_manager_if_its_relay_sends_nothing(tree: simulated.SimCluster) -> None:
    assert len(grown(tree, passing=False)) == 9
