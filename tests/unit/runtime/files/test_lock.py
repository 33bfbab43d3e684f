"""Every user of file locks, on a file system without locks. The locking system calls are patched to fail."""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import closing

import pytest

from zkv.data.atomic_file import AtomicFile
from zkv.errors import LaunchError, SettingError, UsageError
from zkv.launcher.files.datadir import open_data_dir
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.files.lock import LocksUnsupported, open_locked
from zkv.runtime.manager.stores.sqlite import Sqlite
from zkv.runtime.parent_process import DiskFailed
from zkv.runtime.wal.node_directory import adopt_copy, check_unused
from zkv.runtime.wal.writer import WalWriter

PLACES = {
    "node": WalWriter,
    "offline check": check_unused,
    "restore": adopt_copy,
    "dump": lambda path: AtomicFile(path / "dump").__enter__(),
    "run directory": lambda path: RunDir(path).acquire(),
    "data directory": lambda path: open_data_dir(
        ClusterSpec(nodes=3, replicas=3, run_dir=str(path / "run"), data_dir=str(path))
    ).__enter__(),
}


def fail_with(monkeypatch, call, number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, call, fail)


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
@pytest.mark.parametrize("place", PLACES)
def test_locking_without_flock_reports_the_file_system(tmp_path, monkeypatch, place, number):
    fail_with(monkeypatch, "flock", number)
    with pytest.raises((UsageError, LaunchError)) as caught:
        PLACES[place](tmp_path)
    assert LocksUnsupported(number, tmp_path).strerror in str(caught.value)
    assert not [*tmp_path.glob("dump*")]


def test_open_locked_refuses_a_held_lock_until_it_is_closed(tmp_path):
    fd = open_locked(tmp_path / "lock")
    with pytest.raises(BlockingIOError):
        open_locked(tmp_path / "lock")
    os.close(fd)
    os.close(open_locked(tmp_path / "lock"))


def test_wal_writer_reports_io_error_of_flock_unchanged(tmp_path, monkeypatch):
    fail_with(monkeypatch, "flock", errno.EIO)
    with pytest.raises(DiskFailed) as caught:
        WalWriter(tmp_path)
    assert caught.value.__cause__.errno == errno.EIO


def test_sqlite_that_is_busy_reports_the_file_system_only_if_it_has_no_locks(tmp_path, monkeypatch):
    with closing(Sqlite(tmp_path)):  # SQLite gives the same result for ENOLCK as for this second user
        with pytest.raises(SettingError):
            Sqlite(tmp_path)
        fail_with(monkeypatch, "lockf", errno.ENOLCK)
        with pytest.raises(UsageError) as caught:
            Sqlite(tmp_path)
    assert isinstance(caught.value.__cause__, LocksUnsupported)
