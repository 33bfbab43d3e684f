"""The files of a node's WAL: what is replayed, what is truncated, and what is rejected."""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.scenario.harness import Bench, apply_event, enable_wal, take_records
from tests.support.wording import raises
from zkv.core.node.environment.events import DiskReport
from zkv.core.node.node import Node
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.wire import Malformed
from zkv.errors import UsageError
from zkv.runtime.wal import compaction, directory_lock, writer
from zkv.runtime.wal.compaction import Compactor
from zkv.runtime.wal.maintenance import Maintenance
from zkv.runtime.wal.segments import WalDamaged, WalReader
from zkv.runtime.wal.space import NoRoom
from zkv.runtime.wal.sync_thread import SyncThread
from zkv.runtime.wal.writer import WalWriter


def written(path: Path, *records: bytes, killed: bool = False) -> WalWriter:
    """Write a WAL with these records and close it. With `killed`, leave it as SIGKILL would just after the last one."""
    wal = WalWriter(path)
    wal.begin(b"header")
    extent = (path / "extent").read_bytes()
    for record in records:
        wal.append(record, lambda: b"header")
    wal.close()
    if killed:
        (path / "extent").write_bytes(extent)
    return wal


def read(path: Path) -> list[bytes]:
    wal = WalWriter(path)
    found = [body for _, _, body in wal.records()]
    wal.close()
    return found


def compactor_of(wal, port) -> Compactor:
    return Maintenance(wal, port).compactor


def finish(compactor: Compactor) -> None:
    compactor.step(0, float("inf"))
    while compactor._work is not None:
        compactor._node.state.now_ms += 0 if compactor.is_busy else 1
        compactor.step(0, 0.0)


def last_segment(path: Path) -> Path:
    return max(path.glob("*.wal"))


def test_records_of_all_runs_are_read_in_order(tmp_path: Path) -> None:
    written(tmp_path, b"one", b"two")
    written(tmp_path, b"three")
    assert read(tmp_path) == [b"header", b"one", b"two", b"header", b"three"]


def test_torn_last_record_is_ignored(tmp_path: Path) -> None:
    written(tmp_path, b"one", b"two" * 100, killed=True)
    file = last_segment(tmp_path)
    whole = file.read_bytes()
    for length in (1, 7, 9, 200):
        file.write_bytes(whole[:-length])
        assert read(tmp_path) == [b"header", b"one"]
        assert read(tmp_path) == [b"header", b"one"], "reading does not change the file"


def test_unsynced_records_after_torn_record_are_dropped(tmp_path: Path) -> None:
    """After a power failure, some blocks of the last second may be on disk and others not."""
    written(tmp_path, b"one", b"two" * 100, b"three", killed=True)
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    assert read(tmp_path) == [b"header", b"one"]


def test_unsynced_segments_after_torn_record_are_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last header is dropped with them, so the previous one applies."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 300)
    written(tmp_path, b"one", b"two" * 100, b"three", killed=True)
    first, *_, last = sorted(tmp_path.glob("*.wal"))
    wal = WalWriter(tmp_path)
    assert wal.newest_header() == (int(last.stem), b"header")
    wal.close()
    content = bytearray(first.read_bytes())
    content[content.index(b"two")] ^= 1
    first.write_bytes(content)
    wal = WalWriter(tmp_path)
    assert wal.newest_header() == (1, b"header")
    assert [body for _, _, body in wal.records()] == [b"header", b"one"]
    wal.close()


def test_corrupt_synced_record_raises_until_set_aside(tmp_path: Path) -> None:
    wal = WalWriter(tmp_path, durability="disk")
    wal.begin(b"header")
    for record in (b"one", b"two" * 100, b"three"):
        wal.append(record, lambda: b"header")
    wal.close()
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    again = WalWriter(tmp_path)
    with raises(WalDamaged):
        list(again.records())
    aside = again.set_aside()
    assert [moved.name for moved in aside.iterdir()] == [file.name]
    assert list(again.records()) == []
    again.close()


