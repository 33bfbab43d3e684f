"""The zeros after the records of the active segment change neither what is read back nor what counts as damage."""

from __future__ import annotations

import errno
import os
import random
import shutil
from pathlib import Path

import pytest

from zkv.runtime.wal import directory, writer
from zkv.runtime.wal.segments import INCOMPLETE, ZERO_TAIL_BYTES, WalDamaged, WalReader, read_segments
from zkv.runtime.wal.space import NoRoom
from zkv.runtime.wal.sync_thread import SyncThread
from zkv.runtime.wal.writer import WalWriter
from zkv.runtime.wal.zero_tail import SMALL_BYTES

ENDS_WITH_ZEROS = b"expiry" + bytes(6)


@pytest.fixture
def wal(tmp_path, monkeypatch):
    """A WAL without background syncs, so that only `check` records its extent."""
    monkeypatch.setattr(SyncThread, "_run", lambda _: None)
    wal = WalWriter(tmp_path / "node", durability="disk")
    wal.begin(b"header")
    yield wal
    wal.close()


def append(wal, *records):
    for record in records:
        assert wal.append(record, lambda: b"header")
    wal.sync()


def active(wal) -> Path:
    return wal.directory.file(wal.segments.active)


def snapshot(wal) -> Path:
    """Return a copy of the files as a crash would leave them."""
    return shutil.copytree(wal.path, wal.path.with_name("snapshot"))


def bodies(path, *, is_original=True):
    return [body for _, _, body in WalReader(path, is_original=is_original).records()]


def overwrite(file, offset, content):
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(content)


def test_small_appends_leave_the_size_of_the_file_unchanged(wal):
    append(wal, b"first")
    size = active(wal).stat().st_size
    append(wal, *[b"next" * 25] * 1000)
    assert active(wal).stat().st_size == size > wal.segments.active_bytes


def test_large_append_writes_no_zeros(wal):
    append(wal, b"x" * (SMALL_BYTES + 1))
    assert active(wal).stat().st_size == wal.segments.active_bytes


@pytest.mark.parametrize("seed", range(3))
def test_records_of_mixed_sizes_survive_a_crash_and_a_stop(wal, monkeypatch, seed):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 3 * ZERO_TAIL_BYTES)
    wal.roll(b"header")
    rng = random.Random(seed)
    sizes = rng.choices([1, 100, 5000, SMALL_BYTES - 8, SMALL_BYTES, ZERO_TAIL_BYTES], [9, 9, 9, 5, 2, 1], k=200)
    records = [rng.randbytes(size) + ENDS_WITH_ZEROS for size in sizes]
    append(wal, *records)
    wal.check()
    assert wal.failure is None
    crashed = snapshot(wal)
    wal.close()
    for path, is_original in ((crashed, True), (crashed, False), (wal.path, True)):
        assert [body for body in bodies(path, is_original=is_original) if body != b"header"] == records
    sizes = {number: file.stat().st_size for number, file in WalReader(wal.path, is_original=True).files.items()}
    assert sizes == WalReader(wal.path, is_original=True).sizes, "no finished segment has zeros"


def test_synced_record_that_became_zeros_is_damage(wal):
    begin = wal.segments.active_bytes
    append(wal, b"acknowledged")
    wal.check()
    crashed = snapshot(wal)
    overwrite(crashed / active(wal).name, begin, bytes(100))
    with pytest.raises(WalDamaged):
        bodies(crashed)


def test_copy_with_more_zeros_than_a_node_writes_is_damaged(wal):
    begin = wal.segments.active_bytes
    append(wal, *[b"x" * SMALL_BYTES] * 9)
    wal.check()
    copy = snapshot(wal)
    overwrite(copy / active(wal).name, begin, bytes(wal.segments.active_bytes - begin))
    with pytest.raises(WalDamaged):
        bodies(copy, is_original=False)


def test_copy_of_a_running_node_is_readable_although_its_extent_is_newer(wal):
    append(wal, b"first")
    copy = snapshot(wal)
    append(wal, b"second")
    wal.check()
    shutil.copy(wal.path / "extent", copy)
    assert bodies(copy, is_original=False) == [b"header", b"first"]


@pytest.mark.parametrize("last", [b"plain", ENDS_WITH_ZEROS])
def test_copy_with_a_corrupt_last_record_is_damaged(wal, last):
    append(wal, b"first", last)
    copy = snapshot(wal)
    overwrite(copy / active(wal).name, wal.segments.active_bytes - len(last), b"?")
    with pytest.raises(WalDamaged):
        bodies(copy, is_original=False)


