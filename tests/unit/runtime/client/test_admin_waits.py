"""Waiting for a stop, a drain or a rebalance, against a manager that runs in the test."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv.errors import Unavailable
from zkv.runtime.client import admin_waits


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(admin_waits, "MAP_POLL_S", 0)
    monkeypatch.setattr(admin_waits, "POLL_S", 0)


def prepare_stop(cluster, name):
    def drain(name):
        assert isinstance(cluster.admin("drain", name=name), dict)

    link = SimpleNamespace(settings=cluster.settings.resolved, map=lambda: cluster.manager.map, drain=drain)
    return admin_waits.poll_until_stoppable(link, name)


def test_stop_of_one_node_needs_no_wait():
    cluster = ManagerHarness("ABCD", shards=12, working=True)
    assert next(prepare_stop(cluster, "A"), None) is None
    assert cluster.manager.status()["draining"] == ["A"]


@pytest.mark.parametrize("settings", [{"replicas": 1}, {"min_in_sync": 3}, {"ack": "primary"}])
def test_stop_waits_if_other_replicas_do_not_suffice(settings):
    cluster = ManagerHarness("ABCD", shards=12, working=True, **settings)
    steps = prepare_stop(cluster, "A")
    assert next(steps) > 0
    cluster.run_until_stable()
    assert next(steps, None) is None


@pytest.fixture
def second_stop():
    cluster = ManagerHarness("ABCDE", shards=20, working=True)
    assert next(prepare_stop(cluster, "A"), None) is None
    steps = prepare_stop(cluster, "B")
    assert next(steps) > 0
    return cluster, steps


def test_stop_of_second_node_waits_until_replicas_have_moved(second_stop):
    cluster, steps = second_stop
    cluster.report_dead("A")
    cluster.run_until_stable()
    assert next(steps, None) is None


@pytest.mark.parametrize(
    "event", [lambda cluster: cluster.report_dead("C"), lambda cluster: cluster.admin("join", name="B")]
)
def test_stop_raises_if_drain_cannot_continue(second_stop, event):
    cluster, steps = second_stop
    event(cluster)
    with pytest.raises(Unavailable):
        next(steps)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_drain_raises_if_the_node_dies_even_if_a_new_process_has_its_name(is_replaced):
    cluster = ManagerHarness("ABCD", shards=12, working=True)
    cluster.admin("drain", name="A")
    steps = admin_waits.poll_until_drained(SimpleNamespace(status=cluster.manager.status), "A")
    assert next(steps) > 0
    cluster.report_dead("A")
    if is_replaced:
        cluster.join("A'", node="A")
    cluster.run_until_stable()
    with pytest.raises(Unavailable):
        next(steps)


@pytest.mark.parametrize(("replicas", "victim", "fails"), [(2, "C", True), (1, "A", True), (2, "A", False)])
def test_rebalance_fails_if_the_new_node_dies_or_shards_are_lost(replicas, victim, fails):
    cluster = ManagerHarness("AB", shards=12, replicas=replicas, working=True)
    cluster.join("C")
    cluster.report_dead(victim)
    cluster.run_until_stable()
    with pytest.raises(Unavailable) if fails else nullcontext():
        admin_waits.check_rebalanced(cluster.manager.status(), ["C"])
