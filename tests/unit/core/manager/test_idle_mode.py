"""When a cluster enters and leaves idle mode. Silence is detected as quickly as in an active cluster (SAFETY 31,
32).
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv import __version__
from zkv.core.manager.effects import Effect, Publish
from zkv.core.manager.idle_mode import IDLE_AFTER_MS, IdleMode
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.settings import ClusterSettings


def idle_cluster() -> ManagerHarness:
    """Return a cluster that has entered idle mode."""
    harness = ManagerHarness()
    harness.run(IDLE_AFTER_MS + 100)
    assert harness.manager.idle_mode.is_idle
    harness.published.clear()
    return harness


def beacons(effects: list[Effect]) -> list[int]:
    """Return the kinds of the published messages."""
    return [wire.decode_header(effect.frame).kind for effect in effects if isinstance(effect, Publish)]


def run_on_wakeups(harness: ManagerHarness, duration_ms: float) -> list[tuple[float, int]]:
    """Step the manager whenever it asks to wake up, with heartbeats from all nodes. Return (elapsed ms, kind) of each
    published message.
    """
    began_ms, published = harness.now_ms, []
    while harness.manager.next_wake_ms <= began_ms + duration_ms:
        harness.now_ms = max(harness.now_ms, harness.manager.next_wake_ms)
        effects = harness.step(
            [harness.frame(wire.HEARTBEAT, name, list(Load())) for name in sorted(harness.heartbeating)]
        )
        published += [(harness.now_ms - began_ms, kind) for kind in beacons(effects)]
    harness.now_ms = began_ms + duration_ms
    return published


def test_inactive_cluster_becomes_idle_and_sends_fewer_beacons() -> None:
    harness = ManagerHarness()
    harness.run(IDLE_AFTER_MS - 200)
    assert wire.REST not in {header.kind for header in harness.published}
    harness.run(300)
    published = run_on_wakeups(harness, 10_000)
    assert {kind for _, kind in published} == {wire.REST}
    assert len(published) == pytest.approx(10_000 / harness.manager.idle_mode.beacon_interval_ms, abs=1)


@pytest.mark.parametrize(
    ("heartbeat_ms", "suspect_ms", "dead_ms"), [(100, 400, 800), (5, 30, 60), (100, 201, 800), (300, 5000, 20_000)]
)
def test_idle_period_ends_after_the_next_beacon_and_before_suspicion(
    heartbeat_ms: int, suspect_ms: int, dead_ms: int
) -> None:
    settings = ClusterSettings(heartbeat_ms=heartbeat_ms, suspect_ms=suspect_ms, dead_ms=dead_ms, lease_ms=dead_ms // 2)
    idle = IdleMode(settings, 0.0)
    assert idle.update(IDLE_AFTER_MS)
    assert heartbeat_ms <= idle.beacon_interval_ms < idle.idle_period_ms < suspect_ms


def test_death_ends_idle_mode_at_once() -> None:
    harness = idle_cluster()
    assert beacons(harness.step([harness.frame(wire.DEAD, "E", [boot_of("A")])])) == [wire.MAP_DELTA, wire.BEACON]


@pytest.mark.parametrize(("kind", "body"), [(wire.REST, None), (wire.ACCUSE, [[boot_of("B")]])])
def test_client_activity_or_peer_report_ends_idle_mode_within_a_heartbeat(kind: int, body: Any) -> None:
    harness = idle_cluster()
    assert beacons(harness.step([harness.frame(kind, "A", body)])) == []
    ((after_ms, published),) = run_on_wakeups(harness, harness.settings.heartbeat_ms)
    assert published == wire.BEACON
    assert 0 < after_ms <= harness.settings.heartbeat_ms


def test_queries_do_not_end_idle_mode() -> None:
    harness = idle_cluster()
    harness.request(wire.STATUS_PULL, "F", None)
    harness.request(wire.HELLO, "A", [__version__, [], "", []])
    harness.admin("advise")
    assert harness.manager.idle_mode.is_idle
    assert wire.BEACON not in {header.kind for header in harness.published}


def test_silence_in_idle_mode_counts_from_the_last_acknowledged_beacon() -> None:
    harness = idle_cluster()
    began_ms = harness.now_ms
    replied_ms = began_ms + run_on_wakeups(harness, 1000)[-1][0]
    while not run_on_wakeups(harness, harness.manager.next_wake_ms - harness.now_ms):
        pass
    harness.heartbeating.discard("A")  # it does not reply to the beacon just sent
    for limit_ms, kind in ((harness.settings.suspect_ms, "suspect"), (harness.settings.dead_ms, "down")):
        run_on_wakeups(harness, replied_ms + limit_ms - 1 - harness.now_ms)
        assert not harness.events_of(kind)
        run_on_wakeups(harness, replied_ms + limit_ms + 1 - harness.now_ms)
        assert harness.events_of(kind)
        assert not harness.manager.idle_mode.is_idle


@pytest.mark.parametrize("took_ms", [0.0, 100.0, 200.0, 279.0])
def test_reply_time_does_not_count_as_silence(took_ms: float) -> None:
    """A node that takes `took_ms` to reply to each beacon is not suspected between two replies."""
    settings = ClusterSettings()
    idle = IdleMode(settings, 0.0)
    idle.update(IDLE_AFTER_MS)
    idle.set_reply_time(took_ms)
    assert settings.heartbeat_ms <= idle.beacon_interval_ms < idle.idle_period_ms < settings.suspect_ms
    assert idle.beacon_interval_ms + took_ms < settings.suspect_ms


def test_healing_cluster_does_not_become_idle() -> None:
    harness = ManagerHarness("ABCD", shards=1, working=True)
    harness.backfilling = False
    harness.report_dead("B")
    harness.run(2 * IDLE_AFTER_MS)
    assert harness.manager.health().moving
    assert not harness.manager.idle_mode.is_idle
    harness.backfilling = True
    harness.run(2 * IDLE_AFTER_MS)
    assert harness.manager.idle_mode.is_idle


def after_beacon() -> ManagerHarness:
    """Return an idle cluster whose manager has just sent a beacon, and knows that replies are quick."""
    harness = idle_cluster()
    run_on_wakeups(harness, 30_000)
    while not run_on_wakeups(harness, harness.manager.next_wake_ms - harness.now_ms):
        pass
    return harness


def replies(harness: ManagerHarness) -> list[tuple[bytes, bytes]]:
    return [harness.frame(wire.HEARTBEAT, name, list(Load())) for name in sorted(harness.heartbeating)]


def test_manager_wakes_up_once_for_a_beacon_and_once_for_all_replies() -> None:
    harness = after_beacon()
    manager, sent_ms, settings = harness.manager, harness.now_ms, harness.settings
    assert manager.defers_heartbeats
    harness.now_ms = manager.next_wake_ms
    assert harness.step(replies(harness)) == []
    assert not manager.defers_heartbeats
    assert manager.next_wake_ms - sent_ms == pytest.approx(settings.suspect_ms - 1.2 * settings.heartbeat_ms)


def test_late_reply_is_read_at_once_and_shortens_the_interval() -> None:
    harness = after_beacon()
    manager, sent_ms, interval_ms = harness.manager, harness.now_ms, harness.manager.idle_mode.beacon_interval_ms
    late, *others = replies(harness)
    harness.now_ms = manager.next_wake_ms
    harness.step(others)
    assert not manager.defers_heartbeats
    harness.now_ms = sent_ms + 115
    harness.step([late])
    run_on_wakeups(harness, interval_ms)
    assert manager.idle_mode.is_idle
    assert manager.idle_mode.beacon_interval_ms < interval_ms
    assert not harness.events_of("suspect")


@pytest.mark.parametrize("news", ["query", "layout", "proof", "time"])
def test_step_with_all_replies_and_other_news_is_not_postponed(news: str, monkeypatch: pytest.MonkeyPatch) -> None:
    harness = after_beacon()
    manager, decisions = harness.manager, []
    decide = manager._decide
    monkeypatch.setattr(manager, "_decide", lambda *args, **how: decisions.append(news) or decide(*args, **how))
    frames = replies(harness) + [harness.frame(wire.STATUS_PULL, "A", None)] * (news == "query")
    now_ms = harness.now_ms + (manager.idle_mode.beacon_interval_ms if news == "time" else 1)
    manager.step(frames, now_ms, [(boot_of("A"), news == "proof")], layout="{}" if news == "layout" else None)
    assert decisions