def test_corrupt_last_record_raises_after_clean_stop(tmp_path: Path) -> None:
    """The record looks like a torn write, but the extent shows that it was synced."""
    written(tmp_path, b"one", b"two" * 100)
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    with raises(WalDamaged):
        read(tmp_path)


def test_trailing_zeros_are_ignored(tmp_path: Path) -> None:
    """After a power failure, a file may have its new length without its new content."""
    written(tmp_path, b"one", killed=True)
    with last_segment(tmp_path).open("ab") as file:
        file.write(bytes(4096))
    assert read(tmp_path) == [b"header", b"one"]


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("loss", ["file", "content", "last-record"])
def test_missing_or_truncated_segment_raises(tmp_path: Path, number: int, loss: str) -> None:
    for _ in range(3):
        written(tmp_path, b"one", b"two")
    file = tmp_path / f"{number:08}.wal"
    if loss == "file":
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[: -len(b"two") - 8 if loss == "last-record" else 0])
    with raises(WalDamaged):
        read(tmp_path)


def test_empty_last_segment_is_ignored(tmp_path: Path) -> None:
    written(tmp_path, b"one")
    (tmp_path / "00000002.wal").touch()
    assert read(tmp_path) == [b"header", b"one"]
    written(tmp_path, b"two")
    assert read(tmp_path) == [b"header", b"one", b"header", b"two"]


def test_new_segment_syncs_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1)
    wal = WalWriter(tmp_path, durability="disk")
    wal.begin(b"header")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    for record in (b"one", b"two"):
        wal.append(record, lambda: b"header")
    wal.sync()
    assert tmp_path.stat().st_ino in synced
    wal.close()


def test_directory_in_use_is_rejected(tmp_path: Path) -> None:
    wal = WalWriter(tmp_path)
    with raises(UsageError):
        WalWriter(tmp_path)
    wal.close()
    WalWriter(tmp_path).close()


def test_copied_directory_is_detected(tmp_path: Path) -> None:
    written(tmp_path / "one", b"record")
    shutil.copytree(tmp_path / "one", tmp_path / "two")
    copy, original = WalWriter(tmp_path / "two"), WalWriter(tmp_path / "one")
    assert (copy.is_copy, copy.previous.is_intact) == (True, False)
    assert (original.is_copy, original.previous.is_intact) == (False, True)
    copy.close()
    original.close()
    (tmp_path / "two" / "lock").unlink()
    mine = WalWriter(tmp_path / "two")
    assert not mine.is_copy
    mine.close()


def test_wal_is_intact_after_reboot_only_with_disk_durability(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for durability, whole in (("process", False), ("disk", True)):
        path = tmp_path / durability
        wal = WalWriter(path, durability=durability)
        wal.begin(b"header")
        wal.close()
        with monkeypatch.context() as patch:
            patch.setattr(directory_lock, "_machine_boot_id", lambda: "later")
            WalWriter(path).close()  # a run that exits during replay
            wal = WalWriter(path)
            assert wal.previous.is_intact == whole
            wal.close()


def test_foreign_or_newer_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "letters").mkdir()
    (tmp_path / "letters" / "letter.txt").write_text("Ada")
    with pytest.raises(UsageError, match=r"letter\.txt"):
        WalWriter(tmp_path / "letters")
    written(tmp_path / "newer", b"record")
    (tmp_path / "newer" / "format").write_text("zkv node log 7\n")
    with pytest.raises(UsageError, match="zkv node log 7"):
        WalWriter(tmp_path / "newer")
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="--data-dir") as caught:
        WalWriter(tmp_path / "file")
    assert isinstance(caught.value.__cause__, FileExistsError)


def test_append_on_full_disk_is_undone_and_can_be_repeated(tmp_path, monkeypatch) -> None:
    wal = WalWriter(tmp_path)
    wal.begin(b"header")
    wal.append(b"one", lambda: b"header")
    write = os.write

    def write_five_bytes(fd, record):
        if fd != wal.segments.fd:
            return write(fd, record)
        if len(record) < 8:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, record[:5])

    monkeypatch.setattr(os, "write", write_five_bytes)
    with pytest.raises(NoRoom):
        wal.append(b"two", lambda: b"header")
    monkeypatch.undo()
    assert wal.append(b"two", lambda: b"header") is not None
    wal.close()
    assert read(tmp_path) == [b"header", b"one", b"two"]


