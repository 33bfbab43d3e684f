"""Frames survive a round trip, and invalid input raises `Malformed` and no other exception."""

from __future__ import annotations

import contextlib
import struct
import tracemalloc
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.unit.core.frames import BODIES, U64
from zkv.core.protocol import wire
from zkv.core.protocol.wire import Malformed


@given(st.integers(0, 255), U64, U64, U64, U64, BODIES.filter(lambda body: "nan" not in repr(body)))
def test_frame_round_trip(kind: int, cluster: int, sender: int, target: int, map_version: int, body: Any) -> None:
    frame = wire.encode(kind, cluster, sender, target, map_version, body)
    assert wire.decode_header(frame) == (kind, cluster, sender, target, map_version)
    assert wire.decode_body(frame) == body
    assert frame[wire.KIND_OFFSET] == kind, "the runtime reads the kind without decoding"
    assert frame.startswith(wire.encode_header(kind, cluster, sender, target, map_version))


def test_header_has_documented_layout() -> None:
    frame = wire.encode(wire.ACK, 1, 2, 3, 4, None)
    assert frame == b"zk\x09\x1f" + struct.pack("<QQQQ", 1, 2, 3, 4) + b"\xc0"


@pytest.mark.parametrize(
    "frame",
    [b"", b"zk", b"zk\x09\x1f" + bytes(31), b"xx\x03\x1f" + bytes(32), b"zk\x02\x1f" + bytes(32)],
    ids=["empty", "magic alone", "one byte short", "not ours", "another version"],
)
def test_invalid_header_is_malformed(frame: bytes) -> None:
    with pytest.raises(Malformed):
        wire.decode_header(frame)


@given(st.binary(max_size=60))
@example(b"\x81\x90\x01")  # a map whose key is a list
@example(b"\x81\x81\x01\x02\x03")  # a map whose key is a map
@example(b"\xdd\xff\xff\xff\xff")  # an array that claims four billion elements
@example(b"\xc6\xff\xff\xff\xff")  # a byte string that claims four billion bytes
@example(b"\x91" * 5000)  # nested beyond the parser's stack
@example(b"\xa1\xff")  # invalid UTF-8
@example(b"\xd6\xff\xff\xff\xff\xff")  # a timestamp
@example(b"\xc7\x0c\xff" + b"\xff" * 12)  # a timestamp that is out of range
@example(b"\xc7\x03\xff123")  # a timestamp with an invalid length
def test_arbitrary_body_parses_or_is_malformed(body: bytes) -> None:
    with contextlib.suppress(Malformed):
        wire.decode_body(bytes(wire.HEADER.size) + body)


@given(BODIES, st.data())
def test_truncated_body_is_malformed(body: Any, data: st.DataObject) -> None:
    packed = wire.pack(body)
    with pytest.raises(Malformed):
        wire.decode_body(packed[: data.draw(st.integers(0, len(packed) - 1))], 0)


@given(st.lists(st.integers(0, 2**16 - 1)), st.lists(U64))
def test_column_round_trip(small: list[int], large: list[int]) -> None:
    assert wire.unpack_u16(wire.pack_u16(small)) == small
    assert wire.unpack_u64(wire.pack_u64(large)) == large
    assert len(wire.pack_u16(small)) == 2 * len(small)
    assert wire.pack_u64([1]) == b"\x01" + bytes(7), "little-endian on every machine"


@pytest.mark.parametrize("packed", [None, 7, "12", [1, 2], b"1", b"123"])
def test_invalid_column_is_malformed(packed: object) -> None:
    for unpack in (wire.unpack_u16, wire.unpack_u64):
        with pytest.raises(Malformed):
            unpack(packed)


@given(st.integers(0, 2**24 - 1), st.integers(0, wire.COUNTER_MASK))
def test_versions_are_ordered_by_epoch_first(epoch: int, counter: int) -> None:
    version = epoch << wire.COUNTER_BITS | counter
    assert version < 2**64
    assert wire.epoch_of(version) == epoch
    assert version < (epoch + 1) << wire.COUNTER_BITS


def test_kind_numbers_are_unique() -> None:
    assert len(set(wire.KIND_NAMES.values())) == len(wire.KIND_NAMES)
    assert wire.KIND_NAMES[wire.BATCH] == "BATCH"
    assert frozenset((wire.OK, wire.UNMET, wire.EXPIRED, wire.MAYBE)).isdisjoint(wire.DEFINITE)


@pytest.mark.parametrize("kind", [wire.REQUEST, wire.BATCH])
def test_unterminated_nested_arrays_allocate_little_memory(kind: int) -> None:
    frame = wire.encode_header(kind, 1, 2, 0, 0) + b"\xdc\x30\x00" * 5000
    tracemalloc.start()
    try:
        with pytest.raises(wire.Malformed):
            wire.decode_body(frame)
        assert tracemalloc.get_traced_memory()[1] < 10**6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("body", [[[[1]] * 600], [[{1: 2}] * 600], [[1] * 16_385], [1] * 600])
def test_client_body_is_limited_in_depth_and_length(body: object) -> None:
    with pytest.raises(wire.Malformed):
        wire.decode_body(wire.encode(wire.REQUEST, 1, 2, 0, 0, body))
