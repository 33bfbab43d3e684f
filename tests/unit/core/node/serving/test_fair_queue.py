"""Requests and batches that a node queues for later turns: they are bounded, each sender's stay in order, and no sender
or kind of work holds up the others."""

from __future__ import annotations

from zkv.core.node.serving import fair_queue
from zkv.core.node.serving.fair_queue import STEP_MS, FairQueue
from zkv.core.protocol import wire
from zkv.core.protocol.wire import Header

LARGE = bytes(wire.SMALL_BYTES + 1)
SMALL = b"small"


class Clock:
    """A clock that is moved by hand."""

    now_ms = 100.0

    def __call__(self) -> float:
        return self.now_ms


def header(sender: int, kind: int = wire.REQUEST) -> Header:
    return Header(kind, 1, sender, 2, 3)


def turn(waiting: FairQueue, clock: Clock, each_ms: float) -> list[tuple[int, int]]:
    """(kind, sender) of the frames that are executed in one turn, if each takes `each_ms`."""
    waiting.begin_step(clock.now_ms, clock)
    done = []
    for one in waiting.drain():
        done.append((one.header.kind, one.header.sender))
        clock.now_ms += each_ms
    return done


def test_a_turn_begins_nothing_after_its_time_and_the_rest_stays_in_its_order() -> None:
    waiting, clock = FairQueue(), Clock()
    for number in range(8):
        assert waiting.push(b"route", header(7), LARGE + bytes((number,)))
    assert len(turn(waiting, clock, STEP_MS / 2)) == 2
    assert waiting
    assert [one.frame[-1] for one in waiting.drain()] == [2, 3, 4, 5, 6, 7][:1]  # no time is left: one frame at least
    waiting.begin_step(clock.now_ms, clock)
    assert [one.frame[-1] for one in waiting.drain()] == [3, 4, 5, 6, 7]
    assert not waiting


def test_clients_take_turns_however_much_one_of_them_sent() -> None:
    waiting, clock = FairQueue(), Clock()
    for sender in (1, 1, 1, 1, 2, 3):
        waiting.push(b"%d" % sender, header(sender), LARGE)
    assert [sender for _, sender in turn(waiting, clock, 0.0)] == [1, 2, 3, 1, 1, 1]


def test_small_requests_and_batches_get_as_much_time_as_large_ones() -> None:
    waiting, clock = FairQueue(), Clock()
    for _ in range(100):
        waiting.push(b"", header(1), LARGE)
    turn(waiting, clock, 1.0)
    for _ in range(3):
        waiting.push(b"", header(2), SMALL)
        waiting.push(b"", header(5, wire.BATCH), LARGE)
    done = turn(waiting, clock, 1.0) + turn(waiting, clock, 1.0)
    assert {sender: done.count((kind, sender)) for kind, sender in set(done)} == {1: 4, 2: 3, 5: 3}


def test_what_waits_is_bounded_for_each_and_for_all(monkeypatch: object) -> None:
    waiting = FairQueue()
    half = bytes(fair_queue.SENDER_BYTES // 2 + 1)
    assert waiting.push(b"", header(1), half)
    assert not waiting.push(b"", header(2), half), "another name on the same connection"
    others = range(2, 2 + fair_queue.WAITING_BYTES // len(half))
    assert [waiting.push(b"%d" % sender, header(sender), half) for sender in others].count(False) == 2
    assert waiting.push(b"peer", header(99, wire.BATCH), half), "clients leave room for replication"


def test_who_is_turned_away_learns_when_to_come_back() -> None:
    waiting, clock = FairQueue(), Clock()
    while waiting.push(b"", header(1), SMALL):
        pass
    turn(waiting, clock, 1.0)
    assert 400 < waiting.estimate_wait_ms(b"") < 600
