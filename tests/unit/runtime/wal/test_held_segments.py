"""The segments of a stale copy outlast their retirement, and damage to them is noticed (SAFETY 67)."""

import os
from contextlib import closing

import pytest

from zkv.runtime.wal.segments import RECORD_HEADER, WalDamaged, read_segments, segment_files
from zkv.runtime.wal.writer import WalWriter

HEADER, BODY = b"\x91\x92\x00\x00", b"\x91\x92\x01\x01"
HELD = range(1, 3)


@pytest.fixture
def wal(tmp_path):
    with closing(WalWriter(tmp_path)) as wal:
        wal.begin(HEADER)
        for _ in range(3):
            wal.append(BODY, lambda: HEADER)
            wal.roll(HEADER)
        wal.retired.held = frozenset([HELD])
        wal.retire(4)
        wal.check()
        yield wal


def bodies(wal, skips_damage=False):
    return [body for _, _, body in read_segments(wal.path, HELD, skips_damage)]


def test_retired_segments_are_deleted_only_when_they_are_no_longer_held(wal):
    assert list(segment_files(wal.path)) == [1, 2, 4]
    assert bodies(wal) == [HEADER, BODY] * 2
    wal.retired.held = frozenset()
    wal.check()
    assert list(segment_files(wal.path)) == [4]


@pytest.mark.parametrize("lost_bytes", [1, RECORD_HEADER.size + len(BODY)])
def test_truncated_segment_is_reported_unless_damage_is_expected(wal, lost_bytes):
    file = segment_files(wal.path)[1]
    os.truncate(file, file.stat().st_size - lost_bytes)
    with pytest.raises(WalDamaged):
        bodies(wal)
    assert bodies(wal, skips_damage=True) == [HEADER, HEADER, BODY]
