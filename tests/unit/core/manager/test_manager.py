"""The manager's protocol: joins, proofs of death, replies, and what survives a restart."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.wording import check_wording
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from zkv import __version__
from zkv.core.manager.effects import Persist, Publish, Send
from zkv.core.manager.membership.roster import DEAD_LIMIT
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, ShardMap


def test_cluster_forms_when_all_nodes_have_joined() -> None:
    harness = ManagerHarness("ABC", join=False)
    (welcome, body), (kind, empty) = harness.join("A")
    assert welcome == wire.WELCOME
    versions = {"cluster_version": 0, "manager_release": __version__}
    assert body == [harness.settings.resolved().to_wire() | versions, "tcp://h:1", "tcp://h:2", 1, int(harness.now_ms)]
    assert kind == wire.MAP
    assert ShardMap.from_wire(empty) == ShardMap.empty(CLUSTER)
    harness.join("B")
    assert harness.manager.status()["health"] == "forming"
    _, (_, full) = harness.join("C")
    assert ShardMap.from_wire(full).version == 1
    harness.check_transcript("""
        join A [1, 3]
        join B [2, 3]
        join C [3, 3]
        formed [1, 2, 3, 3]
        epoch 1 on A B C
        epoch 1 on B C A
    """)


def test_node_that_dies_before_formation_does_not_count() -> None:
    harness = ManagerHarness("ABC", join=False)
    harness.join("A")
    harness.join("B")
    harness.report_dead("B")
    harness.join("C")
    assert harness.manager.map.version == 0
    assert harness.join("B")[0][0] == wire.REFUSED
    harness.join("D")
    assert harness.manager.map.version == 1


def test_proof_of_death_causes_immediate_failover() -> None:
    harness = ManagerHarness()
    harness.report_dead("A")
    harness.check_transcript("""
        death A
        epoch 2 on C B
        epoch 2 on B C
        A is dead
    """)
    assert harness.published[-1].kind == wire.MAP_DELTA


def test_activation_counts_only_from_the_primary_in_the_current_epoch() -> None:
    harness = ManagerHarness("ABC", shards=1)
    harness.heartbeating.discard("A")
    harness.run(900)
    late = [wire.pack_u64([0, 7]), wire.pack_u64([1, 1])]
    assert harness.request(wire.ACTIVE, "B", late) == [(wire.ACTIVE_ACK, late)]
    harness.request(wire.ACTIVE, "C", [wire.pack_u64([0]), wire.pack_u64([2])])
    assert harness.manager.status()["inactive_shards"] == 1
    harness.request(wire.ACTIVE, "B", [wire.pack_u64([0]), wire.pack_u64([2])])
    assert harness.manager.status()["inactive_shards"] == 0


def test_new_boot_on_the_same_endpoint_proves_the_old_one_dead() -> None:
    harness = ManagerHarness()
    ((kind, _),) = harness.join("A'", endpoint="tcp://A:1", node="A")
    assert kind == wire.REFUSED, "a JOIN may be older than the member that it contradicts"
    harness.heartbeating -= {"A", "A'"}
    harness.run(500)
    harness.transcript()
    harness.join("A'", endpoint="tcp://A:1", node="A")
    harness.check_transcript("""
        death A
        join A
        epoch 2 on C B
        epoch 2 on B C
        A is dead
    """)


def test_join_with_the_endpoint_of_a_responsive_member_is_refused() -> None:
    harness = ManagerHarness()
    ((kind, (_, code, text)),) = harness.join("D", endpoint="tcp://A:1", bound=False)
    assert (kind, code) == (wire.REFUSED, wire.BAD_REQUEST)
    assert "tcp://A:1" in text
    check_wording(text)


def test_join_with_the_name_of_a_responsive_member_is_refused() -> None:
    harness = ManagerHarness()
    ((kind, (request, code, text)),) = harness.join("A'", endpoint="tcp://A:2", node="A")
    assert (kind, request, code) == (wire.REFUSED, 0, wire.BAD_REQUEST)
    assert "tcp://A:1" in text
    check_wording(text)
    assert harness.probes == ["A"]
    harness.heartbeating -= {"A", "A'"}
    harness.run(500)
    assert harness.join("A'", endpoint="tcp://A:2", node="A")[0][0] == wire.WELCOME


def test_join_is_idempotent_and_refused_for_a_dead_boot() -> None:
    harness = ManagerHarness()
    assert harness.join("A")[0][0] == wire.WELCOME
    assert harness.manager.map.version == 1
    harness.report_dead("A")
    ((kind, (_, code, text)),) = harness.join("A")
    assert (kind, code) == (wire.REFUSED, wire.WRONG_BOOT)
    check_wording(text)


@pytest.mark.parametrize(
    "body",
    [
        [],
        {"name": "A"},
        {"name": "x y", "endpoint": "tcp://h:1"},
        {"name": "A", "endpoint": "tcp://h:0"},
        {"name": "A", "endpoint": "tcp://h:1", "weight": "much"},
        {"name": "A", "endpoint": "tcp://h:1", "weight": -1.0},
    ],
)
def test_invalid_join_is_refused(body: Any) -> None:
    harness = ManagerHarness(join=False)
    ((kind, reply),) = harness.request(wire.JOIN, "A", body)
    assert (kind, reply[1]) == (wire.REFUSED, wire.BAD_REQUEST)


def test_repeated_requests_get_one_reply_per_step() -> None:
    """Otherwise a thousand queued requests would take seconds, during which no failure is detected."""
    harness = ManagerHarness()
    bodies = {wire.STATUS_PULL: None, wire.HELLO: [__version__, [], "", []]}
    requests = [harness.frame(kind, name, body) for kind, body in bodies.items() for name in "AB"] * 50
    kinds = [
        (effect.route, effect.frame[wire.KIND_OFFSET]) for effect in harness.step(requests) if isinstance(effect, Send)
    ]
    assert sorted(kinds) == [(name, kind) for name in (b"A", b"B") for kind in (wire.WELCOME, wire.STATUS)]


def test_foreign_and_malformed_frames_are_refused_or_dropped() -> None:
    harness = ManagerHarness()
    ((kind, reply),) = harness.request(wire.MAP_PULL, "A", None, cluster=7)
    assert (kind, reply[:2]) == (wire.REFUSED, [0, wire.WRONG_CLUSTER])
    assert harness.request(wire.ACTIVE, "A", [b"", b""], cluster=0)[0][0] == wire.REFUSED
    ((_, (request, code, text)),) = harness.request(wire.GRANT, "A", [])
    assert (request, code) == (0, wire.BAD_REQUEST)
    assert "GRANT" in text
    assert harness.request(wire.REFUSED, "A", []) == []
    for kind in (wire.ACTIVE, wire.ACCUSE, wire.DEAD):
        ((reply_kind, reply),) = harness.request(kind, "A", ["x"])
        assert (reply_kind, reply[1]) == (wire.REFUSED, wire.BAD_REQUEST)
    harness.step([(b"A", b"rubbish"), (b"", b""), harness.frame(wire.HEARTBEAT, "A", [1])])
    assert harness.manager.map.version == 1


def test_beacon_carries_the_map_version() -> None:
    harness = ManagerHarness()
    harness.report_dead("A")
    harness.published.clear()
    harness.run(1000)
    beacons = [header.map_version for header in harness.published if header.kind == wire.BEACON]
    assert beacons == [2] * 10


def test_restarted_manager_keeps_its_state_and_allows_time_to_reconnect() -> None:
    harness = ManagerHarness(shards=1)
    harness.heartbeating.discard("A")
    harness.run(900)
    settings = harness.settings
    harness.settings = ClusterSettings(nodes=7, shards=8)
    harness.start_manager(2)
    assert harness.manager.settings == settings
    harness.transcript()
    harness.heartbeating.clear()
    harness.run(1500)
    harness.check_transcript("""
        epoch 2 on B C, waits for A
        A is down
    """)
    harness.heartbeating.update("BC")
    harness.run(200)
    assert harness.join("B")[0][1][3] == 2
    harness.heartbeating.discard("B")
    harness.run(1000)
    assert harness.map()[0] == "epoch 3 on C, waits for A B"


def test_manager_with_a_stale_state_changes_nothing() -> None:
    harness = ManagerHarness()
    old = harness.disk
    harness.report_dead("A")
    harness.disk = old
    harness.start_manager(2)
    newer = wire.encode(wire.HEARTBEAT, CLUSTER, boot_of("B"), 0, 2, list(Load(1, 2)))
    harness.manager.step([(b"", newer)], harness.now_ms)
    effects = harness.manager.step([harness.frame(wire.DEAD, "E", [boot_of("A")])], harness.now_ms)
    assert not any(isinstance(effect, Persist) for effect in effects)


def test_dead_member_without_shards_is_removed_after_a_minute() -> None:
    harness = ManagerHarness("ABCD", shards=1)
    assert harness.map() == ["epoch 1 on B C D"]
    harness.report_dead("A")
    harness.run(59_000)
    assert "A is dead" in harness.map()
    harness.run(2_000)
    assert harness.map() == ["epoch 1 on B C D"]
    assert harness.join("A")[0][0] == wire.REFUSED


@pytest.mark.extended
def test_dead_members_are_bounded_across_frequent_manager_restarts() -> None:
    harness = ManagerHarness()
    for number in range(2 * DEAD_LIMIT):
        name = "D" + "'" * number
        harness.join(name)
        harness.run(100)
        harness.report_dead(name)
        harness.start_manager(2 + number)
        harness.run(3000)
    assert len(harness.manager.map.members) <= 3 + DEAD_LIMIT


def test_status_describes_nodes_memory_and_health() -> None:
    harness = ManagerHarness("ABC", shards=2)
    harness.run(100)
    status = harness.manager.status()
    assert status["health"] == "healthy"
    assert status["nodes"][0] == {
        "name": "A",
        "endpoint": "tcp://A:1",
        "state": "up",
        "zone": "",
        "host": "",
        "weight": 1.0,
        "placed_weight": 1.0,
        "disk_trouble": "",
        "version": __version__,
        "draining": False,
        "primaries": 1,
        "backups": 1,
        "keys": 1,
        "bytes": 2,
        "fill_left_keys": 0,
        "fill_keys": 0,
        "fill_bytes": 0,
        "operations": 0,
        "busy_permille": 0,
        "rss_bytes": 0,
        "limit_bytes": 0,
        "expiring_keys": 0,
        "expired": 0,
        "evicted": 0,
        "refused": 0,
        "lag_us": 0,
        "durability": "none",
        "log_bytes": 0,
        "away_bytes": 0,
        "loose_bytes": 0,
        "fetched": 0,
        "disk": False,
        "secrets": 0,
        "has_settings": False,
        "own_limit_bytes": None,
        "rejected": {},
        "boot": f"{boot_of('A'):016x}",
    }
    assert status["memory"] == {
        "bytes": 6,
        "limit_bytes": 0,
        "over": [],
        "refusing": [],
        "largest": "A",
        "fits_after_loss": None,
    }
    harness.report_dead("A")
    assert harness.manager.status()["health"] == "healing"
    harness.active("B")
    harness.active("C")
    assert harness.request(wire.STATUS_PULL, "B", None, cluster=0)[0][1]["health"] == "degraded"
    harness.join("A'", endpoint="tcp://A:9", node="A")
    assert [(n["name"], n["state"]) for n in harness.manager.status()["nodes"]] == [
        ("A", "up"),
        ("B", "up"),
        ("C", "up"),
    ]


def test_published_delta_carries_the_change() -> None:
    harness = ManagerHarness()
    before = harness.manager.map
    effects = harness.step([harness.frame(wire.DEAD, "E", [boot_of("A")])])
    (frame,) = (
        e.frame for e in effects if isinstance(e, Publish) and wire.decode_header(e.frame).kind == wire.MAP_DELTA
    )
    assert before.with_changes(Delta.from_wire(wire.decode_body(frame))) == harness.manager.map
