"""The manager allows for a slow machine, but not for a node that has hung or has been cut off (SAFETY 31)."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from tests.unit.core.manager.state_store import StateStore
from zkv.core.manager import pace
from zkv.core.manager.state.election import Election
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load

DEAD_MS = 800
TAKEOVER_MS = 1000.0


def stutter(harness, name, *silences_ms):
    """Let a node be silent for each of these times, with one heartbeat after each."""
    for silence_ms in silences_ms:
        harness.heartbeating.discard(name)
        harness.run(silence_ms - 100)
        harness.heartbeating.add(name)
        harness.run(100)


def failover_ms(harness, name):
    """Silence a node for ever, and return the time until it is marked down."""
    before = len(harness.events_of("down"))
    began_ms = harness.now_ms
    harness.heartbeating.discard(name)
    while len(harness.events_of("down")) == before and harness.now_ms - began_ms < 20_000:
        harness.run(100)
    return harness.now_ms - began_ms


def slow_cluster():
    """Return a cluster whose timeout has just grown to 4 s."""
    harness = ManagerHarness(shards=3, working=True)
    stutter(harness, "A", 600, 600)
    return harness


def test_no_node_of_a_slow_machine_is_marked_down():
    harness = ManagerHarness()
    stutter(harness, "A", 300, 400, 1200, 700)
    stutter(harness, "B", 2000, 2000, 5000)
    assert harness.events_of("down") == []


def test_node_that_is_late_again_and_again_stops_flapping():
    harness = ManagerHarness()
    stutter(harness, "A", *[1200] * 10)
    assert len(harness.events_of("down")) == 2


def test_slow_machine_does_not_delay_the_failover_on_another():
    harness = ManagerHarness()
    for name in "ABC":
        harness.manager.roster.set_host(boot_of(name), f"host of {name}")
    stutter(harness, "A", 600, 600)
    assert failover_ms(harness, "B") == DEAD_MS


def test_short_delays_do_not_delay_a_failover():
    harness = ManagerHarness()
    stutter(harness, "A", *[200] * 8)
    assert failover_ms(harness, "B") == DEAD_MS


@pytest.mark.parametrize("silence_ms", [700, 1200, 30_000])
def test_single_pause_does_not_delay_a_failover(silence_ms):
    harness = ManagerHarness()
    stutter(harness, "A", silence_ms)
    harness.run(4000)
    stutter(harness, "A", silence_ms)
    assert failover_ms(harness, "B") == DEAD_MS


def test_repeated_outages_do_not_delay_a_failover():
    harness = ManagerHarness()
    stutter(harness, "A", 2000, 2000, 2000)
    assert failover_ms(harness, "B") == DEAD_MS


def test_timeout_is_bounded_on_a_very_slow_machine(monkeypatch):
    monkeypatch.setattr(pace, "SLOWDOWN", 1)  # the harness steps only every 50 ms, which makes idle beacons late
    harness = ManagerHarness()
    stutter(harness, "A", 700, 700, 3000, 3000, 5000, 5000)
    assert 4000 < failover_ms(harness, "B") <= 10 * DEAD_MS


def test_timeout_returns_to_dead_ms_when_the_machine_is_quiet_again():
    harness = slow_cluster()
    harness.run(25_000)
    assert failover_ms(harness, "B") == DEAD_MS


def test_death_is_proven_as_quickly_on_a_slow_machine():
    harness = slow_cluster()
    harness.probes.clear()
    harness.heartbeating.discard("B")
    harness.run(400)
    assert "B" in harness.probes


def test_idle_mode_is_no_delay():
    harness = ManagerHarness(working=True)
    harness.heartbeating.clear()
    for _ in range(300):
        harness.now_ms = harness.manager.next_wake_ms
        harness.published.clear()
        harness.step()
        if harness.published:  # the nodes send a heartbeat for each beacon
            harness.step([harness.frame(wire.HEARTBEAT, name, list(Load())) for name in "ABC"])
    assert harness.manager.idle_mode.is_idle
    assert harness.manager.roster.margin_ms(boot_of("A")) == 0


def test_peer_reports_must_last_longer_on_a_slow_machine():
    harness = slow_cluster()
    harness.peer_reports = {"B": "A", "C": "A"}
    version = harness.manager.map.version
    harness.run(2500)
    assert harness.manager.map.version == version
    harness.run(1500)
    assert harness.events_of("isolated")


def test_client_reports_must_last_longer_on_a_slow_machine():
    harness = slow_cluster()
    harness.client_reports = {77: "A"}
    harness.run(2500)
    assert not harness.events_of("shunned")
    harness.run(1500)
    assert harness.events_of("shunned")


def test_slow_peers_that_report_rarely_still_isolate_a_node():
    harness = slow_cluster()
    for _ in range(6):
        harness.peer_reports = {"B": "A", "C": "A"}
        harness.run(100)
        harness.peer_reports = {}
        harness.run(600)
    assert harness.events_of("isolated")


# --- Standby managers -------------------------------------------------------------------------------------------------


def run_managers(renewals_ms):
    """Let a leader run only at intervals, beside a standby. Return the store, the standby and the time at the end."""
    store = StateStore()
    leader = Election(1, "tcp://m:1", TAKEOVER_MS)
    standby = Election(2, "tcp://n:1", TAKEOVER_MS)
    store.serve(leader, 0, 50)
    now_ms = 50
    for interval_ms in renewals_ms:
        store.serve(standby, now_ms, now_ms + interval_ms)
        now_ms += interval_ms
        store.serve(leader, now_ms, now_ms + 30)
    return store, standby, now_ms


def test_standby_does_not_replace_a_slow_leader():
    _, standby, _ = run_managers([250, 700, 700, 1500, 1500, 2500])
    assert not standby.leads


def test_standby_replaces_a_leader_as_quickly_after_one_pause():
    store, standby, now_ms = run_managers([250, 250, 900, 250, 250])
    store.serve(standby, now_ms, now_ms + 1200)
    assert standby.leads


def test_leader_with_slow_swaps_keeps_working():
    store = StateStore()
    leader = Election(1, "tcp://m:1", TAKEOVER_MS)
    store.serve(leader, 0, 50)
    now_ms = 300
    for _ in range(4):
        request = leader.request(now_ms)
        now_ms += 1100
        leader.on_reply(store.execute(request), now_ms)
    assert leader.is_confirmed(now_ms)
