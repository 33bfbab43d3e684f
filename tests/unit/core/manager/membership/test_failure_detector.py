"""The failure detector: when a silent node is marked down, allowing for pauses of the manager and for mass silence."""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.manager.membership.failure_detector import FailureDetector
from zkv.core.settings import ClusterSettings

SETTINGS = ClusterSettings(nodes=5, heartbeat_ms=100, suspect_ms=400, dead_ms=800)


class Timeline:
    """A detector stepped every 50 ms, watching nodes 1 to `nodes`."""

    def __init__(self, nodes: int = 5) -> None:
        self.now_ms = 0.0
        self.detector = FailureDetector(SETTINGS, 0.0, lambda boot: "")
        self.up = list(range(1, nodes + 1))
        self.reported: set[int] = set()
        for boot in self.up:
            self.detector.watch(boot)

    def run(self, duration_ms: float, heard: Iterable[int] = ()) -> list[int]:
        """Advance the time while the nodes in `heard` send heartbeats, and return the nodes that are then down."""
        heard = list(heard)
        for _ in range(int(duration_ms // 50)):
            self.tick(50, heard)
        return self.find_down()

    def tick(self, gap_ms: float, heard: Iterable[int] = ()) -> None:
        self.now_ms += gap_ms
        self.detector.tick(self.now_ms)
        for boot in heard:
            self.detector.record_frame(boot)

    def find_down(self) -> list[int]:
        return self.detector.find_down(self.up, self.reported.__contains__)


def test_silent_node_is_first_suspected_and_then_down() -> None:
    timeline = Timeline()
    assert timeline.run(350, [2, 3, 4, 5]) == []
    assert timeline.detector.suspects(timeline.up) == []
    assert timeline.run(50, [2, 3, 4, 5]) == []
    assert timeline.detector.suspects(timeline.up) == [1]
    assert timeline.run(350, [2, 3, 4, 5]) == []
    assert timeline.run(50, [2, 3, 4, 5]) == [1]


def test_pause_of_the_manager_does_not_count_as_silence() -> None:
    timeline = Timeline()
    timeline.run(750, [2, 3, 4, 5])
    timeline.tick(60_000)
    assert timeline.find_down() == []
    assert timeline.detector.silence_ms(1) == 750
    timeline.tick(50)
    assert timeline.find_down() == [1]


def test_consecutive_pauses_count_as_one_heartbeat_interval_each() -> None:
    timeline = Timeline()
    for _ in range(8):
        timeline.tick(1000, [2, 3, 4, 5])
        assert timeline.find_down() == []
    timeline.tick(1000, [2, 3, 4, 5])
    assert timeline.find_down() == [1]


def test_mass_silence_marks_nodes_down_after_a_longer_timeout() -> None:
    timeline = Timeline()
    assert timeline.run(3950, [4, 5]) == []
    assert timeline.detector.in_mass_silence
    assert timeline.run(50, [4, 5]) == [1, 2, 3]


def test_peer_report_overrides_the_mass_silence_timeout() -> None:
    timeline = Timeline()
    timeline.reported = {2}
    assert timeline.run(1000, [4, 5]) == [2]


def test_late_nodes_get_extra_time_when_mass_silence_ends() -> None:
    """When a partition of the manager heals, heartbeats do not all arrive at once. Healthy nodes must keep their
    copies.
    """
    timeline = Timeline(4)
    assert timeline.run(3000) == []
    assert timeline.run(50, [1, 2]) == []
    assert timeline.detector.suspects(timeline.up) == [3, 4], "they are still suspected"
    assert timeline.run(50, [1, 2, 3]) == []
    assert timeline.run(300, [1, 2, 3]) == []
    assert timeline.run(50, [1, 2, 3]) == [4]


def test_nodes_that_were_never_heard_count_towards_mass_silence() -> None:
    """Otherwise a manager that is partitioned while its cluster forms would mark down the only node that it has
    heard.
    """
    timeline = Timeline(3)
    for boot in (2, 3):
        timeline.detector.watch(boot, allowance_ms=1500)
    timeline.detector.record_frame(1)
    assert timeline.run(2000) == []
    assert timeline.detector.in_mass_silence


def test_mass_silence_needs_a_majority_of_at_least_two_nodes() -> None:
    assert Timeline(4).run(800, [1, 2]) == [3, 4]
    assert Timeline(1).run(800) == [1]
    assert Timeline(2).run(800) == []


def test_allowance_ends_with_the_first_heartbeat() -> None:
    timeline = Timeline(2)
    timeline.detector.watch(1, allowance_ms=1500)
    assert timeline.run(2250, [2]) == []
    assert timeline.run(50, [2]) == [1]

    timeline = Timeline(2)
    timeline.detector.watch(1, allowance_ms=1500)
    timeline.detector.record_frame(1, heartbeat=False)
    assert timeline.run(1000, [2]) == []
    timeline.detector.record_frame(1)
    assert timeline.run(800, [2]) == [1]


def test_new_node_is_fresh_but_not_responsive() -> None:
    timeline = Timeline(1)
    assert timeline.detector.is_fresh(1)
    assert not timeline.detector.is_responsive(1)
    timeline.detector.record_frame(1, heartbeat=False)
    assert timeline.detector.is_responsive(1)
    timeline.detector.forget(1)
    assert not timeline.detector.is_responsive(1)
    timeline.detector.record_frame(1)
    assert not timeline.detector.is_fresh(1), "it is no longer watched"
