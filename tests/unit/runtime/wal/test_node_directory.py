"""Node directories: formats, copies taken during writes, damage, and disk failures."""

from __future__ import annotations

import errno
import os
import shutil
import sys
from contextlib import closing
from itertools import count

import pytest

from tests.process.support import eventually
from tests.support.wal_node import WalNode, command, contents, killed, recovered, replayed, stopped, unpack
from zkv.cli.commands.datadir import recover, verify
from zkv.errors import UsageError, ZkvError
from zkv.runtime.parent_process import DiskFailed
from zkv.runtime.wal import compaction, extent_file, maintenance, node_directory, writer
from zkv.runtime.wal.maintenance import State
from zkv.runtime.wal.segments import WalDamaged, read_extent, segment_files
from zkv.runtime.wal.writer import WalWriter


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 4000)
    monkeypatch.setattr(writer, "SYNC_S", 0.01)
    monkeypatch.setattr(extent_file, "PROBE_S", 0.01)
    nodes = []

    def started(name="node", **options):
        nodes.append(WalNode(tmp_path / name, **options))
        return nodes[-1]

    yield started
    for node in nodes:
        node.wal.close()


@pytest.fixture
def no_compaction(monkeypatch):
    """Keep every segment needed."""
    monkeypatch.setattr(compaction, "SIZE_RATIO", 100.0)


def copy_files(source, target, names):
    target.mkdir(exist_ok=True)
    for name in names:
        shutil.copy(source / name, target / name)
    return target


def overwrite(file, offset, content):
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(content)


def suffixes(path):
    return {file.suffix for file in path.glob("0*")}


# --- formats


def test_empty_directory_starts_in_format_3(start) -> None:
    node = start()
    assert (node_directory.inspect(node.path).format, suffixes(node.path)) == (3, {".wal"})


def test_format_file_has_the_line_that_the_last_release_reads(start) -> None:
    node = start()
    file = node.path / "format"
    assert file.read_text() == "zkv 0.6 node log 3\n"


def test_newer_format_is_refused_by_name(start) -> None:
    path = stopped(start())
    (path / "format").write_text("zkv node log 4\n")
    assert "zkv node log 4" in node_directory.inspect(path).problem
    with pytest.raises(UsageError, match="zkv node log 4"):
        WalWriter(path)
    assert command(recover, path)[0] == 2


# --- copies


@pytest.mark.parametrize(("is_hot", "keeps_inode"), [(False, False), (False, True), (True, True)])
@pytest.mark.usefixtures("no_compaction")
def test_earlier_backup_unpacked_over_later_wal_sets_later_segments_aside(start, tmp_path, is_hot, keeps_inode) -> None:
    node = start()
    node.write(3)
    backup = shutil.copytree((killed if is_hot else stopped)(node), tmp_path / "backup")
    if is_hot:  # the segment grew after the backup
        with (node.path / "00000001.wal").open("ab") as file:
            file.write(writer.framed(b"later"))
    later = start()
    later.write(3)
    stale = {"00000002.wal": contents(stopped(later))["00000002.wal"]}
    unpack(backup, node.path, keeps_inode)
    assert replayed(node.path) == node.entries()
    assert contents(node.path / "damaged1") == stale


@pytest.mark.parametrize("loss", ["bytes", "segment"])
def test_copy_of_a_stopped_node_that_lost_its_end_is_a_fault(start, tmp_path, loss) -> None:
    node = start()
    node.write(60)
    copy = shutil.copytree(stopped(node), tmp_path / "copy")
    last = max(copy.glob("*.wal"))
    last.unlink() if loss == "segment" else os.truncate(last, last.stat().st_size - 5)
    assert command(verify, copy)[0] == 1
    status, result = command(recover, copy, "--yes")
    assert (status, result["nodes"][0]["incomplete"]) == (0, True)


def test_start_after_a_clean_stop_clears_the_closed_mark(start) -> None:
    path = stopped(start())
    assert read_extent(path).is_closed
    start()
    assert read_extent(path)[1::2] == (2, False)


@pytest.mark.parametrize("extent", ["older", "newer", "missing"])
def test_accepted_copy_of_a_running_node_has_all_its_writes(start, tmp_path, extent) -> None:
    node = start()
    node.write(20, keys=20)
    copy = copy_files(node.path, tmp_path / "copy", ["extent"] * (extent == "older"))
    node.write(100, keys=20)
    killed(node)
    names = [file.name for file in segment_files(node.path).values()]
    copy_files(node.path, copy, [*names, "format", "lock", *["extent"] * (extent == "newer")])
    assert (node_directory.inspect(copy).problem, node_directory.is_copy(copy)) == ("", True)
    assert command(recover, copy, "--yes")[0] == 0
    assert not node_directory.is_copy(copy)
    assert replayed(copy) == node.entries()
    assert node_directory.inspect(copy).problem == ""


