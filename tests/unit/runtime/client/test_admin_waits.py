"""Waiting until a node can be stopped, against a manager that runs in the test."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv.errors import Unavailable
from zkv.runtime.client import admin_waits


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(admin_waits, "MAP_POLL_S", 0)


def preparing(world, name):
    def drain(name):
        assert isinstance(world.admin("drain", name=name), dict)

    link = SimpleNamespace(settings=lambda: world.settings, map=lambda: world.manager.map, drain=drain)
    return admin_waits.poll_until_stoppable(link, name)


def test_preparing_stop_of_one_node_returns_at_once():
    world = ManagerHarness("ABCD", shards=12, working=True)
    assert next(preparing(world, "A"), None) is None
    assert world.manager.status()["draining"] == ["A"]


@pytest.mark.parametrize("settings", [{"replicas": 1}, {"min_in_sync": 3}, {"ack": "primary"}])
def test_preparing_stop_waits_if_other_copies_do_not_suffice(settings):
    world = ManagerHarness("ABCD", shards=12, working=True, **settings)
    steps = preparing(world, "A")
    assert next(steps) > 0
    world.run_until_stable()
    assert next(steps, None) is None


@pytest.fixture
def second_stop():
    world = ManagerHarness("ABCDE", shards=20, working=True)
    assert next(preparing(world, "A"), None) is None
    steps = preparing(world, "B")
    assert next(steps) > 0
    return world, steps


def test_preparing_stop_of_second_node_returns_when_copies_have_moved(second_stop):
    world, steps = second_stop
    world.report_dead("A")
    world.run_until_stable()
    assert next(steps, None) is None


@pytest.mark.parametrize("event", [lambda world: world.report_dead("C"), lambda world: world.admin("join", name="B")])
def test_preparing_stop_raises_if_drain_cannot_go_on(second_stop, event):
    world, steps = second_stop
    event(world)
    with pytest.raises(Unavailable):
        next(steps)
