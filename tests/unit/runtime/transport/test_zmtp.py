"""The framing of direct connections, with input that is split, coalesced, oversized or random."""

import random
from unittest.mock import Mock

import pytest

from zkv.core.transport.direct import DIRECT_BYTES
from zkv.runtime.transport.zmtp import Stream

FRAMES = [random.Random(size).randbytes(size) for size in (0, 1, 2, 254, 255, 256, 257, DIRECT_BYTES, 3)]


def encoded(frames):
    """Return what a stream writes for its greeting and these frames."""
    stream = Stream(Mock(send=Mock(side_effect=lambda data, flags: len(data))))
    assert stream.greet(b"DEALER")
    assert all(map(stream.send, frames))
    return b"".join(call.args[0] for call in stream.socket.send.call_args_list)


def decoded(chunks):
    """Return the frames that a stream reads from these chunks, or None if it breaks."""
    stream, frames = Stream(Mock(recv=Mock(side_effect=chunks))), []
    for _ in chunks:
        if (arrived := stream.read()) is None:
            return None
        frames += arrived
    return frames


def split(data, size):
    return [data[at : at + size] for at in range(0, len(data), size)]


@pytest.mark.parametrize("size", [3, 7, 64, 257, 100_000])
def test_frames_survive_splitting_and_coalescing(size):
    assert decoded(split(encoded(FRAMES), size)) == FRAMES


@pytest.mark.extended
def test_frames_survive_a_split_at_any_byte():
    frames = [b"\x00\x01a", b"\x00\x01a" * 90]  # their ends look like whole frames
    data = encoded(frames)
    for at in range(1, len(data)):
        assert decoded([data[:at], data[at:]]) == frames


@pytest.mark.parametrize(
    "data",
    [b"", b"\x01\x01a", b"\x08\x01a", b"\x02" + (DIRECT_BYTES + 1).to_bytes(8, "big"), b"\x06" + b"\xff" * 8],
    ids=["end", "multipart", "reserved flag", "oversized frame", "oversized command"],
)
def test_violation_breaks_the_stream(data):
    assert decoded([encoded([]), data]) is None


def test_other_greeting_breaks_the_stream():
    assert decoded([encoded([]).replace(b"NULL\0", b"CURVE")]) is None
    assert decoded([b"\x00\x3e" + bytes(62)]) is None


@pytest.mark.extended
def test_random_input_gives_the_same_result_however_it_is_split():
    rng, greeting = random.Random(1), encoded([])
    for _ in range(100):
        data = bytes(rng.choices([0, 1, 2, 3, 4, 6, 255], [30, 1, 1, 1, 1, 1, 1], k=30))
        assert decoded([greeting, *split(data, rng.randint(1, 9))]) == decoded([greeting + data])


def test_send_fails_unless_the_whole_frame_is_taken():
    assert not Stream(Mock(send=Mock(return_value=3))).send(b"abc")
    assert not Stream(Mock(send=Mock(side_effect=BlockingIOError(11, "")))).send(b"abc")
    stream = Stream(Mock())
    assert not stream.send(bytes(DIRECT_BYTES + 1))
    assert not stream.socket.send.called


def test_timeout_from_a_signal_handler_is_not_swallowed():
    with pytest.raises(TimeoutError):
        Stream(Mock(recv=Mock(side_effect=TimeoutError))).read()
