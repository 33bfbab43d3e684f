"""The manager collects the stalls of the nodes, adds its own, and derives the health from them."""

import json

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv import __version__
from zkv.core.manager.admin.health import has_only_disk_problems, health_apart_from_memory
from zkv.core.manager.admin.stall_reports import BLOCKED_REPORT_MS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import CODECS, Announcement, StallReport
from zkv.core.stalls import MAX_GAP_MS, STALL_MS, ProgressTimers, Stall, Wait
from zkv.monitor.observer import View
from zkv.monitor.summaries import Summarizer
from zkv.monitor.web.metrics import Metrics
from zkv.text.cluster import status_text


def announce(harness, name, *stalls):
    report = StallReport(*zip(*stalls, strict=True)) if stalls else None
    body = CODECS[Announcement].encode(Announcement(__version__, [], "", [], stalls=report))
    replies = harness.request(wire.HELLO, name, body)
    harness.run(1100)
    return [kind for kind, _ in replies]


def found(harness):
    status = harness.manager.status()
    return status["health"], [(stall["node"], stall["cause"]) for stall in status["stalls"]]


def test_wait_is_a_stall_only_while_its_position_stays_the_same():
    timers = ProgressTimers()
    waits = [[Wait("stream", 1, 2, position=second), Wait("stream", 3, 4, position=0)] for second in range(7)]
    results = [timers.observe(some, 1000.0 * second, STALL_MS) for second, some in enumerate(waits)]
    assert results == [[]] * 5 + [[Stall("stream", 3, 4, 5000)], [Stall("stream", 3, 4, 6000)]]
    assert timers.observe([], 7000.0, STALL_MS) == timers.observe(waits[0], 8000.0, STALL_MS) == []


def test_pause_of_the_observer_does_not_count():
    timers = ProgressTimers()
    timers.observe([Wait("lease")], 0.0, STALL_MS)
    assert timers.observe([Wait("lease")], 60_000.0, MAX_GAP_MS) == [Stall("lease", duration_ms=int(MAX_GAP_MS))]


def test_stalls_in_an_announcement_may_have_further_columns():
    report = StallReport(["sync"], [0], [0], [6000])
    body = CODECS[Announcement].encode(Announcement(__version__, [], "", [], stalls=report))
    body[Announcement._fields.index("stalls")].append("a later column")
    assert CODECS[Announcement].decode(body).stalls == report


@pytest.mark.parametrize("causes", ["", "a b", "\x1b[2J", "x" * 33, "a,b", ",".join("a" * 9), 7])
def test_invalid_report_is_refused(causes):
    harness = ManagerHarness()
    body = [__version__, [], "", [], None, None, None, None, None, [causes, *[wire.pack_u64([1])] * 3]]
    assert [kind for kind, _ in harness.request(wire.HELLO, "A", body)] == [wire.REFUSED]
    harness.run(200)
    assert found(harness) == ("healthy", [])


def test_unknown_cause_of_a_newer_node_is_shown():
    harness = ManagerHarness()
    announce(harness, "A", Stall("newer", 12345, 0, 9000))
    assert found(harness) == ("degraded", [("A", "newer")])
    assert "read the log of A" in status_text(harness.manager.status())


def test_stalls_of_a_failed_node_and_the_waits_for_it_are_dropped():
    harness = ManagerHarness("ABCD", working=True)
    announce(harness, "A", Stall("stream", boot_of("B"), 1, 6000))
    announce(harness, "B", Stall("sync", 0, 0, 6000))
    assert found(harness) == ("unavailable", [("A", "stream"), ("B", "sync")])
    harness.report_dead("B")
    harness.run_until_stable()
    assert found(harness) == ("healthy", [])


def test_node_that_its_disk_blocks_is_named_but_stays_down():
    harness = ManagerHarness("ABCD", working=True)
    harness.heartbeating.remove("B")
    harness.run(2000)
    harness.run_until_stable()
    assert harness.admin("report-blocked", boot=boot_of("B"), duration_ms=6000) == {}
    harness.admin("report-blocked", boot=5, duration_ms=6000)
    harness.run(1100)
    assert found(harness) == ("degraded", [("B", "sync")])
    assert [node["state"] for node in harness.manager.status()["nodes"]] == ["up", "down", "up", "up"]
    assert status_text(harness.manager.status()).count("what to do") == 1
    harness.run(BLOCKED_REPORT_MS + 1000)
    assert found(harness) == ("healthy", [])


@pytest.mark.parametrize("arguments", [{}, {"boot": "B", "duration_ms": 1}, {"boot": 1, "duration_ms": -1}])
def test_invalid_report_of_a_blocked_node_is_refused(arguments):
    replies = ManagerHarness().request(wire.ADMIN, "F", ["report-blocked", arguments], cluster=0)
    assert [kind for kind, _ in replies] == [wire.REFUSED]


def test_slow_disk_of_the_manager_degrades_the_cluster():
    harness = ManagerHarness()
    harness.manager.slow_disk_ms = 6000
    harness.run(200)
    assert found(harness) == ("degraded", [("manager", "sync")])
    assert "drain" not in status_text(harness.manager.status())


def test_shard_that_the_placement_file_keeps_below_min_in_sync_is_not_healthy():
    layout = json.dumps({"nodes": ["A", "B"], "shards": {"0": ["A", "B"], "1": ["B"]}})
    harness = ManagerHarness("AB", working=True, layout=layout, replicas=2, min_in_sync=2)
    harness.run(200)
    assert (found(harness), harness.manager.status()["short_shards"]) == (("degraded", []), 1)


def test_rolling_upgrade_has_no_stall():
    harness = ManagerHarness(working=True, release="0.8.0")
    for name in "ABC":
        harness.run(2 * STALL_MS)
        harness.report_dead(name)
        harness.join(f"{name}'", endpoint=f"tcp://{name}:2", node=name, release=__version__)
    harness.run_until_stable()
    assert found(harness) == ("healthy", [])
    assert not harness.events_of("stall")


@pytest.mark.parametrize(("cause", "is_disk"), [("sync", True), ("locks", False)])
def test_waits_for_health_do_not_mistake_a_stall_for_a_lack_of_memory_or_a_disk(cause, is_disk):
    harness = ManagerHarness()
    announce(harness, "A", Stall(cause, 0, 0, 6000))
    status = harness.manager.status()
    status["memory"]["refusing"] = [{"name": "A"}]
    assert (health_apart_from_memory(status), has_only_disk_problems(status)) == ("degraded", is_disk)


def test_summary_and_metrics_of_the_web_page_name_the_stall():
    harness = ManagerHarness()
    announce(harness, "A", Stall("stream", boot_of("B"), 2, 6000))
    status = harness.manager.status()
    assert Summarizer().summarize(status, 0.0) == status["stalls"][0]["text"]
    samples = [sample for family in Metrics(View(is_fresh=True, status=status)).collect() for sample in family.samples]
    labels = {"node": "A", "cause": "stream", "peer": "B"}
    values = {sample.name: sample.value for sample in samples if sample.labels == labels}
    assert values == {"zkv_stall_seconds": 6, "zkv_stalled_shards": 2}
