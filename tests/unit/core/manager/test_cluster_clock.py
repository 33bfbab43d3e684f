"""Cluster time resumes correctly after a stop of all processes, although wall clocks were stepped."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.manager.effects import Persist
from zkv.core.manager.state.pages import StatePages
from zkv.core.settings import ClusterSettings

WALL_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


def anchor_after(step_ms, clock_id):
    """Run a new cluster for ten seconds, during which the wall clock is stepped, and return its last anchor."""
    clock = ClusterClock(ClusterSettings(), is_new=True, now_ms=0.0, clock_id=clock_id)
    clock.resolve(0.0, WALL_MS, ())
    clock.renew_anchor(0.0, WALL_MS)
    assert clock.renew_anchor(5000.0, WALL_MS + 5000) is None
    clock.renew_anchor(10_000.0, WALL_MS + 10_000 + step_ms)
    return clock.anchor


def resumed_ms(anchor, now_ms, wall_ms, clock_id):
    clock = ClusterClock(ClusterSettings(), is_new=False, now_ms=now_ms - 5000, anchor=anchor, clock_id=clock_id)
    assert clock.resolve(now_ms, wall_ms, ())
    return clock.at(now_ms)


@pytest.mark.parametrize("step_ms", [-2 * HOUR_MS, 0, 2 * HOUR_MS])
@pytest.mark.parametrize(("before", "after"), [("", ""), ("boot 1", "boot 2"), ("boot 1", "boot 1")])
def test_step_while_running_does_not_move_cluster_time_after_a_restart(step_ms, before, after):
    now_ms = 60_000.0 if before == after else 7000.0
    assert resumed_ms(anchor_after(step_ms, before), now_ms, WALL_MS + 60_000 + step_ms, after) == WALL_MS + 60_000


@pytest.mark.parametrize("step_ms", [-2 * HOUR_MS, 2 * HOUR_MS])
def test_step_while_stopped_is_ignored_within_one_boot_of_the_machine(step_ms):
    assert resumed_ms(anchor_after(0, "boot"), 60_000.0, WALL_MS + 60_000 + step_ms, "boot") == WALL_MS + 60_000


def test_wall_clock_reset_by_a_reboot_does_not_take_cluster_time_before_the_anchor():
    assert resumed_ms(anchor_after(0, "boot 1"), 9000.0, 1000, "boot 2") == WALL_MS


def test_manager_stores_the_anchor_when_its_wall_clock_is_stepped():
    harness = ManagerHarness()
    effects = harness.manager.step([], harness.now_ms, (), int(harness.now_ms) + HOUR_MS)
    stored = StatePages(StatePages({}).write([Persist(None, harness.disk), *effects])).stored
    assert stored.anchor.by_wall_clock(int(harness.now_ms) + HOUR_MS) == harness.manager.clock.at(harness.now_ms)


def test_time_resumes_as_soon_as_every_member_has_said_that_it_does_not_know_it():
    clock = ClusterClock(ClusterSettings(dead_ms=60_000), is_new=False, now_ms=0.0, anchor=anchor_after(0, ""))
    assert clock.resolve(10.0, WALL_MS, ()) is None
    clock.observe(1, 0, 20.0)
    assert clock.resolve(20.0, WALL_MS, (1, 2)) is None
    clock.observe(2, 0, 30.0)
    assert clock.resolve(30.0, WALL_MS, (1, 2))
    assert clock.at(30.0) == WALL_MS
