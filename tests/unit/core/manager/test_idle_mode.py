"""When the manager lets an idle cluster rest, with fewer heartbeats, and what ends the rest. Silence is noticed as
early as in an awake cluster (SAFETY 31, 32)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv.core.manager.effects import Effect, Publish
from zkv.core.manager.idle_mode import IDLE_AFTER_MS, IdleMode
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings


def resting() -> ManagerHarness:
    """A cluster in which nothing has happened for a while."""
    world = ManagerHarness()
    world.run(IDLE_AFTER_MS + 100)
    assert world.manager.idle_mode.is_idle
    world.published.clear()
    return world


def beacons(effects: list[Effect]) -> list[int]:
    """Kinds of what was published."""
    return [wire.decode_header(effect.frame).kind for effect in effects if isinstance(effect, Publish)]


def live(world: ManagerHarness, duration_ms: float) -> list[tuple[float, int]]:
    """The manager steps whenever it wants to wake up, and each time gets all nodes' heartbeats. Returns what it
    published: (after how many ms, kind)."""
    began_ms, told = world.now_ms, []
    while world.manager.next_wake_ms <= began_ms + duration_ms:
        world.now_ms = max(world.now_ms, world.manager.next_wake_ms)
        effects = world.step([world.frame(wire.HEARTBEAT, name, list(Load())) for name in sorted(world.heartbeating)])
        told += [(world.now_ms - began_ms, kind) for kind in beacons(effects)]
    world.now_ms = began_ms + duration_ms
    return told


def test_a_cluster_in_which_nothing_happens_rests_and_its_manager_wakes_up_seldom() -> None:
    world = ManagerHarness()
    world.run(IDLE_AFTER_MS - 200)
    assert wire.REST not in {header.kind for header in world.published}
    world.run(300)
    told = live(world, 10_000)
    assert {kind for _, kind in told} == {wire.REST}
    assert len(told) == pytest.approx(10_000 / world.manager.idle_mode.beacon_interval_ms, abs=1)


@pytest.mark.parametrize(
    ("heartbeat_ms", "suspect_ms", "dead_ms"), [(100, 400, 800), (5, 30, 60), (100, 201, 800), (300, 5000, 20_000)]
)
def test_who_misses_a_beacon_speaks_before_he_is_suspected(heartbeat_ms: int, suspect_ms: int, dead_ms: int) -> None:
    settings = ClusterSettings(heartbeat_ms=heartbeat_ms, suspect_ms=suspect_ms, dead_ms=dead_ms, lease_ms=dead_ms // 2)
    rest = IdleMode(settings, 0.0)
    assert rest.update(IDLE_AFTER_MS)
    assert heartbeat_ms <= rest.beacon_interval_ms < rest.idle_period_ms < suspect_ms


def test_a_death_wakes_all_up_at_once() -> None:
    world = resting()
    assert beacons(world.step([world.frame(wire.DEAD, "E", [boot_of("A")])])) == [wire.MAP_DELTA, wire.BEACON]


@pytest.mark.parametrize(("kind", "body"), [(wire.REST, None), (wire.ACCUSE, [[boot_of("B")]])])
def test_a_client_or_an_accusation_wakes_all_up_in_a_moment(kind: int, body: Any) -> None:
    world = resting()
    assert beacons(world.step([world.frame(kind, "A", body)])) == []
    ((after_ms, told),) = live(world, world.settings.heartbeat_ms)
    assert told == wire.BEACON
    assert 0 < after_ms <= world.settings.heartbeat_ms


def test_who_only_asks_wakes_nobody() -> None:
    world = resting()
    world.request(wire.STATUS_PULL, "F", None)
    world.request(wire.HELLO, "A", 1)
    world.admin("advise")
    assert world.manager.idle_mode.is_idle
    assert wire.BEACON not in {header.kind for header in world.published}


def test_silence_at_rest_counts_from_the_last_beacon_that_was_answered() -> None:
    world = resting()
    began_ms = world.now_ms
    answered_ms = began_ms + live(world, 1000)[-1][0]
    while not live(world, world.manager.next_wake_ms - world.now_ms):
        pass
    world.heartbeating.discard("A")  # it does not answer the beacon that leaves now
    for limit_ms, kind in ((world.settings.suspect_ms, "suspect"), (world.settings.dead_ms, "down")):
        live(world, answered_ms + limit_ms - 1 - world.now_ms)
        assert not world.events_of(kind)
        live(world, answered_ms + limit_ms + 1 - world.now_ms)
        assert world.events_of(kind)
        assert not world.manager.idle_mode.is_idle


@pytest.mark.parametrize("took_ms", [0.0, 100.0, 200.0, 279.0])
def test_what_the_way_takes_is_no_silence(took_ms: float) -> None:
    """A node that takes `took_ms` to answer each beacon is not suspected between two answers."""
    settings = ClusterSettings()
    rest = IdleMode(settings, 0.0)
    rest.update(IDLE_AFTER_MS)
    rest.set_reply_time(took_ms)
    assert settings.heartbeat_ms <= rest.beacon_interval_ms < rest.idle_period_ms < settings.suspect_ms
    assert rest.beacon_interval_ms + took_ms < settings.suspect_ms


def test_a_cluster_that_heals_does_not_rest() -> None:
    world = ManagerHarness("ABCD", shards=1, working=True)
    world.backfilling = False
    world.report_dead("B")
    world.run(2 * IDLE_AFTER_MS)
    assert world.manager.health().moving
    assert not world.manager.idle_mode.is_idle
    world.backfilling = True
    world.run(2 * IDLE_AFTER_MS)
    assert world.manager.idle_mode.is_idle
