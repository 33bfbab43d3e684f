"""The limit of bytes under way to a peer follows the time that they take to get there."""

from __future__ import annotations

from zkv.core.node.replication.flow_control import DELAY_MS, INITIAL_BYTES, MAX_BYTES, MIN_BYTES, SendWindow

PIECE = 32 * 1024


def run(window: SendWindow, bytes_per_ms: float, rounds: int = 200) -> float:
    """Keep a link of this rate busy. Returns how many ms the bytes under way take in the end."""
    now_ms, seq, acked = 0.0, 0, 0
    for _ in range(rounds):
        while window.has_room(PIECE):
            seq += 1
            window.record_sent(seq, PIECE, now_ms)
        now_ms += window.used_bytes / bytes_per_ms / 2
        acked += (seq - acked + 1) // 2
        window.record_ack(acked, now_ms)
    return window.used_bytes / bytes_per_ms


def test_a_narrow_link_has_no_more_under_way_than_a_lease_can_wait_for() -> None:
    for mbit in (10, 100, 1000):
        assert run(SendWindow(), mbit * 125.0) < 2 * DELAY_MS


def test_a_quick_link_is_not_held_up() -> None:
    window = SendWindow()
    run(window, 1e7)
    assert window.limit_bytes == MAX_BYTES


def test_one_batch_may_always_leave_and_the_window_has_a_least() -> None:
    window = SendWindow()
    assert window.has_room(100 * INITIAL_BYTES)
    window.record_sent(1, 100 * INITIAL_BYTES, 0.0)
    assert not window.has_room(1)
    for seq in range(1, 20):
        window.record_ack(seq, 1000.0 * seq)
        window.record_sent(seq + 1, 1, 1000.0 * seq)
    assert window.limit_bytes == MIN_BYTES
