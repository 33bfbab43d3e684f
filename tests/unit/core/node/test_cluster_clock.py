"""Cluster time at a node (SAFETY 28): it stays within the bounds that the manager's answers give, changes slowly, and
goes on without the manager."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.node.cluster_clock import LATE_REPLY_MS, RETRY_MS, SYNC_INTERVAL_MS
from zkv.core.node.cluster_clock import ClusterClock as Clock
from zkv.core.settings import ClusterSettings

DRIFT = 0.1
TRUE_MS = 1_700_000_000_000
"""Cluster time minus the time of the node's own clock, in most tests."""


def exchange(clock: Clock, sent_ms: float, made_ms: float, came_ms: float, offset_ms: int = TRUE_MS) -> None:
    """A question, and an answer that the manager made when the node's clock showed `made_ms`."""
    clock.record_request(sent_ms)
    clock.record_reply(int(made_ms + offset_ms), came_ms)


def test_nothing_is_known_before_an_answer() -> None:
    clock = Clock(DRIFT)
    assert clock.at(500.0) == 0
    clock.record_reply(TRUE_MS, 500.0)
    assert clock.at(500.0) == 0, "nobody had asked"
    clock.record_request(600.0)
    clock.record_reply(0, 610.0)
    assert clock.at(610.0) == 0, "the manager does not know it either"


def test_the_first_answer_is_never_taken_for_too_late_a_time() -> None:
    clock = Clock(DRIFT)
    for sent_ms in (0.0, 200.0, 4000.0):
        clock.record_request(sent_ms)  # the manager is not there yet
    clock.record_reply(TRUE_MS + 5000, 5001.0)
    assert TRUE_MS + 5000 - 1 <= clock.at(5000.0) <= TRUE_MS + 5000


def test_the_manager_is_asked_once_a_second() -> None:
    clock = Clock(DRIFT)
    assert clock.is_due(0.0)
    exchange(clock, 0.0, 299.0, 300.0)
    assert clock.is_due(300.0 + RETRY_MS), "the first answer may have been slow"
    exchange(clock, 400.0, 401.0, 402.0)
    assert not clock.is_due(400.0 + SYNC_INTERVAL_MS - 1)
    assert clock.is_due(400.0 + SYNC_INTERVAL_MS)


def test_time_goes_on_without_the_manager() -> None:
    clock = Clock(DRIFT)
    exchange(clock, 100.0, 100.0, 100.0)
    day_ms = 86_400_000
    for number in range(100):
        clock.record_request(200.0 + number * SYNC_INTERVAL_MS)
    assert clock.at(100.0 + day_ms) == TRUE_MS + 100 + day_ms
    clock.record_reply(0, 100.0 + day_ms)
    assert clock.at(100.0 + day_ms) == TRUE_MS + 100 + day_ms, "a restarted one that does not know changes nothing"


@pytest.mark.parametrize("wrong_ms", [-(10**9), -3000, 3000, 10**9])
def test_a_manager_that_is_wrong_all_of_a_sudden_moves_it_by_little(wrong_ms: int) -> None:
    clock = Clock(DRIFT)
    exchange(clock, 0.0, 0.0, 0.0)
    exchange(clock, 1000.0, 1000.0, 1000.0, TRUE_MS + wrong_ms)
    moved_ms = clock.at(1000.0) - (TRUE_MS + 1000)
    assert moved_ms == (100 if wrong_ms > 0 else -100)
    exchange(clock, 2000.0, 2000.0, 2000.0)
    assert clock.at(2000.0) == TRUE_MS + 2000, "and back"


def test_a_slow_exchange_says_little_and_changes_nothing() -> None:
    clock = Clock(DRIFT)
    exchange(clock, 0.0, 0.0, 0.0)
    for number in range(1, 50):
        at_ms = number * 10_000.0
        exchange(clock, at_ms, at_ms + (number % 3) * 400.0, at_ms + 900.0)
        assert clock.at(at_ms + 900.0) == TRUE_MS + at_ms + 900


@given(st.lists(st.tuples(st.integers(0, 3000), st.integers(0, 3000)), min_size=1, max_size=30), st.floats(-0.04, 0.04))
def test_it_is_never_far_from_the_bounds_of_an_answer(ways: list[tuple[int, int]], drift: float) -> None:
    """`ways`: how long each question and its answer take; `drift`: by how much the node's clock runs too fast."""
    clock = Clock(DRIFT)
    real_ms = 0.0
    for there_ms, back_ms in ways:
        sent_ms, made_ms = real_ms, real_ms + there_ms
        real_ms = made_ms + back_ms
        clock.record_request(sent_ms * (1 + drift))
        clock.record_reply(int(TRUE_MS + made_ms), real_ms * (1 + drift))
        # It may be behind by the time that the answer took, or ahead by that of the question; and the clock drifts.
        slack_ms = 3 + 3000 + 0.05 * 6000
        assert TRUE_MS + real_ms - slack_ms <= clock.at(real_ms * (1 + drift)) <= TRUE_MS + real_ms + slack_ms
        real_ms += 1000.0
    for _ in range(400):  # quick exchanges, at last
        real_ms += 1000.0
        clock.record_request(real_ms * (1 + drift))
        clock.record_reply(int(TRUE_MS + real_ms), (real_ms + 1) * (1 + drift))
    assert abs(clock.at((real_ms + 1) * (1 + drift)) - (TRUE_MS + real_ms + 1)) <= 3


def test_an_answer_is_not_taken_for_that_to_a_later_question() -> None:
    """If answers take longer than the interval of the questions, each could be taken for the answer to the next
    question, and cluster time would lag behind for ever."""
    clock = Clock(DRIFT)
    asked: list[float] = []
    coming: list[tuple[float, int]] = []
    for tick in range(600):
        now_ms = tick * 100.0
        while coming and coming[0][0] <= now_ms:
            clock.record_reply(coming.pop(0)[1], now_ms)
        if clock.is_due(now_ms):
            clock.record_request(now_ms)
            asked.append(now_ms)
            delay_ms = 1500.0 if 5000 < now_ms < 40_000 else 0.0
            coming.append((now_ms + delay_ms, int(TRUE_MS + now_ms)))
        if tick:
            assert abs(clock.at(now_ms) - TRUE_MS - now_ms) <= 100, "no more than a step of this test"
    assert len(asked) > 20


def test_a_slow_manager_that_does_not_know_the_time_is_not_asked_soon() -> None:
    """A former one may have been asked, too, and its answer would be taken for that to the next question."""
    clock = Clock(DRIFT)
    clock.record_request(0.0)
    clock.record_reply(0, 400.0)
    assert not clock.is_due(799.0)
    assert clock.is_due(800.0)


def test_after_a_lost_answer_it_is_asked_again() -> None:
    clock = Clock(DRIFT)
    clock.record_request(0.0)
    assert clock.is_due(SYNC_INTERVAL_MS)
    clock.record_request(SYNC_INTERVAL_MS)
    clock.record_reply(TRUE_MS + 50_000, 50_000.0)
    assert clock.is_due(50_000.0 + LATE_REPLY_MS), "however long it took"


def test_a_manager_whose_map_may_be_old_does_not_begin_time_anew() -> None:
    """All its members may be dead, and others that know the time about to speak. (Found by the simulator.)"""
    clock = ClusterClock(ClusterSettings(), is_new=False, now_ms=0.0)
    assert clock.resolve(5000.0, 10**12, None) is None
    assert clock.resolve(5000.0, 10**12, ()) is not None
