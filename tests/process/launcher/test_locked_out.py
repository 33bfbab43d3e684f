"""A start is refused if it would lock the owner of the data, or the cluster's applications, out."""

import os
import shlex

import pytest

from tests.process.support import run, succeed
from zkv.errors import SettingError
from zkv.runtime.files import ownership

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
OWNER = 65534


def start(run_dir, *flags):
    return run("launch", "start", "--port=0", "--no-web", "--detach", f"--run-dir={run_dir}", *flags)


def stop(run_dir):
    succeed("launch", "stop", "--yes", f"--run-dir={run_dir}")


def files_in(directory):
    return {path: (path.lstat().st_uid, path.lstat().st_mtime_ns) for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def stopped(tmp_path):
    """The run directory of a stopped cluster that has one key."""
    run_dir = tmp_path / "run"
    assert start(run_dir, "--nodes=1").returncode == 0
    try:
        succeed("client", "put", "color", "green", ZKV_RUN_DIR=str(run_dir))
    finally:
        stop(run_dir)
    return run_dir


def assert_starts_with_its_key(run_dir):
    assert start(run_dir).returncode == 0
    try:
        assert succeed("client", "get", "color", "--raw", ZKV_RUN_DIR=str(run_dir)) == "green"
    finally:
        stop(run_dir)


@needs_root
def test_root_starts_nothing_on_the_files_of_another_account_until_it_has_taken_them_over(stopped, tmp_path):
    for path in (stopped, *stopped.rglob("*")):
        os.lchown(path, OWNER, OWNER)
    before = files_in(stopped)
    data = stopped / "data"
    refusals = [
        start(stopped),
        start(tmp_path / "other", f"--data-dir={data}"),
        run("node", "--name=server1", "--manager=tcp://127.0.0.1:1", f"--data-dir={data / 'server1'}", "--insecure"),
        run("manager", "--bind=tcp://127.0.0.1:0", f"--state-dir={data / 'manager'}", "--insecure"),
    ]
    assert [(refusal.returncode, "chown -R root" in refusal.stderr) for refusal in refusals] == [(2, True)] * 4
    assert files_in(stopped) == before

    for path in (stopped, *stopped.rglob("*")):
        os.lchown(path, 0, 0)
    assert_starts_with_its_key(stopped)


@needs_root
def test_root_may_use_a_file_system_that_gives_its_files_to_another_account(tmp_path, monkeypatch):
    file = tmp_path / "format"
    file.touch()
    os.chown(file, OWNER, OWNER)
    with pytest.raises(SettingError):
        ownership.check_owner(file)
    monkeypatch.setattr(ownership, "_owner_of_new_files", lambda directory: OWNER)  # as NFS does with root_squash
    ownership.check_owner(file)


def test_missing_secret_is_not_replaced_until_the_operator_follows_the_advice(stopped):
    secret = stopped / "data" / "secret"
    secret.unlink()
    for _ in range(2):
        refusal = start(stopped)
        assert (refusal.returncode, secret.exists()) == (2, False)
    _zkv, *advised = shlex.split(refusal.stderr.split("`")[1])
    succeed(*advised)
    assert_starts_with_its_key(stopped)
