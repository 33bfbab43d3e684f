"""The files of a node's log: what is read back, what is cut off, and what is refused."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

import pytest

from tests.scenario.harness import Bench
from zkv.core.node.node import Node
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.wire import Malformed
from zkv.errors import UsageError
from zkv.runtime.wal import writer
from zkv.runtime.wal.compaction import Compactor
from zkv.runtime.wal.segments import WalDamaged
from zkv.runtime.wal.writer import WalWriter


def written(path: Path, *notes: bytes, killed: bool = False) -> WalWriter:
    """A log with these notes, closed; or as SIGKILL leaves it, just after them."""
    one = WalWriter(path)
    one.begin(b"summary")
    extent = (path / "extent").read_bytes()
    for note in notes:
        one.append(note, lambda: b"summary")
    one.close()
    if killed:
        (path / "extent").write_bytes(extent)
    return one


def read(path: Path) -> list[bytes]:
    one = WalWriter(path)
    found = [notes for _, _, notes in one.records()]
    one.close()
    return found


def finish(cleaner: Compactor) -> None:
    cleaner.step(0, float("inf"))
    while cleaner.is_busy:
        cleaner.step(0, 0.0)


def last_segment(path: Path) -> Path:
    return max(path.glob("*.wal"))


def test_what_was_written_is_read_again(tmp_path: Path) -> None:
    written(tmp_path, b"one", b"two")
    written(tmp_path, b"three")
    assert read(tmp_path) == [b"summary", b"one", b"two", b"summary", b"three"]


def test_a_torn_end_is_cut_off(tmp_path: Path) -> None:
    written(tmp_path, b"one", b"two" * 100, killed=True)
    file = last_segment(tmp_path)
    whole = file.read_bytes()
    for length in (1, 7, 9, 200):
        file.write_bytes(whole[:-length])
        assert read(tmp_path) == [b"summary", b"one"]
        assert read(tmp_path) == [b"summary", b"one"], "it was not cut off"


def test_what_follows_on_a_torn_record_is_gone_if_nothing_was_synced(tmp_path: Path) -> None:
    """After a power cut some blocks of the last second may be there, and others not."""
    written(tmp_path, b"one", b"two" * 100, b"three", killed=True)
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    assert read(tmp_path) == [b"summary", b"one"]


def test_segments_behind_a_torn_record_are_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last summary is gone with them, so the one before counts."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 300)
    written(tmp_path, b"one", b"two" * 100, b"three", killed=True)
    first, *_, last = sorted(tmp_path.glob("*.wal"))
    one = WalWriter(tmp_path)
    assert one.newest_summary() == (int(last.stem), b"summary")
    one.close()
    content = bytearray(first.read_bytes())
    content[content.index(b"two")] ^= 1
    first.write_bytes(content)
    one = WalWriter(tmp_path)
    assert one.newest_summary() == (1, b"summary")
    assert [notes for _, _, notes in one.records()] == [b"summary", b"one"]
    one.close()


def test_damage_of_what_was_synced_is_found(tmp_path: Path) -> None:
    one = WalWriter(tmp_path, durability="disk")
    one.begin(b"summary")
    for note in (b"one", b"two" * 100, b"three"):
        one.append(note, lambda: b"summary")
    one.close()
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    again = WalWriter(tmp_path)
    with pytest.raises(WalDamaged, match=r"damaged at byte \d+"):
        list(again.records())
    aside = again.set_aside()
    assert [one.name for one in aside.iterdir()] == [file.name]
    assert list(again.records()) == []
    again.close()


def test_damage_of_what_was_written_last_is_found_after_a_stop(tmp_path: Path) -> None:
    """Nothing was written after it, but it was on the disk."""
    written(tmp_path, b"one", b"two" * 100)
    file = last_segment(tmp_path)
    content = bytearray(file.read_bytes())
    content[content.index(b"two")] ^= 1
    file.write_bytes(content)
    with pytest.raises(WalDamaged, match="damaged at byte"):
        read(tmp_path)


def test_zeros_at_the_end_are_cut_off(tmp_path: Path) -> None:
    """After a power cut a file may have its new length, and not its new content."""
    written(tmp_path, b"one", killed=True)
    with last_segment(tmp_path).open("ab") as file:
        file.write(bytes(4096))
    assert read(tmp_path) == [b"summary", b"one"]


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("loss", ["the file", "its content", "its last record"])
def test_what_is_missing_of_a_segment_is_noticed(tmp_path: Path, number: int, loss: str) -> None:
    for _ in range(3):
        written(tmp_path, b"one", b"two")
    file = tmp_path / f"{number:08}.wal"
    if loss == "the file":
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[: -len(b"two") - 8 if loss == "its last record" else 0])
    with pytest.raises(WalDamaged, match=r"is missing|is damaged"):
        read(tmp_path)


def test_a_segment_that_was_hardly_begun_does_no_harm(tmp_path: Path) -> None:
    written(tmp_path, b"one")
    (tmp_path / "00000002.wal").touch()
    assert read(tmp_path) == [b"summary", b"one"]
    written(tmp_path, b"two")
    assert read(tmp_path) == [b"summary", b"one", b"summary", b"two"]


def test_a_new_segment_is_synced_with_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1)
    one = WalWriter(tmp_path, durability="disk")
    one.begin(b"summary")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    for note in (b"one", b"two"):
        one.append(note, lambda: b"summary")
    assert tmp_path.stat().st_ino in synced
    one.close()


def test_a_directory_has_one_user(tmp_path: Path) -> None:
    one = WalWriter(tmp_path)
    with pytest.raises(UsageError, match="another node uses"):
        WalWriter(tmp_path)
    one.close()
    WalWriter(tmp_path).close()


def test_a_copied_directory_is_not_used(tmp_path: Path) -> None:
    written(tmp_path / "one", b"note")
    shutil.copytree(tmp_path / "one", tmp_path / "two")
    copy, original = WalWriter(tmp_path / "two"), WalWriter(tmp_path / "one")
    assert (copy.is_copy, copy.is_intact) == (True, False)
    assert (original.is_copy, original.is_intact) == (False, True)
    copy.close()
    original.close()
    (tmp_path / "two" / "lock").unlink()  # as earlier releases advised
    mine = WalWriter(tmp_path / "two")
    assert not mine.is_copy
    mine.close()


def test_after_a_start_of_the_machine_the_last_moments_may_be_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for durability, whole in (("process", False), ("disk", True)):
        path = tmp_path / durability
        one = WalWriter(path, durability=durability)
        one.begin(b"summary")
        one.close()
        with monkeypatch.context() as patch:
            patch.setattr(writer, "_machine_boot_id", lambda: "later")
            WalWriter(path).close()  # a start that ends while it reads
            one = WalWriter(path)
            assert one.is_intact == whole
            one.close()


def test_directories_that_are_not_ours_are_refused(tmp_path: Path) -> None:
    (tmp_path / "letters").mkdir()
    (tmp_path / "letters" / "dear.txt").write_text("Ada")
    with pytest.raises(UsageError, match=r"holds dear\.txt, and is no data directory"):
        WalWriter(tmp_path / "letters")
    written(tmp_path / "newer", b"note")
    (tmp_path / "newer" / "format").write_text("zkv node log 7\n")
    with pytest.raises(UsageError, match="written by another version"):
        WalWriter(tmp_path / "newer")
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="cannot be used"):
        WalWriter(tmp_path / "file")


def test_append_on_full_disk_sets_failure_and_keeps_earlier_records(tmp_path, monkeypatch) -> None:
    one = WalWriter(tmp_path)
    one.begin(b"summary")
    one.append(b"one", lambda: b"summary")
    write = os.write

    def write_five_bytes(fd, record):
        if len(record) < 8:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, record[:5])

    monkeypatch.setattr(os, "write", write_five_bytes)
    assert one.append(b"two", lambda: b"summary") is None
    monkeypatch.undo()
    assert one.failure is not None
    assert one.append(b"three", lambda: b"summary") is None
    one.close()
    assert read(tmp_path) == [b"summary", b"one"]


def test_a_log_stays_short_and_keeps_everything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are overwritten again and again, deleted, and read back at the end."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 20_000)
    monkeypatch.setattr(writer, "SYNC_S", 0.01)
    monkeypatch.setattr(writer, "RETIRED_S", 0.0)
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    node.state.wal_records = []
    kept = WalWriter(tmp_path)
    kept.begin(node.segment_header())
    cleaner = Compactor(kept, node)
    for turn in range(1500):
        bench.put("P", [f"key{turn % 40}"], [f"{turn} " * 20], watermark=turn)
        if turn % 7 == 0:
            bench.delete("P", [f"key{(turn + 3) % 40}"])
        notes = node.take_wal_records()
        assert notes is not None
        kept.append(notes, node.segment_header)
        cleaner.step(len(notes), 100.0 * turn)
    finish(cleaner)
    kept.close()
    assert (
        sum(file.stat().st_size for file in tmp_path.glob("*.wal")) < 2 * node.state.store.estimate_wal_bytes() + 20_000
    )
    again = WalWriter(tmp_path)
    other = Node("P", node.boot + 1, "tcp://P:2", disk=True)
    other.recover(again.records(), 0.0, newest=again.newest_summary())
    again.close()
    assert other.recovered.shards.keys() == {0, 1}
    assert other.state.store.tables == node.state.store.tables
    assert other.state.store.positions == node.state.store.positions


def test_a_damaged_segment_is_not_cleaned_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1000)
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    node.state.wal_records = []
    kept = WalWriter(tmp_path)
    kept.begin(node.segment_header())
    for _ in range(20):
        bench.put("P", "key1", "value" * 40)
        kept.append(node.take_wal_records() or b"", node.segment_header)
    first = tmp_path / "00000001.wal"
    with first.open("r+b") as file:  # in place: a truncation would be noticed as such
        file.write(first.read_bytes().replace(b"valuevalue", b"valueVALUE", 1))
    cleaner = Compactor(kept, node)
    with pytest.raises(WalDamaged, match="segment 1"):
        finish(cleaner)
    kept.close()
    assert first.exists()


def test_a_node_that_starts_again_and_again_remembers_each_thing_once() -> None:
    bench = Bench(s="P", t="P")
    node = bench.node("P")
    node.state.wal_records = []
    for turn in range(20):
        bench.put("P", [f"key{turn}"], ["value"])
    bodies = [node.take_wal_records() or b"", node.segment_header()]
    for start in range(1, 8):
        again = Node("P", node.boot + start, f"tcp://P:{start}", disk=True)
        again.recover([(place, 0, body) for place, body in enumerate(bodies)], 0.0)
        bodies.append(again.segment_header())
    assert len(bodies[-1]) < len(bodies[1]) + 8 * 20, "it grows with each start"


def test_a_segment_of_another_node_is_noticed_whatever_its_length() -> None:
    bench = Bench(s="PB", t="PB")
    segments = [(1, 0, bench.node("B").segment_header()), (2, 0, bench.node("P").segment_header())]
    with pytest.raises(Malformed, match="not all of one node"):
        Node("P", bench.node("P").boot + 9, "tcp://P:2", disk=True).recover(segments, 0.0)


def test_a_node_whose_disk_is_nearly_full_refuses_writes_and_nothing_else() -> None:
    bench = Bench(s="PB", t="BP")
    assert bench.put("P", "key1", "old").status == "OK"
    bench.node("P").state.disk_full = True
    assert bench.put("P", "key1", "a longer value").status == "NO_ROOM"
    assert bench.get("P", "key1").value == "old"
    assert bench.delete("P", "key1").status == "OK"
    bench.node("P").state.disk_full = False
    assert bench.put("P", "key1", "new").status == "OK"


def test_a_start_that_never_knew_its_cluster_is_remembered() -> None:
    """It may have been given shards all the same, which wait for its successor. (Found by the simulator.)"""
    first, second, third = (Node("P", 2**32 + start, "tcp://P:1", disk=True) for start in range(3))
    second.recover([(1, 0, first.segment_header())], 0.0)
    records = [(2, 0, second.segment_header())]
    second.step([(MANAGER, Bench(s="P", t="P")._welcome())], 0.0)
    third.recover([*records, (2, 1, second.take_wal_records() or b"")], 0.0)
    assert third.map.cluster
    assert third.recovered.former_boots == {first.boot, second.boot}
