"""Tests that the work queue is bounded, keeps each sender's order, and is fair between senders and lanes."""

from __future__ import annotations

from itertools import permutations

import pytest

from zkv.core.node.requests import fair_queue
from zkv.core.node.requests.fair_queue import MAX_TURN_MS, STEP_MS, FairQueue, QueuedFrame
from zkv.core.protocol import wire
from zkv.core.protocol.wire import Header

LARGE = bytes(wire.SMALL_BYTES + 1)
SMALL = b"small"


class Clock:
    """A clock that the test advances."""

    now_ms = 100.0

    def __call__(self) -> float:
        return self.now_ms


def header(sender: int, kind: int = wire.REQUEST) -> Header:
    return Header(kind, 1, sender, 2, 3)


def push(queue, source, head, frame):
    return queue.push(QueuedFrame(source, head, frame))


def run_step(queue: FairQueue, clock: Clock, each_ms: float, *, other_ms: float = 0.0) -> list[tuple[int, int]]:
    """Run one step that receives for `other_ms` and takes `each_ms` for a frame. Return each frame's (kind, sender)."""
    queue.begin_step(clock.now_ms, clock)
    clock.now_ms += other_ms
    done = []
    for queued in queue.drain():
        done.append((queued.header.kind, queued.header.sender))
        clock.now_ms += each_ms
    return done


def test_drain_stops_at_time_budget_and_keeps_order() -> None:
    queue, clock = FairQueue(), Clock()
    for number in range(8):
        assert push(queue, b"route", header(7), LARGE + bytes((number,)))
    assert len(run_step(queue, clock, STEP_MS / 2)) == 2
    assert queue
    assert [queued.frame[-1] for queued in queue.drain()] == [2, 3, 4, 5, 6, 7][:1]  # out of time, but one frame runs
    queue.begin_step(clock.now_ms, clock)
    assert [queued.frame[-1] for queued in queue.drain()] == [3, 4, 5, 6, 7]
    assert not queue


def test_drain_serves_senders_round_robin() -> None:
    queue, clock = FairQueue(), Clock()
    for sender in (1, 1, 1, 1, 2, 3):
        push(queue, b"%d" % sender, header(sender), LARGE)
    assert [sender for _, sender in run_step(queue, clock, 0.0)] == [1, 2, 3, 1, 1, 1]


def test_busy_lanes_get_equal_time() -> None:
    queue, clock = FairQueue(), Clock()
    for _ in range(100):
        push(queue, b"", header(1), LARGE)
    run_step(queue, clock, 1.0)
    for _ in range(3):
        push(queue, b"", header(2), SMALL)
        push(queue, b"", header(5, wire.BATCH), LARGE)
    done = run_step(queue, clock, 1.0) + run_step(queue, clock, 1.0)
    assert {sender: done.count((kind, sender)) for kind, sender in set(done)} == {1: 4, 2: 3, 5: 3}


def test_push_is_bounded_per_connection_and_in_total() -> None:
    queue = FairQueue()
    half = bytes(fair_queue.SENDER_BYTES // 2 + 1)
    assert push(queue, b"", header(1), half)
    assert not push(queue, b"", header(2), half), "another client id on the same connection"
    others = range(2, 2 + fair_queue.WAITING_BYTES // len(half))
    assert [push(queue, b"%d" % sender, header(sender), half) for sender in others].count(False) == 2
    assert push(queue, b"peer", header(99, wire.BATCH), half), "clients leave room for replication"


def test_wait_estimate_is_time_to_drain_half_of_queue() -> None:
    queue, clock = FairQueue(), Clock()
    while push(queue, b"", header(1), SMALL):
        pass
    run_step(queue, clock, 1.0)
    assert 400 < queue.estimate_wait_ms(b"") < 600


@pytest.mark.parametrize("goes_idle", [False, True])
def test_pause_during_batch_does_not_starve_later_batches(goes_idle) -> None:
    queue, clock = FairQueue(), Clock()
    for _ in range(1 if goes_idle else 2):
        push(queue, b"peer", header(5, wire.BATCH), SMALL)
    for _ in range(500):
        push(queue, b"", header(1), SMALL)
    assert run_step(queue, clock, 3000.0) == [(wire.BATCH, 5)]
    if goes_idle:
        push(queue, b"peer", header(5, wire.BATCH), SMALL)
    resumed_ms = clock.now_ms
    while (wire.BATCH, 5) not in run_step(queue, clock, 1.0):
        pass
    assert clock.now_ms - resumed_ms <= MAX_TURN_MS + STEP_MS


@pytest.mark.parametrize(("other_ms", "executed"), [(1.0, 4), (20.0, 20), (3000.0, MAX_TURN_MS)])
def test_backlog_gets_as_much_time_as_rest_of_step(other_ms, executed) -> None:
    queue, clock = FairQueue(), Clock()
    for _ in range(500):
        push(queue, b"", header(1), SMALL)
    run_step(queue, clock, 1.0)
    for _ in range(3):
        assert len(run_step(queue, clock, 1.0, other_ms=other_ms)) == executed


@pytest.mark.parametrize(("is_upkeep", "executed"), [(True, STEP_MS), (False, 25)])
def test_time_between_steps_counts_for_a_backlog_unless_it_is_upkeep(is_upkeep, executed):
    queue, clock = FairQueue(), Clock()
    for _ in range(500):
        push(queue, b"", header(1), SMALL)
    run_step(queue, clock, 1.0)
    for _ in range(3):
        clock.now_ms += 25.0
        if is_upkeep:
            queue.record_upkeep(25.0)
        assert len(run_step(queue, clock, 1.0)) == executed


def test_idle_time_does_not_lengthen_next_step() -> None:
    queue, clock = FairQueue(), Clock()
    for _ in range(8):
        push(queue, b"", header(1), SMALL)
    while queue:
        run_step(queue, clock, 1.0)
    clock.now_ms += 1000.0
    for _ in range(100):
        push(queue, b"", header(1), SMALL)
    assert len(run_step(queue, clock, 1.0)) == STEP_MS


SENDERS = {"batches": (header(5, wire.BATCH), SMALL), "small": (header(1), SMALL), "large": (header(2), LARGE)}


def wait_for_turn_ms(queue, clock, head):
    """Run steps until a frame with this header has been executed. Return how long that took."""
    began_ms = clock.now_ms
    while (head.kind, head.sender) not in run_step(queue, clock, 1.0):
        pass
    return clock.now_ms - began_ms


@pytest.mark.parametrize(("earlier", "flood"), list(permutations(SENDERS, 2)))
def test_lane_that_was_busy_alone_is_not_starved_later(earlier, flood):
    queue, clock = FairQueue(), Clock()
    for _ in range(500):
        push(queue, b"earlier", *SENDERS[earlier])
    while queue:
        run_step(queue, clock, 1.0)
    for _ in range(500):
        push(queue, b"flood", *SENDERS[flood])
    push(queue, b"earlier", *SENDERS[earlier])
    assert wait_for_turn_ms(queue, clock, SENDERS[earlier][0]) <= MAX_TURN_MS + STEP_MS


def test_small_requests_are_not_starved_after_throttling():
    queue, clock = FairQueue(), Clock()
    for _ in range(600):
        push(queue, b"peer", *SENDERS["batches"])
        push(queue, b"client", *SENDERS["small"])
    queue.is_throttled = True
    for _ in range(100):
        run_step(queue, clock, 1.0)
    queue.is_throttled = False
    assert wait_for_turn_ms(queue, clock, SENDERS["small"][0]) <= MAX_TURN_MS + STEP_MS
