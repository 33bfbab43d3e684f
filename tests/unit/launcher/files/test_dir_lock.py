"""The directories that a launcher creates survive a power failure."""

from contextlib import closing

from zkv.launcher.files.dir_lock import DirectoryLock


def test_entry_of_each_new_directory_is_synced(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr("zkv.runtime.files.directories.sync_path", synced.append)
    for _ in range(2):
        with closing(DirectoryLock(tmp_path / "a/b/data")) as lock:
            lock.take()
    assert synced == [tmp_path, tmp_path / "a", tmp_path / "a/b"]
