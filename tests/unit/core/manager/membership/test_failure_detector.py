"""The manager's failure detector: when silence counts as death. It doubts silence after a pause of its own, and if most
nodes fall silent at once."""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.manager.membership.failure_detector import FailureDetector
from zkv.core.settings import ClusterSettings

SETTINGS = ClusterSettings(nodes=5, heartbeat_ms=100, suspect_ms=400, dead_ms=800)


class Timeline:
    """A detector stepped every 50 ms, watching nodes 1 to `nodes`."""

    def __init__(self, nodes: int = 5) -> None:
        self.now_ms = 0.0
        self.detector = FailureDetector(SETTINGS, 0.0)
        self.up = list(range(1, nodes + 1))
        self.accused: set[int] = set()
        for boot in self.up:
            self.detector.watch(boot)

    def run(self, duration_ms: float, speaking: Iterable[int] = ()) -> list[int]:
        """Let time pass, in which `speaking` are heard. Returns who is judged dead at its end."""
        speaking = list(speaking)
        for _ in range(int(duration_ms // 50)):
            self.tick(50, speaking)
        return self.judge()

    def tick(self, gap_ms: float, speaking: Iterable[int] = ()) -> None:
        self.now_ms += gap_ms
        self.detector.tick(self.now_ms)
        for boot in speaking:
            self.detector.record_frame(boot)

    def judge(self) -> list[int]:
        return self.detector.find_down(self.up, self.accused.__contains__)


def test_silence_is_first_suspicious_then_deadly() -> None:
    line = Timeline()
    assert line.run(350, [2, 3, 4, 5]) == []
    assert line.detector.suspects(line.up) == []
    assert line.run(50, [2, 3, 4, 5]) == []
    assert line.detector.suspects(line.up) == [1]
    assert line.run(350, [2, 3, 4, 5]) == []
    assert line.run(50, [2, 3, 4, 5]) == [1]


def test_a_pause_of_the_listener_is_nobodys_silence() -> None:
    line = Timeline()
    line.run(750, [2, 3, 4, 5])
    line.tick(60_000)
    assert line.judge() == []
    assert line.detector.silence_ms(1) == 750
    line.tick(50)
    assert line.judge() == [1]


def test_a_listener_that_is_always_late_counts_a_heartbeat_each_time() -> None:
    line = Timeline()
    for _ in range(8):
        line.tick(1000, [2, 3, 4, 5])
        assert line.judge() == []
    line.tick(1000, [2, 3, 4, 5])
    assert line.judge() == [1]


def test_mass_silence_is_believed_after_a_bound() -> None:
    line = Timeline()
    assert line.run(3950, [4, 5]) == []
    assert line.detector.in_mass_silence
    assert line.run(50, [4, 5]) == [1, 2, 3]


def test_mass_silence_is_believed_of_those_that_a_live_node_accuses() -> None:
    line = Timeline()
    line.accused = {2}
    assert line.run(1000, [4, 5]) == [2]


def test_after_mass_silence_those_who_are_heard_last_get_a_moment() -> None:
    """The manager was cut off. The first heartbeats came from two nodes, and the copies of the other two were dropped,
    although these were well. Then the two that were left died."""
    line = Timeline(4)
    assert line.run(3000) == []
    assert line.run(50, [1, 2]) == []
    assert line.detector.suspects(line.up) == [3, 4], "nobody relies on them yet"
    assert line.run(50, [1, 2, 3]) == []
    assert line.run(300, [1, 2, 3]) == []
    assert line.run(50, [1, 2, 3]) == [4]


def test_those_who_have_yet_to_speak_do_not_vouch_for_the_managers_network() -> None:
    """Otherwise a manager that is cut off while its cluster forms takes the only node that it has heard for dead."""
    line = Timeline(3)
    for boot in (2, 3):
        line.detector.watch(boot, allowance_ms=1500)
    line.detector.record_frame(1)
    assert line.run(2000) == []
    assert line.detector.in_mass_silence


def test_half_is_not_most_and_one_is_not_many() -> None:
    assert Timeline(4).run(800, [1, 2]) == [3, 4]
    assert Timeline(1).run(800) == [1]
    assert Timeline(2).run(800) == []


def test_an_allowance_ends_with_the_first_heartbeat() -> None:
    line = Timeline(2)
    line.detector.watch(1, allowance_ms=1500)
    assert line.run(2250, [2]) == []
    assert line.run(50, [2]) == [1]

    line = Timeline(2)
    line.detector.watch(1, allowance_ms=1500)
    line.detector.record_frame(1, heartbeat=False)
    assert line.run(1000, [2]) == []
    line.detector.record_frame(1)
    assert line.run(800, [2]) == [1]


def test_being_new_is_not_speaking() -> None:
    line = Timeline(1)
    assert line.detector.is_fresh(1)
    assert not line.detector.is_responsive(1)
    line.detector.record_frame(1, heartbeat=False)
    assert line.detector.is_responsive(1)
    line.detector.forget(1)
    assert not line.detector.is_responsive(1)
    line.detector.record_frame(1)
    assert not line.detector.is_fresh(1), "not under watch any more"
