"""Node directories: the format migration, copies taken during writes, damage, and disk failures."""

from __future__ import annotations

import errno
import json
import os
import shutil
from contextlib import closing

import pytest
from click.testing import CliRunner

from tests.process.support import eventually
from tests.scenario.harness import Bench
from zkv.cli.commands.datadir import recover, verify
from zkv.core.node.node import Node
from zkv.errors import UsageError, ZkvError
from zkv.runtime.wal import compaction, maintenance, node_directory, writer
from zkv.runtime.wal.maintenance import Maintenance
from zkv.runtime.wal.segments import read_extent, segment_files
from zkv.runtime.wal.writer import WalWriter


class Host:
    """A node's core with a real WAL of small segments."""

    def __init__(self, path, durability="process"):
        self.path, self.bench, self.values, self.turns = path, Bench(s="P", t="P"), {}, 0
        self.node = self.bench.node("P")
        self.node.state.wal_records = []
        self.log = WalWriter(path, durability=durability)
        self.log.begin(self.node.segment_header())
        self.maintenance = Maintenance(self.log, self.node)

    def turn(self):
        self.turns += 1
        notes = self.node.take_wal_records()
        if notes:
            self.node.on_wal_appended(self.log.append(notes, self.node.segment_header))
        self.maintenance.report(1000.0 * self.turns)
        self.maintenance.step(len(notes or b""), 1000.0 * self.turns)
        return self.node.state.disk_trouble

    def write(self, count, keys=1000):
        for _ in range(count):
            self.bench.put("P", [f"key{self.turns % keys}"], [f"{self.turns} " * 20], watermark=self.turns)
            self.turn()

    def entries(self):
        return [dict(table) for table in self.node.state.store.tables]


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 4000)
    monkeypatch.setattr(writer, "SYNC_S", 0.01)
    monkeypatch.setattr(writer, "PROBE_S", 0.01)
    hosts = []

    def started(name="node", **options):
        hosts.append(Host(tmp_path / name, **options))
        return hosts[-1]

    yield started
    for host in hosts:
        host.log.close()


def stopped(host):
    host.log.close()
    return host.path


def killed(host):
    """Return the directory as it is while the node runs: synced, but not closed."""
    (stopped(host) / "extent").write_bytes(read_extent(host.path)._replace(is_closed=False).packed())
    return host.path


def unpack(backup, path, keeps_inode):
    shutil.copytree(backup, path, dirs_exist_ok=True)
    if not keeps_inode:
        node_directory.adopt_copy(path)


def contents(path):
    return {file.name: file.read_bytes() for file in path.glob("0*")}


def recalled(path):
    """Start on a directory as a node does, and return its entries."""
    with closing(WalWriter(path)) as wal:
        node = Node("P", 2**40, "tcp://P:2", disk=True)
        node.recover(
            wal.records(), 0.0, newest=wal.newest_summary(), whole=wal.is_intact, is_incomplete=wal.is_incomplete
        )
        wal.begin(node.segment_header())
    return node.state.store.tables


def copy_files(source, target, names):
    target.mkdir(exist_ok=True)
    for name in names:
        shutil.copy(source / name, target / name)
    return target


def overwrite(file, offset, content):
    with file.open("r+b") as stream:
        stream.seek(offset)
        stream.write(content)


def command(which, path):
    result = CliRunner().invoke(which, [str(path), "--json"], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout or "null")


def format_2(path):
    path.mkdir()
    (path / "format").write_text("zkv node log 2\n")


def suffixes(path):
    return {file.suffix for file in path.glob("0*")}


# --- formats


def test_empty_directory_starts_in_format_3(start) -> None:
    host = start()
    assert (node_directory.inspect(host.path).format, suffixes(host.path)) == (3, {".wal"})


def test_format_2_is_written_until_upgrade_format_is_called(start, tmp_path) -> None:
    format_2(tmp_path / "node")
    host = start()
    host.write(60)
    assert (node_directory.inspect(host.path).format, suffixes(host.path)) == (2, {".log"})
    assert not any(b"\xc1\x01" + bytes(7) in file.read_bytes() for file in host.path.glob("*.log"))
    host.log.upgrade_format()
    host.write(60)
    assert (node_directory.inspect(host.path).format, suffixes(host.path), host.turn()) == (3, {".wal"}, "")
    assert recalled(stopped(host)) == host.entries()