def test_copy_with_torn_last_record_and_newer_extent_opens_once_it_is_accepted(start, tmp_path) -> None:
    node = start()
    node.write(3)
    before = node.entries()
    node.write(1)
    copy = shutil.copytree(killed(node), tmp_path / "copy")
    last = max(copy.glob("*.wal"))
    os.truncate(last, last.stat().st_size - 5)
    assert (command(verify, copy)[0], command(recover, copy)[0]) == (1, 2)
    assert node_directory.is_copy(copy)
    assert (command(recover, copy, "--yes")[0], command(verify, copy)[0]) == (0, 0)
    assert replayed(copy) == before


def test_own_directory_without_its_extent_is_damaged(start) -> None:
    node = start()
    node.write(3)
    (killed(node) / "extent").unlink()
    with pytest.raises(WalDamaged, match="extent"):
        replayed(node.path)
    assert command(recover, node.path)[1]["nodes"][0]["incomplete"]
    assert replayed(node.path) == node.entries()


def test_directory_of_a_node_that_was_killed_in_its_first_start_is_no_doubtful_copy(start) -> None:
    path = killed(start())
    os.truncate(path / "lock", 0)
    assert node_directory.flaw_of_copy(path) == ""


def test_copy_into_a_copy_of_an_earlier_wal_uses_the_later_wal(start, tmp_path) -> None:
    earlier = start("earlier")
    earlier.write(100)
    copy = shutil.copytree(stopped(earlier), tmp_path / "copy")
    later = start("later")
    later.write(3)
    shutil.copytree(stopped(later), copy, dirs_exist_ok=True)
    assert replayed(copy) == later.entries()
    assert node_directory.inspect(copy).set_aside == (copy / "damaged1",)


def test_retired_segments_are_deleted(start) -> None:
    node = start()
    node.write(200, keys=5)
    # Compaction waits for a prefetch thread, and advances only in steps.
    eventually(lambda: not node.step() and 1 not in dict(node.wal.segments.finished), "the first segment is retired")
    eventually(lambda: not (node.path / "00000001.wal").exists(), "it is deleted")


DAMAGES = {
    "missing": lambda files: files[1].unlink(),
    "first missing": lambda files: files[0].unlink(),
    "short": lambda files: os.truncate(files[1], files[1].stat().st_size - 300),
    "corrupt": lambda files: overwrite(files[1], files[1].stat().st_size - 900, b"\xff" * 20),
    "corrupt summary": lambda files: overwrite(files[0], 20, b"\xff" * 60),
    "corrupt last": lambda files: overwrite(files[-1], files[-1].stat().st_size - 20, b"\xff" * 4),
}


@pytest.mark.extended
@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.usefixtures("no_compaction")
def test_gap_is_reported_and_recover_keeps_all_readable_entries(start, tmp_path, damage, is_copy) -> None:
    node = start()
    node.write(130)
    path = shutil.copytree(stopped(node), tmp_path / "copy") if is_copy else stopped(node)
    DAMAGES[damage](sorted(path.glob("*.wal")))
    content = {file: file.read_bytes() for file in path.iterdir()}
    status, result = command(verify, path)
    assert (status, result["ok"], bool(result["nodes"][0]["problem"])) == (1, False, True)
    assert {file: file.read_bytes() for file in path.iterdir()} == content
    status, result = command(recover, path, "--yes")
    assert (status, result["nodes"][0]["incomplete"], result["nodes"][0]["problem"]) == (0, True, "")
    everything = b"".join(content.values())
    readable = sum(
        f"key{step}".encode() in everything and f"{step} ".encode() * 20 in everything for step in range(130)
    )
    found = replayed(path)
    assert readable - 1 <= sum(map(len, found)) <= readable  # the damage may hit a record outside its key and value
    assert all(table.items() <= had.items() for table, had in zip(found, node.entries(), strict=True))


@pytest.mark.parametrize("has_new_data", [False, True])
def test_set_aside_wal_is_restored_only_if_the_node_has_no_newer_data(start, has_new_data) -> None:
    node = start()
    node.write(30)
    with closing(WalWriter(stopped(node))) as wal:
        wal.set_aside()
    again = start()
    again.write(3 * has_new_data)
    assert len(node_directory.recover(stopped(again))) == (not has_new_data)
    assert replayed(node.path) == (again if has_new_data else node).entries()