@pytest.mark.extended
@pytest.mark.parametrize("live_share", [0, 1], ids=["from segments", "from memory"])
def test_compaction_bounds_wal_size_and_keeps_all_entries(tmp_path, monkeypatch, live_share) -> None:
    """Keys are overwritten and deleted repeatedly, and then recovered."""
    monkeypatch.setattr(compaction, "LIVE_SHARE", live_share)
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 20_000)
    monkeypatch.setattr(writer, "SYNC_S", 0.01)
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    enable_wal(node)
    wal = WalWriter(tmp_path)
    wal.begin(node.wal.segment_header())
    compactor = compactor_of(wal, node.wal)
    for step in range(1500):
        bench.put("P", [f"key{step % 40}"], [f"{step} " * 20], watermark=step)
        if step % 7 == 0:
            bench.delete("P", [f"key{(step + 3) % 40}"])
        body = take_records(node)
        assert body is not None
        wal.append(body, node.wal.segment_header)
        compactor.step(len(body), 100.0 * step)
    finish(compactor)
    wal.close()
    assert (
        sum(file.stat().st_size for file in tmp_path.glob("*.wal"))
        < 2 * node.state.storage.store.estimate_wal_bytes() + 20_000
    )
    again = WalWriter(tmp_path)
    other = Node("P", node.boot + 1, "tcp://P:2", disk=True)
    other.wal.recover(again.records(), 0.0, newest=again.newest_header())
    again.close()
    assert other.wal.recovered.shards.keys() == {0, 1}
    assert other.state.storage.store.tables == node.state.storage.store.tables
    assert other.state.storage.store.positions == node.state.storage.store.positions


@pytest.mark.extended
def test_compaction_keeps_up_with_small_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node does not throttle small requests, and each step writes more than compaction handles in `STEP_S`."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 200_000)
    monkeypatch.setattr(compaction, "time", SimpleNamespace(monotonic=count(0, 1.1 * compaction.STEP_S).__next__))
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    enable_wal(node)
    wal = WalWriter(tmp_path)
    wal.begin(node.wal.segment_header())
    monkeypatch.setattr(wal, "prefetch", lambda number: SimpleNamespace(is_alive=bool))
    compactor, numbers, sizes = compactor_of(wal, node.wal), count(), []
    for step in range(150):
        for number in islice(numbers, 10):
            bench.put("P", f"key{number % 200}", bytes(3000), watermark=number)
        body = take_records(node)
        assert body is not None
        wal.append(body, node.wal.segment_header)
        compactor.step(len(body), 1000.0 * step)
        sizes.append(wal.segments.size())
    wal.close()
    assert max(sizes) < 2 * node.wal.live_bytes() + writer.SEGMENT_BYTES