@pytest.mark.parametrize("renamed", [0, 1])
def test_interrupted_migration_is_finished_by_the_next_start(start, tmp_path, renamed) -> None:
    format_2(tmp_path / "node")
    host = start()
    host.write(60)
    (stopped(host) / "format").write_text("zkv node log 3\n")
    for file in sorted(host.path.glob("*.log"))[:renamed]:
        file.rename(file.with_suffix(".wal"))
    assert recalled(host.path) == host.entries()
    assert suffixes(host.path) == {".wal"}


def test_newer_format_is_refused_by_name(start) -> None:
    path = stopped(start())
    (path / "format").write_text("zkv node log 4\n")
    assert "zkv node log 4" in node_directory.inspect(path).problem
    with pytest.raises(UsageError, match="zkv node log 4"):
        WalWriter(path)
    assert command(recover, path)[0] == 2


# --- copies


@pytest.mark.parametrize("keeps_inode", [False, True])
def test_format_2_backup_unpacked_over_format_3_sets_the_wal_files_aside(start, tmp_path, keeps_inode) -> None:
    format_2(tmp_path / "node")
    host = start()
    host.write(60)
    backup = shutil.copytree(stopped(host), tmp_path / "backup")
    later = start()
    later.log.upgrade_format()
    stale = contents(stopped(later))
    unpack(backup, host.path, keeps_inode)
    assert recalled(host.path) == host.entries()
    assert (suffixes(host.path), contents(host.path / "damaged1")) == ({".log"}, stale)


def test_format_3_backup_unpacked_over_format_2_sets_the_log_files_aside(start, tmp_path) -> None:
    format_2(tmp_path / "node")
    other, host = start(), start("backup")
    other.write(100)
    host.write(30)
    stale = contents(stopped(other))
    unpack(stopped(host), other.path, keeps_inode=False)
    assert recalled(other.path) == host.entries()
    assert (suffixes(other.path), contents(other.path / "damaged1")) == ({".wal"}, stale)


@pytest.mark.parametrize(("is_hot", "keeps_inode"), [(False, False), (False, True), (True, True)])
def test_earlier_backup_unpacked_over_later_wal_sets_later_segments_aside(start, tmp_path, is_hot, keeps_inode) -> None:
    host = start()
    host.write(3)
    backup = shutil.copytree((killed if is_hot else stopped)(host), tmp_path / "backup")
    if is_hot:  # the segment went on after the backup
        with (host.path / "00000001.wal").open("ab") as file:
            file.write(writer.framed(b"later"))
    later = start()
    later.write(3)
    stale = {"00000002.wal": contents(stopped(later))["00000002.wal"]}
    unpack(backup, host.path, keeps_inode)
    assert recalled(host.path) == host.entries()
    assert contents(host.path / "damaged1") == stale


@pytest.mark.parametrize("loss", ["bytes", "segment"])
def test_copy_of_a_stopped_node_that_lost_its_end_is_a_fault(start, tmp_path, loss) -> None:
    host = start()
    host.write(60)
    copy = shutil.copytree(stopped(host), tmp_path / "copy")
    last = max(copy.glob("*.wal"))
    last.unlink() if loss == "segment" else os.truncate(last, last.stat().st_size - 5)
    assert command(verify, copy)[0] == 1
    status, result = command(recover, copy)
    assert (status, result["nodes"][0]["incomplete"]) == (0, True)


def test_start_after_a_clean_stop_clears_the_closed_mark(start) -> None:
    path = stopped(start())
    assert read_extent(path).is_closed
    start()
    assert read_extent(path)[1::2] == (2, False)