def test_directory_of_a_running_node_is_neither_adopted_nor_recovered(start) -> None:
    node = start()
    with pytest.raises(UsageError):
        node_directory.adopt_copy(node.path)
    assert command(recover, node.path)[0] == 2


def test_verify_on_a_directory_without_data_is_a_usage_error(tmp_path) -> None:
    assert command(verify, tmp_path)[0] == 2
    assert command(verify, tmp_path / "nothing")[0] == 2


# --- disk failures

LOSSES = {
    "directory": shutil.rmtree,
    "moved": lambda path: path.rename(path.with_name("moved")),
    "oldest segment": lambda path: min(path.glob("*.wal")).unlink(),
    "newest segment": lambda path: max(path.glob("*.wal")).unlink(),
    "truncated": lambda path: os.truncate(max(path.glob("*.wal")), 0),
    "lock": lambda path: (path / "lock").unlink(),
    "format": lambda path: (path / "format").unlink(),
}


def exits(node):
    """Step a node, and return whether its WAL has ended it."""
    try:
        node.step()
    except DiskFailed:
        return True
    return False


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.usefixtures("no_compaction")
def test_idle_node_notices_lost_files_and_exits(start, loss) -> None:
    node = start()
    node.write(70)
    with node.wal._files_lock:
        LOSSES[loss](node.path)
    eventually(lambda: exits(node), "it is noticed")


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.parametrize(("call", "code"), [("write", errno.EIO), ("write", errno.EROFS), ("fdatasync", errno.EIO)])
def test_idle_node_exits_after_an_error_and_leaves_a_complete_wal(start, monkeypatch, call, code) -> None:
    node = start()
    node.write(30)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing(code))
        eventually(lambda: exits(node), "it is noticed while idle")
    assert not node_directory.inspect(stopped(node)).is_incomplete
    assert replayed(node.path) == node.entries()


def test_rule_70_node_exits_when_a_sync_finds_no_room_and_starts_with_what_it_had_synced(start, monkeypatch) -> None:
    node = start(durability="disk")
    node.write(30)
    synced = node.entries()
    logged_appends = node.wal.logged_appends
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", failing(errno.EDQUOT))
        node.bench.put("P", ["late"], ["value"])
        assert exits(node)
    assert node.wal.logged_appends == logged_appends
    found = [{key: entry for key, entry in table.items() if key != "late"} for table in replayed(stopped(node))]
    assert found == synced
    assert not node_directory.inspect(node.path).is_incomplete


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_rule_34_start_writes_again_what_a_failed_sync_may_have_left_in_the_page_cache(start, monkeypatch) -> None:
    """The kernel writes only the pages that have been changed since the error, so a mere sync would not do."""
    node = start(durability="disk")
    node.write(3)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", failing(errno.EIO))
        node.bench.put("P", ["late"], ["value"])
        node.maintenance.append_step()
    segment = max(stopped(node).glob("*.wal"))
    content = segment.read_bytes()
    os.utime(segment, ns=(0, 0))
    written_and_synced = []

    def sync(fd):
        if os.fstat(fd).st_mtime_ns:
            written_and_synced.append(os.readlink(f"/proc/self/fd/{fd}"))

    monkeypatch.setattr(os, "fdatasync", sync)
    WalWriter(node.path).close()
    assert str(segment) in written_and_synced
    assert segment.read_bytes() == content


def test_start_on_a_disk_that_still_fails_changes_nothing(start, monkeypatch) -> None:
    node = start()
    node.write(30)
    before = contents(killed(node))
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", failing(errno.EIO))
        with pytest.raises(DiskFailed, match=os.strerror(errno.EIO)):
            WalWriter(node.path)
    assert contents(node.path) == before
    assert replayed(node.path) == node.entries()


def test_extent_that_finds_no_room_does_not_end_the_node(start, monkeypatch) -> None:
    node = start()
    with monkeypatch.context() as patch:
        patch.setattr(extent_file, "_write_all", failing(errno.ENOSPC))
        node.write(70)
        node.wal.check()
        assert not exits(node)
        stopped(node)
    assert replayed(node.path) == node.entries()


