"""Node directories of older formats are read as they are, and converted by a start that nothing can spoil."""

import errno
import os
import shutil
from contextlib import closing
from itertools import count

import pytest

from tests.support.interruptions import FailingFiles, files_below, interrupted
from tests.support.wal_node import WalNode, command, contents, killed, replayed, stopped, unpack
from zkv.cli.commands.datadir import recover, verify
from zkv.errors import UsageError, ZkvError
from zkv.migrations.node_directories import convert_node_directory, stored_segments
from zkv.runtime.files.lock import open_locked
from zkv.runtime.wal import compaction, node_directory, writer
from zkv.runtime.wal.segments import FORMAT_LINE
from zkv.runtime.wal.writer import WalWriter


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 4000)
    monkeypatch.setattr(compaction, "SIZE_RATIO", 100.0)  # every segment stays needed


def write_format_3(path, writes=60):
    """Leave a directory as release 0.5 does, and return its entries."""
    node = WalNode(path)
    node.write(writes)
    (stopped(node) / "format").write_text("zkv node log 3\n")
    return node.entries()


def write_format_2(path, writes=60):
    """Leave a directory as release 0.1 does, and return its entries."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WalWriter, "_checkpoint", lambda _: b"")
        node = WalNode(path)
        node.write(writes)
        (killed(node) / "format").write_text("zkv node log 2\n")
    for file in path.glob("*.wal"):
        file.rename(file.with_suffix(".log"))
    return node.entries()


def write_half_converted(path):
    entries = write_format_2(path)
    (path / "format").write_text("zkv node log 3\n")
    first, _, *_ = sorted(path.glob("*.log"))
    first.rename(first.with_suffix(".wal"))
    return entries


def write_without_format(path):
    entries = write_format_2(path)
    (path / "format").unlink()
    return entries


def write_format_2_over_3(path):
    write_format_3(path, 100)
    entries = write_format_2(path.with_name("backup"))
    unpack(path.with_name("backup"), path, keeps_inode=False)
    return entries


def write_format_3_over_2(path):
    write_format_2(path, 100)
    entries = write_format_3(path.with_name("backup"), 30)
    unpack(path.with_name("backup"), path, keeps_inode=False)
    return entries


def write_just_converted_over_2(path):
    """Only the numbers that occur twice show that these are two WALs, because neither has a checkpoint."""
    write_format_2(path, 130)
    entries = write_format_2(path.with_name("backup"))
    convert_node_directory(path.with_name("backup"))
    unpack(path.with_name("backup"), path, keeps_inode=False)
    return entries


OLD_DIRECTORIES = pytest.mark.parametrize(
    "write",
    [
        write_format_2,
        write_format_3,
        write_half_converted,
        write_without_format,
        write_format_2_over_3,
        write_format_3_over_2,
        write_just_converted_over_2,
    ],
)


def live_segments(path):
    return {number: file.read_bytes() for number, file in stored_segments(path).items()}


def all_segments(path):
    return sorted(file.read_bytes() for file in path.rglob("0*"))


def is_converted(path):
    return (path / "format").read_text() == FORMAT_LINE and not any(path.glob("*.log"))


@OLD_DIRECTORIES
def test_start_converts_the_directory_and_finds_all_entries(tmp_path, write):
    path = tmp_path / "node"
    entries = write(path)
    assert replayed(path) == entries
    assert is_converted(path)
    assert replayed(path) == entries


@OLD_DIRECTORIES
def test_conversion_that_is_interrupted_at_any_step_loses_nothing_and_is_completed(tmp_path, write):
    original = tmp_path / "node"
    entries = write(original)
    copies = (shutil.copytree(original, tmp_path / str(number)) for number in count())
    states = set()
    for path in interrupted(copies.__next__, convert_node_directory):
        assert (live_segments(path), all_segments(path)) == (live_segments(original), all_segments(original))
        state = frozenset(item for item in files_below(path).items() if not item[0].endswith(".new"))
        convert_node_directory(path)
        assert is_converted(path)
        assert (live_segments(path), all_segments(path)) == (live_segments(original), all_segments(original))
        if state not in states:
            states.add(state)
            assert replayed(path) == entries
    assert len(states) > 1


@pytest.mark.parametrize(("code", "remedy"), [(errno.ENOSPC, "free some space"), (errno.EROFS, "make it writable")])
@pytest.mark.parametrize("write", [write_format_2_over_3, write_format_3])
def test_disk_that_fails_at_any_step_gives_the_cause_and_the_remedy(tmp_path, write, code, remedy):
    original = tmp_path / "node"
    write(original)
    for steps in count():
        path = shutil.copytree(original, tmp_path / str(steps))
        with FailingFiles(steps, OSError(code, os.strerror(code))).installed():
            try:
                convert_node_directory(path)
                break
            except ZkvError as error:
                message = str(error)
        assert all(part in message for part in (str(path), os.strerror(code), remedy))
        convert_node_directory(path)
        assert (is_converted(path), live_segments(path)) == (True, live_segments(original))
    assert steps > 3


def test_failed_conversion_releases_the_directory(tmp_path, monkeypatch):
    entries = write_format_2(tmp_path)

    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", fail)
        with pytest.raises(ZkvError, match="cannot convert"):
            WalWriter(tmp_path)
    assert replayed(tmp_path) == entries


@pytest.mark.parametrize("reason", ["in use", "newer format", "of another program"])
def test_refused_start_leaves_the_directory_untouched(tmp_path, reason):
    write_format_2(tmp_path)
    lock = open_locked(tmp_path / "lock") if reason == "in use" else None
    if reason == "newer format":
        (tmp_path / "format").write_text("zkv node log 4\n")
    elif reason == "of another program":
        for name in ("format", "extent", "lock"):
            (tmp_path / name).unlink()
    before = files_below(tmp_path)
    with pytest.raises(UsageError):
        WalWriter(tmp_path)
    assert files_below(tmp_path) == before
    if lock is not None:
        os.close(lock)


@pytest.mark.parametrize(("write", "number"), [(write_format_2, 2), (write_format_3, 3), (write_half_converted, 3)])
def test_verify_counts_the_keys_of_an_old_directory_and_changes_nothing(tmp_path, write, number):
    write(tmp_path)
    before = files_below(tmp_path)
    status, result = command(verify, tmp_path)
    assert (status, result["keys"], result["nodes"][0]["format"]) == (0, 60, number)
    assert files_below(tmp_path) == before


def test_gap_in_format_2_is_reported_and_recover_keeps_the_other_segments(tmp_path):
    write_format_2(tmp_path, 130)
    lost = (tmp_path / "00000002.log").read_bytes()
    (tmp_path / "00000002.log").unlink()
    assert command(verify, tmp_path)[0] == 1
    assert command(recover, tmp_path)[0] == 0
    assert sum(map(len, replayed(tmp_path))) == sum(f"{step} ".encode() * 20 not in lost for step in range(130))


@pytest.mark.parametrize("write_empty", [write_format_2, write_format_3])
def test_recover_restores_a_wal_of_format_2_that_was_set_aside(tmp_path, write_empty):
    entries = write_format_2(tmp_path / "earlier")
    path = tmp_path / "node"
    write_empty(path, 0)
    (path / "damaged1").mkdir()
    for file in (tmp_path / "earlier").glob("*.log"):
        file.rename(path / "damaged1" / file.name)
    assert len(node_directory.recover(path)) == 1
    assert replayed(path) == entries


@pytest.mark.parametrize("keeps_inode", [False, True])
def test_backup_of_format_2_can_be_unpacked_over_its_converted_original(tmp_path, keeps_inode):
    path = tmp_path / "node"
    entries = write_format_2(path)
    backup = shutil.copytree(path, tmp_path / "backup")
    replayed(path)
    later = contents(path)
    unpack(backup, path, keeps_inode)
    assert replayed(path) == entries
    assert contents(path / "damaged1") == later


def test_stop_of_a_node_of_format_2_is_not_reported_as_a_crash(tmp_path):
    write_format_2(tmp_path)
    for _ in range(2):  # before and after the conversion
        with closing(WalWriter(tmp_path)) as wal:
            assert wal.previous.has_crashed is None
