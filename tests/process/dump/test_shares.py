"""Files are written to a share that cannot sync a directory, and real I/O errors still fail."""

import errno
import os
import stat

import pytest

from tests.process.support import WAIT_S, cluster_of_module, run
from zkv.runtime.files.atomic import sync_path
from zkv.runtime.wal.writer import WalWriter

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=2) as cluster:
        with cluster.client(timeout_s=WAIT_S) as kv:
            kv.put("key", "value")
        yield cluster


def fail_syncs(monkeypatch, is_affected, code):
    def fsync(fd):
        if is_affected(os.fstat(fd).st_mode):
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize("words", ["admin backup --backup-dir", "admin dump", "client export", "admin secret new"])
@pytest.mark.parametrize(
    ("is_affected", "code", "succeeds"),
    [
        (stat.S_ISDIR, errno.EINVAL, True),
        (stat.S_ISDIR, errno.EBADF, True),
        (stat.S_ISDIR, errno.ENOTSUP, True),
        (stat.S_ISDIR, errno.EIO, False),
        (stat.S_ISDIR, errno.ENOSPC, False),
        (stat.S_ISREG, errno.EINVAL, False),
    ],
)
def test_only_unsupported_directory_sync_is_tolerated(
    cluster, tmp_path, monkeypatch, words, is_affected, code, succeeds
):
    with monkeypatch.context() as patch:
        fail_syncs(patch, is_affected, code)
        done = run(*words.split(), str(tmp_path / "out.jsonl"), ZKV_MANAGER=cluster.manager)
    assert (done.returncode == 0) == succeeds, done.stderr


def test_wal_opens_without_directory_sync(tmp_path, monkeypatch):
    fail_syncs(monkeypatch, stat.S_ISDIR, errno.EINVAL)
    wal = WalWriter(str(tmp_path / "node"), durability="disk")
    wal.close()
    assert not wal.failure


def test_unreadable_directory_is_skipped_but_unreadable_file_is_not(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    (tmp_path / "file").touch()
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse)
        sync_path(tmp_path)
        with pytest.raises(PermissionError):
            sync_path(tmp_path / "file")