@pytest.mark.parametrize("extent", ["older", "newer", "missing"])
def test_copy_listed_before_compaction_has_all_earlier_writes(start, tmp_path, extent) -> None:
    host = start()
    host.write(20, keys=20)
    copy = copy_files(host.path, tmp_path / "copy", ["extent"] * (extent == "older"))
    host.write(100, keys=20)
    names, before = [file.name for file in segment_files(host.path).values()], host.entries()
    while host.log.segments[0][0] <= int(names[-1][:8]) if host.log.segments else True:
        host.write(10, keys=5)
    killed(host)
    copy_files(host.path, copy, [*names, "format", "lock", *["extent"] * (extent == "newer")])
    assert (node_directory.inspect(copy).problem, node_directory.is_copy(copy)) == ("", True)
    assert command(recover, copy)[0] == 0
    assert not node_directory.is_copy(copy)
    for table, earlier in zip(recalled(copy), before, strict=True):
        assert table.keys() == earlier.keys()
        assert all(table[key][7::-1] >= entry[7::-1] for key, entry in earlier.items())  # versions
    assert node_directory.inspect(copy).problem == ""


def test_copy_with_torn_last_record_and_newer_extent_opens(start, tmp_path) -> None:
    host = start()
    host.write(3)
    before = host.entries()
    host.write(1)
    copy = shutil.copytree(killed(host), tmp_path / "copy")
    last = max(copy.glob("*.wal"))
    os.truncate(last, last.stat().st_size - 5)
    found = node_directory.inspect(copy)
    assert (found.problem, found.ends_early) == ("", True)
    assert recalled(copy) == before


def test_copy_into_a_copy_of_an_earlier_wal_uses_the_later_wal(start, tmp_path) -> None:
    earlier = start("earlier")
    earlier.write(100)
    copy = shutil.copytree(stopped(earlier), tmp_path / "copy")
    later = start("later")
    later.write(3)
    shutil.copytree(stopped(later), copy, dirs_exist_ok=True)
    assert recalled(copy) == later.entries()
    assert node_directory.inspect(copy).set_aside == (copy / "damaged1",)


def test_retired_segments_are_deleted_when_space_is_short(start, monkeypatch) -> None:
    host = start()
    host.write(200, keys=5)
    assert (host.path / "00000001.wal").exists()
    monkeypatch.setattr(host.log, "free_bytes", lambda: writer.SPARE_BYTES)
    eventually(lambda: not (host.path / "00000001.wal").exists(), "it is deleted")


HARMS = {
    "missing": lambda files: files[1].unlink(),
    "first missing": lambda files: files[0].unlink(),
    "short": lambda files: os.truncate(files[1], files[1].stat().st_size - 300),
    "corrupt": lambda files: overwrite(files[1], files[1].stat().st_size - 900, b"\xff" * 20),
    "corrupt summary": lambda files: overwrite(files[0], 20, b"\xff" * 60),
    "corrupt last": lambda files: overwrite(files[-1], files[-1].stat().st_size - 20, b"\xff" * 4),
}


@pytest.mark.parametrize("is_copy", [False, True])
@pytest.mark.parametrize("harm", HARMS)
def test_gap_is_reported_and_recover_keeps_all_readable_entries(start, tmp_path, monkeypatch, harm, is_copy) -> None:
    monkeypatch.setattr(compaction, "SIZE_RATIO", 100.0)  # every segment stays needed
    host = start()
    host.write(130)
    path = shutil.copytree(stopped(host), tmp_path / "copy") if is_copy else stopped(host)
    HARMS[harm](sorted(path.glob("*.wal")))
    content = {file: file.read_bytes() for file in path.iterdir()}
    status, result = command(verify, path)
    assert (status, result["ok"], bool(result["nodes"][0]["problem"])) == (1, False, True)
    assert {file: file.read_bytes() for file in path.iterdir()} == content
    status, result = command(recover, path)
    assert (status, result["nodes"][0]["incomplete"], result["nodes"][0]["problem"]) == (0, True, "")
    everything = b"".join(content.values())
    readable = sum(
        f"key{turn}".encode() in everything and f"{turn} ".encode() * 20 in everything for turn in range(130)
    )
    found = recalled(path)
    assert readable - 1 <= sum(map(len, found)) <= readable  # one record may be hit beside its key and value
    assert all(table.items() <= had.items() for table, had in zip(found, host.entries(), strict=True))


