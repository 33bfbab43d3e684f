"""Tests of both ends of a replication stream, separately and together (SAFETY 6, 7)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.core.node.peers.streams import (
    GAP_MS,
    RESEND_BATCHES,
    RESEND_MAX_MS,
    RESEND_MS,
    WINDOW_BATCHES,
    InStream,
    OutStream,
)


def push(stream: OutStream, now_ms: float = 0.0, frame: bytes = b"frame") -> int:
    seq = stream.next_seq()
    stream.push(frame, now_ms)
    stream.uncommitted.append(seq)
    return seq


def test_ack_is_cumulative() -> None:
    stream = OutStream()
    for _ in range(3):
        push(stream)
    assert stream.acknowledge(2, 1.0)
    assert [seq for seq, _ in stream.unacked] == [3]
    assert stream.bytes == len(b"frame")


def test_ack_of_old_or_unsent_batch_is_ignored() -> None:
    stream = OutStream()
    push(stream)
    push(stream)
    assert stream.acknowledge(1, 1.0)
    assert not stream.acknowledge(1, 2.0)
    assert not stream.acknowledge(0, 2.0)
    assert not stream.acknowledge(3, 2.0)
    assert stream.acked == 1


def test_retransmission_backs_off_until_ack_arrives() -> None:
    stream = OutStream()
    push(stream)
    assert stream.resend_overdue(RESEND_MS - 1) == []
    now_ms, waits = 0.0, []
    for _ in range(6):
        now_ms += stream.interval_ms
        waits.append(stream.interval_ms)
        assert stream.resend_overdue(now_ms) == [b"frame"]
    assert waits == [RESEND_MS, 2 * RESEND_MS, 4 * RESEND_MS, *[RESEND_MAX_MS] * 3]
    stream.acknowledge(1, now_ms)
    assert stream.interval_ms == RESEND_MS
    assert stream.resend_overdue(now_ms + 10 * RESEND_MAX_MS) == []


@pytest.mark.parametrize("is_lost", [False, True])
def test_timeout_repeats_one_batch_and_the_rest_only_if_the_peer_reports_a_gap(is_lost):
    stream, receiver = OutStream(), InStream()
    frames = [b"%d" % seq for seq in range(1, 41)]
    for frame in frames:
        push(stream, frame=frame)
    assert stream.resend_overdue(RESEND_MS) == [b"40"]
    for seq in [40] if is_lost else [*range(1, 41), 40]:
        receiver.accept(seq)
    assert receiver.gap is is_lost
    stream.acknowledge(receiver.received, RESEND_MS)
    assert stream.continue_resend(RESEND_MS) == []
    assert stream.resend_for_gap(RESEND_MS) == (frames if is_lost else [])


def test_gap_triggers_immediate_but_rate_limited_retransmission() -> None:
    stream = OutStream()
    push(stream)
    assert stream.resend_for_gap(100.0) == [b"frame"]
    assert stream.resend_for_gap(100.0 + GAP_MS - 1) == []
    assert stream.resend_for_gap(100.0 + GAP_MS) == [b"frame"]


def test_retransmission_waits_for_long_round_trip() -> None:
    stream = OutStream()
    stream.round_trip.record(500.0)
    push(stream)
    assert stream.resend_overdue(500.0 + RESEND_MS - 1) == []
    assert stream.resend_overdue(stream.overdue_ms) == [b"frame"]
    now_ms = stream.overdue_ms
    assert stream.resend_for_gap(now_ms) == [b"frame"], "the last retransmission was long enough ago"
    assert stream.resend_for_gap(now_ms + 499) == [], "the peer cannot have it yet"
    assert stream.resend_for_gap(now_ms + stream.round_trip.bound_ms) == [b"frame"]


def test_retransmission_is_bounded_and_starts_at_oldest_batch() -> None:
    stream = OutStream()
    for number in range(RESEND_BATCHES + 10):
        push(stream, frame=b"%d" % number)
    assert stream.resend_for_gap(0.0) == [b"%d" % number for number in range(RESEND_BATCHES)]


def test_lost_window_is_retransmitted_as_acks_arrive() -> None:
    stream = OutStream()
    for number in range(2 * RESEND_BATCHES + 10):
        push(stream, frame=b"%d" % number)
    stream.resend_for_gap(0.0)
    stream.acknowledge(RESEND_BATCHES - 1, 1.0)
    assert stream.continue_resend(1.0) == [], "the previous retransmission is not fully acknowledged"
    stream.acknowledge(RESEND_BATCHES, 2.0)
    assert stream.continue_resend(2.0) == [b"%d" % number for number in range(RESEND_BATCHES, 2 * RESEND_BATCHES)]
    stream.acknowledge(2 * RESEND_BATCHES, 3.0)
    assert len(stream.continue_resend(3.0)) == 10
    stream.acknowledge(2 * RESEND_BATCHES + 10, 4.0)
    push(stream)
    assert stream.continue_resend(5.0) == [], "a batch that was never lost is not sent twice"


def test_new_batches_wait_until_retransmitted_ones_are_acked() -> None:
    stream = OutStream()
    push(stream, frame=b"lost")
    push(stream, frame=b"behind")
    assert stream.resend_for_gap(0.0) == [b"lost", b"behind"]
    stream.next_seq()
    assert not stream.push(b"new", 1.0), "the peer would reject it"
    stream.acknowledge(1, 2.0)
    assert stream.take_sendable(2.0) == []
    stream.acknowledge(2, 3.0)
    assert stream.take_sendable(3.0) == [b"new"]
    stream.next_seq()
    assert stream.push(b"next", 3.0)


def test_stream_is_full_at_limit_of_unacked_batches() -> None:
    stream = OutStream()
    for _ in range(WINDOW_BATCHES):
        assert not stream.full
        push(stream)
    assert stream.full
    stream.acknowledge(1, 0.0)
    assert not stream.full


@given(st.permutations(range(1, 9)))
def test_commit_point_stops_before_first_unsettled_batch(order: list[int]) -> None:
    stream = OutStream()
    for _ in range(8):
        push(stream)
    settled: set[int] = set()
    for seq in order:
        stream.settle(seq)
        stream.settle(seq)  # settling is idempotent
        settled.add(seq)
        assert stream.committed == next(number for number in range(9) if number + 1 not in settled)


def test_receiver_rejects_gaps_and_duplicates() -> None:
    stream = InStream()
    assert stream.accept(1)
    assert not stream.accept(3)
    assert (stream.received, stream.gap) == (1, True)
    assert stream.accept(2)
    assert stream.accept(3)
    assert (stream.received, stream.gap) == (3, False)
    assert not stream.accept(2), "a duplicate"
    assert not stream.gap


def test_refusal_keeps_first_batch_and_newest_epoch() -> None:
    stream = InStream()
    stream.refuse(7, 3, 2)
    stream.refuse(7, 5, 4)
    assert stream.refused == {7: (3, 4)}


@given(st.lists(st.sampled_from(["send", "lose", "arrive", "twice", "ack", "ack lost", "wait"]), max_size=60))
def test_stream_delivers_once_in_order_despite_loss_and_duplication(events: list[str]) -> None:
    out, receiver = OutStream(), InStream()
    wire: list[tuple[int, bytes]] = []
    applied: list[bytes] = []
    now_ms = 0.0

    def arrive() -> None:
        seq, frame = wire.pop(0)
        if receiver.accept(seq):
            applied.append(frame)

    def resend(frames: list[bytes]) -> None:
        wire.extend((int(frame), frame) for frame in frames)

    for event in [*events, *["arrive", "ack", "wait"] * 80]:
        now_ms += 1.0
        match event:
            case "send" if out.last_seq < 20:
                seq = out.next_seq()
                if out.push(b"%d" % seq, now_ms):
                    wire.append((seq, b"%d" % seq))
            case "lose" if wire:
                wire.pop(0)
            case "twice" if wire:
                wire.append(wire[0])
                arrive()
            case "arrive":
                while wire:
                    arrive()
            case "ack":
                if out.acknowledge(receiver.received, now_ms):
                    resend(out.continue_resend(now_ms))
                    resend(out.take_sendable(now_ms))
                if receiver.gap:
                    resend(out.resend_for_gap(now_ms))
            case "wait":
                now_ms += RESEND_MAX_MS
                resend(out.resend_overdue(now_ms))
        assert applied == [b"%d" % seq for seq in range(1, len(applied) + 1)]
        assert out.acked <= receiver.received <= out.last_seq
    assert len(applied) == out.last_seq
    assert not out.unacked
    assert out.bytes == 0


def test_retransmissions_do_not_count_as_progress():
    stream = OutStream()
    push(stream, 10.0)
    push(stream, 20.0)
    assert stream.resend_overdue(30_000.0)
    assert stream.resend_for_gap(60_000.0)
    assert stream.progress_ms == 10.0, "the replication lag is measured from it"
    assert stream.overdue_ms > 60_000.0
    stream.acknowledge(1, 60_001.0)
    assert stream.progress_ms == 60_001.0
