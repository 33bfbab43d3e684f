"""The retries of EXECs that fail on one watched key are spaced out, within bounds of time and memory."""

import pytest

from zkv.gateway.limits import DEADLINE_S
from zkv.gateway.watch_retries import BURST, INTERVAL_S, MAX_DELAY_S, MAX_KEYS, WatchRetries


def retry(retries, count, key="k", now_s=0.0):
    for _ in range(count):
        retries.record_failure(key)
    return [retries.delay_s(["unchanged", key], now_s) for _ in range(count)]


def test_retries_beyond_a_burst_begin_one_at_a_time():
    assert retry(WatchRetries(), BURST + 100) == pytest.approx([0] * BURST + [n * INTERVAL_S for n in range(1, 101)])


def test_occasional_retries_and_those_on_other_keys_begin_at_once():
    retries = WatchRetries()
    retry(retries, 100, "busy")
    assert not any(retry(retries, 1, now_s=n * INTERVAL_S)[0] for n in range(1000))


def test_each_failure_delays_only_one_watch():
    retries = WatchRetries()
    retry(retries, 100)
    assert retries.delay_s(["k"], 0.0) == 0


def test_delay_is_bounded_and_ends_with_the_contention():
    retries = WatchRetries()
    assert max(retry(retries, 10_000)) <= MAX_DELAY_S < DEADLINE_S
    assert retry(retries, 1, now_s=MAX_DELAY_S) == [0]


def test_keys_that_have_not_failed_for_the_longest_time_are_forgotten():
    retries = WatchRetries()
    retry(retries, 100, "busy")
    retry(retries, 100, "old")
    for number in range(MAX_KEYS):
        retry(retries, 1, str(number))
        assert retry(retries, 1, "busy") != [0]
    assert retry(retries, 1, "old") == [0]
