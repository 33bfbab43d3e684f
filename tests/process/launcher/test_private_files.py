"""The files of a launcher's cluster belong to their owner alone, whatever the umask is."""

import os
import stat

import pytest

from zkv import LocalCluster

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0)
    yield
    assert os.umask(before) == 0


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def run_cluster(run_dir, data_dir):
    LocalCluster(1, shards=4, run_dir=run_dir, data_dir=data_dir).close()


def test_new_files_and_parent_directories_are_private(tmp_path):
    run_cluster(tmp_path / "new/b/run", tmp_path / "new/d/data")
    assert [path for path in tmp_path.glob("new/**/*") if mode_of(path) & 0o077] == []


def test_existing_files_are_closed_at_the_next_start(tmp_path):
    run_dir = tmp_path / "run"
    run_cluster(run_dir, run_dir / "data")
    for path in (run_dir, *run_dir.rglob("*")):
        path.chmod(mode_of(path) | 0o055)
    run_cluster(run_dir, run_dir / "data")
    assert [path for path in (run_dir, *run_dir.glob("*"), *run_dir.glob("data/*")) if mode_of(path) & 0o077] == []


def test_data_directory_with_other_files_keeps_its_mode_and_theirs(tmp_path):
    shared = tmp_path / "shared"
    shared.mkdir(0o755)
    (shared / "notes.txt").touch(0o644)
    run_cluster(tmp_path / "run", shared)
    assert (mode_of(shared), mode_of(shared / "notes.txt"), mode_of(shared / "manager")) == (0o755, 0o644, 0o700)
