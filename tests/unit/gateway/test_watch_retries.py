"""The replies to EXECs that fail on one watched key are spaced out, within bounds of time and memory."""

import pytest

from zkv.gateway.watch_retries import BURST, INTERVAL_S, LATEST_REPLY_S, MAX_KEYS, WatchRetries


def fail(retries, count, key="k", now_s=0.0):
    return [retries.delay_s(key, now_s, now_s) for _ in range(count)]


def test_failures_beyond_a_burst_are_reported_one_at_a_time():
    assert fail(WatchRetries(), BURST + 100) == pytest.approx([0] * BURST + [n * INTERVAL_S for n in range(1, 101)])


def test_occasional_failures_and_those_of_other_keys_are_reported_at_once():
    retries = WatchRetries()
    fail(retries, 100, "busy")
    assert not any(fail(retries, 1, now_s=n * INTERVAL_S)[0] for n in range(1000))


def test_delay_is_bounded_and_ends_with_the_contention():
    retries = WatchRetries()
    assert max(fail(retries, 10_000)) <= LATEST_REPLY_S
    assert fail(retries, 1, now_s=LATEST_REPLY_S) == [0]


def test_time_that_an_exec_has_already_taken_counts_towards_the_bound():
    retries = WatchRetries()
    fail(retries, 10_000)
    assert [retries.delay_s("k", left_s - LATEST_REPLY_S, 0.0) for left_s in (0.5, -1)] == [0.5, 0]


def test_keys_that_have_not_failed_for_the_longest_time_are_forgotten():
    retries = WatchRetries()
    fail(retries, 100, "busy")
    fail(retries, 100, "old")
    for number in range(MAX_KEYS):
        fail(retries, 1, str(number))
        assert fail(retries, 1, "busy") != [0]
    assert fail(retries, 1, "old") == [0]
