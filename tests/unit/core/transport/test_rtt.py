"""The estimate of a link's round trip time, made from its answers."""

from __future__ import annotations

import random

from zkv.core.transport.rtt import BOUND_FACTOR, RoundTrip


def test_answers_that_nothing_holds_up_are_here_by_the_bound() -> None:
    rng, trip = random.Random(1), RoundTrip()
    assert trip.bound_ms == 0.0, "nothing is known"
    for _ in range(1000):
        trip.record(rng.uniform(400.0, 600.0))
        assert trip.bound_ms >= 600.0
    assert trip.bound_ms <= BOUND_FACTOR * 600.0


def test_a_pause_of_the_peer_makes_the_way_no_longer() -> None:
    trip = RoundTrip()
    trip.record(2.0)
    trip.record(5000.0)
    assert trip.bound_ms < 10.0
    for late_ms in range(5000, 0, -100):  # all late answers arrive at once
        trip.record(float(late_ms))
    trip.record(2.0)
    assert trip.estimate_ms == 2.0


def test_a_way_that_grows_longer_is_noticed() -> None:
    trip = RoundTrip()
    trip.record(2.0)
    for _ in range(20):
        trip.record(500.0)
    assert trip.estimate_ms == 500.0