@pytest.mark.parametrize("has_little_data", [False, True])
@pytest.mark.parametrize("damage", ["record", "header", "segment"])
@pytest.mark.usefixtures("no_compaction")
def test_rule_35_mark_stays_until_the_segments_with_gaps_are_compacted(start, damage, has_little_data) -> None:
    first = start()
    first.write(100, keys=2 if has_little_data else 1000)
    second = sorted(stopped(first).glob("*.wal"))[1]
    if damage == "segment":
        second.unlink()
    else:
        overwrite(second, 1500 if damage == "record" else 60, b"damage")
    assert node_directory.recover(first.path)
    with closing(WalWriter(first.path)) as wal:
        core = recovered(wal)
        entries = [dict(table) for table in core.state.storage.store.tables]
        core.wal.recovered.shards.clear()  # as an adoption does
        upkeep = maintenance.Maintenance(wal, core.wal)
        times_ms = count(0.0, 1000.0)
        eventually(lambda: upkeep.step(next(times_ms)) or not wal.is_incomplete, "the mark is removed")
    found = node_directory.inspect(first.path)
    assert (found.problem, found.is_incomplete) == ("", False)
    assert replayed(first.path) == entries
    assert any(entries)


def test_mark_stays_while_the_node_has_shards_from_the_incomplete_wal(start) -> None:
    first = start()
    first.write(100)
    (stopped(first) / "incomplete").touch()
    with closing(WalWriter(first.path)) as wal:
        core = recovered(wal)
        upkeep = maintenance.Maintenance(wal, core.wal)
        times_ms = count(0.0, 1000.0)
        eventually(lambda: upkeep.step(next(times_ms)) or not wal.has_gaps, "the old segments are compacted")
        upkeep.step(next(times_ms))
    assert node_directory.inspect(first.path).is_incomplete
    assert replayed(first.path) == first.entries()


def test_node_does_not_touch_directory_that_replaced_its_own(start) -> None:
    node, other = start(), stopped(start("other"))
    content = {file.name: file.read_bytes() for file in other.iterdir()}
    with node.wal._files_lock:
        shutil.rmtree(node.path)
        other.rename(node.path)
    eventually(lambda: exits(node), "it is noticed")
    assert {file.name: file.read_bytes() for file in stopped(node).iterdir()} == content


def test_nearly_full_disk_is_reported_until_there_is_space(start, monkeypatch) -> None:
    node = start()
    with monkeypatch.context() as patch:
        patch.setattr(node.wal, "free_bytes", lambda: 0)
        eventually(lambda: node.step() == "full", "it is noticed")
        assert node.bench.put("P", "key1", "value").status == "NO_ROOM"
    eventually(lambda: not node.step(), "it is over")


def without_room(node, patch):
    """Let the appends to a node's WAL fail with ENOSPC."""
    write = os.write
    patch.setattr(
        os, "write", lambda fd, data: (failing(errno.ENOSPC) if fd == node.wal.segments.fd else write)(fd, data)
    )


def test_append_without_room_waits_for_it(start, monkeypatch) -> None:
    node = start()
    node.write(5)
    with monkeypatch.context() as patch:
        without_room(node, patch)
        node.write(1)
        assert (node.step(), node.bench.delete("P", "key1").status) == ("paused", "BUSY")
    eventually(lambda: not node.step(), "it has resumed")
    assert (node.wal.is_incomplete, node.wal.segments.active) == (False, 1)
    assert replayed(stopped(node)) == node.entries()


def test_paused_wal_borrows_the_reserve_for_compaction_until_the_disk_has_room(start, monkeypatch) -> None:
    node = start()
    states = [node.maintenance.state]

    def step():
        node.step()
        if node.maintenance.state != states[-1]:
            states.append(node.maintenance.state)
        return states[-1]

    with monkeypatch.context() as full:
        full.setattr(node.wal, "free_bytes", lambda: 0)
        with monkeypatch.context() as patch:
            without_room(node, patch)
            node.bench.put("P", ["key"], ["value"])
            eventually(lambda: step() == State.PAUSED_BORROWING, "it has waited")
        eventually(lambda: step() == State.BORROWING, "it has resumed")
        assert node.maintenance.queue.uses_both_reserves
    eventually(lambda: step() == State.LOGGING, "the disk has room")
    assert states == [State.LOGGING, State.PAUSED, State.PAUSED_BORROWING, State.BORROWING, State.LOGGING]
    assert not node.maintenance.queue.uses_both_reserves


def test_begin_on_a_full_disk_names_the_cause(tmp_path, monkeypatch) -> None:
    with closing(WalWriter(tmp_path)) as wal, monkeypatch.context() as patch:
        patch.setattr(os, "write", failing(errno.ENOSPC))
        with pytest.raises(ZkvError, match=os.strerror(errno.ENOSPC)):
            wal.begin(b"summary")