def test_copy_with_zeros_between_records_is_damaged(wal):
    begin = wal.segments.active_bytes
    append(wal, b"first", b"second")
    copy = snapshot(wal)
    overwrite(copy / active(wal).name, begin, bytes(8 + len(b"first")))
    with pytest.raises(WalDamaged):
        bodies(copy, is_original=False)


@pytest.mark.parametrize("is_original", [True, False])
def test_record_that_a_power_failure_has_torn_is_ignored(wal, is_original):
    append(wal, b"first", b"x" * 2000)
    crashed = snapshot(wal)
    overwrite(crashed / active(wal).name, 1024, bytes(2000))
    assert bodies(crashed, is_original=is_original) == [b"header", b"first"]


def test_zeros_of_a_failed_wal_do_not_count_as_records(wal):
    append(wal, ENDS_WITH_ZEROS)
    failed = snapshot(wal)
    (failed / INCOMPLETE).touch()
    assert WalReader(failed, is_original=True).sizes == {1: wal.segments.active_bytes}
    assert bodies(failed) == [b"header", ENDS_WITH_ZEROS]


def test_stale_copy_can_be_read_from_the_active_segment(wal):
    append(wal, ENDS_WITH_ZEROS)
    assert [body for _, _, body in read_segments(wal.path, range(1, 2), False)] == [b"header", ENDS_WITH_ZEROS]


@pytest.mark.parametrize("further_bytes", [0, 100, 2 * ZERO_TAIL_BYTES])
def test_truncation_is_noticed_although_appends_go_on(wal, further_bytes):
    append(wal, b"acknowledged")
    os.truncate(active(wal), 20)
    for _ in range(further_bytes // 100):
        wal.append(b"x" * 100)
    wal.check()
    assert "truncated" in wal.failure


@pytest.mark.parametrize("further_bytes", [0, 100, 2 * ZERO_TAIL_BYTES])
def test_older_copy_over_the_active_segment_is_noticed(wal, further_bytes):
    append(wal, b"first")
    older = active(wal).read_bytes()
    append(wal, b"acknowledged")
    active(wal).write_bytes(older)
    for _ in range(further_bytes // 100):
        wal.append(b"x" * 100)
    wal.check()
    assert "overwritten" in wal.failure


def test_older_copy_over_a_finished_segment_is_noticed(wal):
    append(wal, b"first")
    file = active(wal)
    older = file.read_bytes()
    append(wal, b"acknowledged")
    wal.roll(b"header")
    file.write_bytes(older)
    wal.check()
    assert "overwritten" in wal.failure


@pytest.mark.parametrize("settled_ns", [0, directory.TIMESTAMP_NS], ids=["settled", "recent"])
@pytest.mark.parametrize("change", ["deleted", "replaced", "directory deleted"])
def test_next_sync_notices_a_lost_segment(wal, monkeypatch, change, settled_ns):
    other = shutil.copy(active(wal), wal.path.with_name("other"))
    monkeypatch.setattr(directory, "TIMESTAMP_NS", settled_ns)
    append(wal, b"first")
    while not settled_ns and other.stat().st_ctime_ns <= wal.path.stat().st_ctime_ns:  # until the clock has moved on
        other.touch()
    synced = wal.synced_appends
    if change == "deleted":
        active(wal).unlink()
    elif change == "replaced":
        other.replace(active(wal))
    else:
        shutil.rmtree(wal.path)
    append(wal, b"second")
    assert "was deleted" in wal.failure
    assert wal.synced_appends == synced


def test_append_succeeds_if_only_the_zeros_lack_room(wal, monkeypatch):
    write = os.write

    def write_little(fd, content):
        if len(content) == ZERO_TAIL_BYTES:
            raise OSError(errno.ENOSPC, "full")
        return write(fd, content)

    monkeypatch.setattr(os, "write", write_little)
    append(wal, b"first")
    assert bodies(wal.path) == [b"header", b"first"]


def test_append_that_finds_no_room_over_zeros_is_undone(wal, monkeypatch):
    """A file system that copies on write needs room to overwrite a block."""
    append(wal, b"first")
    write = os.write

    def tear(fd, content):
        write(fd, content[:3])
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", tear)
        with pytest.raises(NoRoom):
            wal.append(b"refused")
    append(wal, b"second")
    assert bodies(wal.path, is_original=False) == [b"header", b"first", b"second"]
