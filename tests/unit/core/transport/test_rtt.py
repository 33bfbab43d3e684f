"""The round-trip time estimate of a link."""

from __future__ import annotations

import random

from zkv.core.transport.rtt import BOUND_FACTOR, RoundTrip


def test_bound_covers_undelayed_replies() -> None:
    rng, trip = random.Random(1), RoundTrip()
    assert trip.bound_ms == 0.0, "there is no sample yet"
    for _ in range(1000):
        trip.record(rng.uniform(400.0, 600.0))
        assert trip.bound_ms >= 600.0
    assert trip.bound_ms <= BOUND_FACTOR * 600.0


def test_peer_pause_barely_raises_estimate() -> None:
    trip = RoundTrip()
    trip.record(2.0)
    trip.record(5000.0)
    assert trip.bound_ms < 10.0
    for late_ms in range(5000, 0, -100):  # all delayed replies arrive at once
        trip.record(float(late_ms))
    trip.record(2.0)
    assert trip.estimate_ms == 2.0


def test_estimate_follows_lasting_increase() -> None:
    trip = RoundTrip()
    trip.record(2.0)
    for _ in range(20):
        trip.record(500.0)
    assert trip.estimate_ms == 500.0
