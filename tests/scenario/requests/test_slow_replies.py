"""Tests that a client does not repeat the requests whose replies are merely as slow as the last ones."""

from collections import deque

import pytest

from tests.scenario.harness import Bench, S
from zkv.core import operations
from zkv.core.client import recent_delay
from zkv.core.client.timeouts import ATTEMPT_MAX_MS, ATTEMPT_MS

MIXED = bytes((operations.GET, operations.PUT))


class SlowClient:
    """A production client whose replies all take `delay_ms`."""

    def __init__(self, delay_ms):
        self.bench = Bench(s="PB", t="PB")
        self.core = self.bench.client("c")
        self.bench.call("c", operations.PUT, [S], ["first"])
        self.delay_ms = delay_ms
        self._replies = self.bench.hold("P", "c", "REPLY")
        self._in_flight = deque()

    def call(self, op, keys, values, timeout_ms=30_000.0):
        """Return the finished call, and the number of its requests."""
        bench = self.bench
        bench.trace.clear()
        call = bench.call("c", op, keys, values, timeout_ms)
        while not call.done:
            self.advance()
        return call, bench.trace.count("c -> P REQUEST")

    def advance(self):
        bench = self.bench
        self._in_flight.extend((bench.now_ms + self.delay_ms, frame) for frame in self._replies.held)
        self._replies.held.clear()
        bench.advance(50)
        while self._in_flight and self._in_flight[0][0] <= bench.now_ms:
            bench.replay(self._in_flight.popleft()[1])

    def become_prompt(self):
        self.delay_ms = 0
        self._replies.held.clear()
        self._in_flight.clear()

    @property
    def allowance_ms(self):
        return self.core.state.delay.allowance_ms(self.bench.clock_ms("c"))


def test_request_is_sent_once_after_a_reply_has_been_as_slow():
    client = SlowClient(delay_ms=3 * ATTEMPT_MS)
    _, requests = client.call(operations.PUT, [S], ["one"])
    assert requests > 1
    call, requests = client.call(operations.PUT, [S], ["two"])
    assert (call.failures, requests) == ({}, 1)


def test_mixed_batch_succeeds_although_each_reply_outlasts_the_longest_timeout():
    client = SlowClient(delay_ms=2 * ATTEMPT_MAX_MS)
    call, _ = client.call(MIXED, [S, S], [None, "one"])
    assert not call.failures
    assert call.columns()[1][0] == "first"


def test_lost_request_is_repeated_in_time_however_slow_the_replies_have_been():
    client = SlowClient(delay_ms=8000)
    client.call(operations.GET, [S], None)
    client.become_prompt()
    loss = client.bench.drop("c", "P", "REQUEST")
    call = client.bench.call("c", operations.PUT, [S], ["one"], 5000.0)
    client.bench.heal(loss)
    while not call.done:
        client.advance()
    assert not call.failures


def test_outage_does_not_raise_the_allowance():
    client = SlowClient(delay_ms=0)
    client.bench.drop("c", "P", "REQUEST")
    call, _ = client.call(operations.GET, [S], None, 5000.0)
    assert call.failures
    assert client.allowance_ms == 0


def test_reply_to_a_failed_call_counts_only_until_its_deadline():
    client = SlowClient(delay_ms=10_000)
    client.call(operations.GET, [S], None, 200.0)
    for _ in range(200):
        client.advance()
    assert client.allowance_ms == pytest.approx(recent_delay.ALLOWANCE_FACTOR * 200, rel=0.1)


def test_allowance_ends_when_replies_are_prompt_again():
    client = SlowClient(delay_ms=400)
    client.call(operations.GET, [S], None)
    assert client.allowance_ms > 400
    client.bench.advance(4 * recent_delay.HALF_LIFE_MS)
    assert client.allowance_ms == 0