@pytest.mark.parametrize("has_new_data", [False, True])
def test_set_aside_wal_is_restored_only_if_the_node_has_no_newer_data(start, has_new_data) -> None:
    host = start()
    host.write(30)
    with closing(WalWriter(stopped(host))) as wal:
        wal.set_aside()
    again = start()
    again.write(3 * has_new_data)
    assert len(node_directory.recover(stopped(again))) == (not has_new_data)
    assert recalled(host.path) == (again if has_new_data else host).entries()


def test_directory_of_a_running_node_is_neither_adopted_nor_recovered(start) -> None:
    host = start()
    with pytest.raises(UsageError):
        node_directory.adopt_copy(host.path)
    assert command(recover, host.path)[0] == 2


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
}


@pytest.mark.parametrize("loss", LOSSES)
def test_idle_node_notices_lost_files_and_rewrites_its_wal(start, loss) -> None:
    host = start()
    host.write(70)
    with host.log._files_lock:
        LOSSES[loss](host.path)
    eventually(lambda: host.turn() == "failed", "it is noticed")
    if loss == "moved":
        assert node_directory.inspect(host.path.with_name("moved")).is_incomplete
    host.bench.delete("P", ["key3"])
    eventually(lambda: host.write(1) or not host.turn(), "it is rewritten")
    found = node_directory.inspect(stopped(host))
    assert (found.problem, found.is_incomplete, found.is_copy) == ("", False, False)
    assert recalled(host.path) == host.entries()


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.parametrize(
    ("call", "code"), [("write", errno.EIO), ("write", errno.EROFS), ("write", errno.ENOSPC), ("fdatasync", errno.EIO)]
)
def test_io_error_marks_the_wal_until_it_is_rewritten(start, monkeypatch, call, code) -> None:
    monkeypatch.setattr(maintenance, "RETRY_MAX_MS", 1000.0)
    host = start()
    host.write(30)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing(code))
        eventually(lambda: host.turn() == "failed", "it is noticed while idle")
        host.write(30)
        assert node_directory.inspect(host.path).is_incomplete
        assert host.log.synced_appends <= 30
    eventually(lambda: not host.turn(), "it is rewritten")
    assert not node_directory.inspect(stopped(host)).is_incomplete
    assert recalled(host.path) == host.entries()


def test_stop_during_a_rewrite_leaves_the_old_entries_marked_incomplete(start) -> None:
    host = start()
    host.write(70)
    host.log.fail("an error")
    eventually(lambda: host.turn() == "failed" and host.maintenance.is_busy, "the rewrite has begun")
    assert node_directory.inspect(stopped(host)).is_incomplete
    assert recalled(host.path) == host.entries()


def test_rewrite_leaves_a_directory_alone_that_has_replaced_its_own(start) -> None:
    host, other = start(), stopped(start("other"))
    content = {file.name: file.read_bytes() for file in other.iterdir()}
    with host.log._files_lock:
        shutil.rmtree(host.path)
        other.rename(host.path)
    eventually(lambda: host.turn() == "failed", "it is noticed")
    assert {host.turn() for _ in range(5)} == {"failed"}
    assert {file.name: file.read_bytes() for file in stopped(host).iterdir()} == content


def test_nearly_full_disk_is_reported_until_there_is_space(start, monkeypatch) -> None:
    host = start()
    with monkeypatch.context() as patch:
        patch.setattr(host.log, "free_bytes", lambda: 0)
        eventually(lambda: host.turn() == "full", "it is noticed")
        assert host.bench.put("P", "key1", "value").status == "NO_ROOM"
    eventually(lambda: not host.turn(), "it is over")


def test_begin_on_a_full_disk_names_the_cause(tmp_path, monkeypatch) -> None:
    with closing(WalWriter(tmp_path)) as wal, monkeypatch.context() as patch:
        patch.setattr(os, "write", failing(errno.ENOSPC))
        with pytest.raises(ZkvError, match=os.strerror(errno.ENOSPC)):
            wal.begin(b"summary")