def test_compaction_catches_up_although_every_step_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Making up for the writes of a step takes longer than `STEP_S`. Batches wait until compaction has caught up."""
    monkeypatch.setattr(compaction, "time", SimpleNamespace(monotonic=count(0, 0.6 * compaction.STEP_S).__next__))
    wal, piece_bytes = WalWriter(tmp_path), writer.SEGMENT_BYTES // 100
    compactor = compactor_of(wal, Bench(s="P", t="P").node("P").wal)

    def compact() -> Iterator[None]:
        while True:
            compactor._owed_bytes -= compaction.PACE * piece_bytes
            yield

    compactor._work = compact()
    compactor.step(20 * piece_bytes, 0.0)
    assert compactor.is_behind
    for _ in range(6):
        compactor.step(3 * piece_bytes, 0.0)
    wal.close()
    assert not compactor.is_behind


def test_compaction_of_little_data_reads_no_segment_and_survives_a_crash_at_each_step(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 8000)
    monkeypatch.setattr(SyncThread, "_run", lambda _: None)
    monkeypatch.setattr(WalWriter, "read", lambda *_: pytest.fail("a segment was read"))
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    enable_wal(node)
    wal = WalWriter(tmp_path, durability="disk")
    wal.begin(node.wal.segment_header())
    compactor = compactor_of(wal, node.wal)
    bench.put("P", ["written once", "deleted"], ["first", "first"])
    for step in range(200):
        bench.put("P", [f"key{step % 4}"], [f"{step} " * 20], watermark=step)
        if step == 100:
            bench.delete("P", ["deleted"])
        body = take_records(node)
        wal.append(body, node.wal.segment_header)
        compactor.step(len(body), 1000.0 * step)
        wal.check()
        reader = WalReader(tmp_path, is_original=True)
        other = Node("P", node.boot + 1, "tcp://P:2", disk=True)
        other.wal.recover(reader.records(), 0.0, newest=reader.newest_header())
        assert other.state.storage.store.tables == node.state.storage.store.tables
    assert wal.segments.oldest() > 2
    wal.close()


def test_compaction_keeps_damaged_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "LIVE_SHARE", 0)
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1000)
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    enable_wal(node)
    wal = WalWriter(tmp_path)
    wal.begin(node.wal.segment_header())
    for _ in range(20):
        bench.put("P", "key1", "value" * 40)
        wal.append(take_records(node) or b"", node.wal.segment_header)
    first = tmp_path / "00000001.wal"
    with first.open("r+b") as file:  # in place, because a truncation would be detected first
        file.write(first.read_bytes().replace(b"valuevalue", b"valueVALUE", 1))
    compactor = compactor_of(wal, node.wal)
    with raises(WalDamaged) as caught:
        finish(compactor)
    assert re.search(r"\d+", str(caught.value))[0] == "1"  # the segment's number
    wal.close()
    assert first.exists()


def test_segment_header_stays_small_across_restarts() -> None:
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    enable_wal(node)
    for step in range(20):
        bench.put("P", [f"key{step}"], ["value"])
    bodies = [take_records(node) or b"", node.wal.segment_header()]
    for start in range(1, 8):
        again = Node("P", node.boot + start, f"tcp://P:{start}", disk=True)
        again.wal.recover([(number, 0, body) for number, body in enumerate(bodies)], 0.0)
        bodies.append(again.wal.segment_header())
    assert len(bodies[-1]) < len(bodies[1]) + 8 * 20, "it grows with each start"


def test_recovery_rejects_segment_of_another_node() -> None:
    bench = Bench(s="PB", t="PB")
    segments = [(1, 0, bench.node("B").wal.segment_header()), (2, 0, bench.node("P").wal.segment_header())]
    with raises(Malformed):
        Node("P", bench.node("P").boot + 9, "tcp://P:2", disk=True).wal.recover(segments, 0.0)


def test_node_with_nearly_full_disk_refuses_only_puts() -> None:
    bench = Bench(s="PB", t="BP")
    assert bench.put("P", "key1", "old").status == "OK"
    apply_event(bench.node("P"), DiskReport(is_full=True))
    assert bench.put("P", "key1", "a longer value").status == "NO_ROOM"
    assert bench.get("P", "key1").value == "old"
    assert bench.delete("P", "key1").status == "OK"
    apply_event(bench.node("P"), DiskReport(is_full=False))
    assert bench.put("P", "key1", "new").status == "OK"


def test_recovery_remembers_boot_that_never_joined() -> None:
    """The manager may have assigned shards to that boot anyway, and they wait for its successor."""
    first, second, third = (Node("P", 2**32 + start, "tcp://P:1", disk=True) for start in range(3))
    second.wal.recover([(1, 0, first.wal.segment_header())], 0.0)
    records = [(2, 0, second.wal.segment_header())]
    second.step([(MANAGER, Bench(s="P", t="P")._welcome())], 0.0)
    third.wal.recover([*records, (2, 1, take_records(second) or b"")], 0.0)
    assert third.map.cluster
    assert third.wal.recovered.former_boots == {first.boot, second.boot}
