"""A start without --data-dir resumes the last cluster of its run directory, or is refused."""

import json
import shlex
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from tests.compat.releases import LAST, is_available, source_of
from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, files_in, succeed
from zkv import Client, LocalCluster
from zkv.errors import SettingError
from zkv.launcher.remote.data_locations import DataLocations
from zkv.launcher.spec import Remote

pytestmark = pytest.mark.process


def start(run_dir, *flags, cwd=None, **variables):
    usual = "--detach", "--port=0", "--nodes=1", "--shards=4", *as_flags(STEADY), f"--run-dir={run_dir}"
    line = command("launch", "start", *usual, *flags)
    return subprocess.run(line, cwd=cwd, env=environment(**variables), capture_output=True, text=True, timeout=WAIT_S)


@contextmanager
def started(run_dir, *flags, secret="", **options):
    """Yield a client, which can connect only if the cluster has exactly this secret."""
    done = start(run_dir, *flags, **options)
    assert done.returncode == 0, done.stderr
    try:
        manager = json.loads((run_dir / "cluster.json").read_text())["manager"]["endpoint"]
        with Client(manager, WAIT_S, secret=secret) as kv:
            yield kv
    finally:
        succeed("launch", "stop", "--yes", f"--run-dir={run_dir}")


def assert_resumes(run_dir, secret, *flags):
    with started(run_dir, *flags, secret=secret) as kv:
        assert kv.get("color") == "green"


def assert_refused(run_dir, *flags, naming):
    before = files_in(run_dir.parent), set(run_dir.parent.rglob("*"))
    done = start(run_dir, *flags)
    assert (done.returncode, str(naming) in done.stderr, "--data-dir" in done.stderr) == (2, True, True), done.stderr
    assert (files_in(run_dir.parent), set(run_dir.parent.rglob("*"))) == before


@pytest.fixture
def run_dir(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def disk(run_dir, tmp_path):
    """The data directory of the last cluster, which has a generated secret and one key."""
    options = {"run_dir": run_dir, "data_dir": tmp_path / "disk", "secure": True}
    with LocalCluster(1, shards=4, **options, **STEADY) as cluster, cluster.client() as kv:
        kv.put("color", "green")
    return tmp_path / "disk"


def test_relative_paths_are_kept_after_the_working_directory_is_gone(run_dir, tmp_path):
    secret, cwd = tmp_path / "key", tmp_path / "cwd"
    cwd.mkdir()
    succeed("admin", "secret", "new", str(secret))
    with started(run_dir, "--data-dir=../my disk", "--secret=../key", secret=secret, cwd=cwd) as kv:
        kv.put("color", "green")
    cwd.rmdir()
    assert_resumes(run_dir, secret)
    shutil.rmtree(tmp_path / "my disk")
    with started(run_dir, "--fresh", secret=secret) as kv:
        assert kv.count() == 0


def test_moved_directory_is_refused_until_its_new_location_is_given_once(run_dir, disk, tmp_path):
    moved = disk.rename(tmp_path / "moved")
    assert_refused(run_dir, naming=disk)
    disk.mkdir()  # like a mount point without its disk
    assert_refused(run_dir, naming=disk)
    assert_resumes(run_dir, moved / "secret", f"--data-dir={moved}")
    assert_resumes(run_dir, moved / "secret")


@pytest.mark.parametrize("last", ["stored", "in memory", "of release 0.6"])
def test_default_directory_without_its_disk_is_refused_until_that_is_back(run_dir, tmp_path, last):
    with started(run_dir, secret=run_dir / "data/secret") as kv:
        kv.put("color", "green")
    if last == "in memory":
        LocalCluster(1, shards=4, run_dir=run_dir, **STEADY).close()
    elif last == "of release 0.6":
        (run_dir / "last-start.json").write_text('{"version": 1}')
    data = run_dir / "data"
    away = data.rename(tmp_path / "away")
    data.symlink_to(tmp_path / "unmounted")
    assert start(run_dir).returncode == 2
    data.unlink()
    data.mkdir()
    assert_refused(run_dir, naming="--fresh")
    away.rename(data)
    assert_resumes(run_dir, data / "secret")


def test_missing_data_is_refused_in_every_form_unless_fresh_is_given(run_dir):
    data = run_dir / "data"
    data.mkdir(parents=True)
    with started(run_dir, "--durability=none", secret=run_dir / "secret"):
        pass
    with started(run_dir, secret=data / "secret") as kv:
        kv.put("color", "green")
    shutil.rmtree(data)
    assert_refused(run_dir, naming="--fresh")
    assert_refused(run_dir, f"--data-dir={data}", naming="--fresh")
    assert_refused(run_dir, f"--data-dir={run_dir.with_name('mistyped')}", naming="--fresh")
    assert start(run_dir, "--restore").returncode == 2  # a start that fails creates the folder
    assert_refused(run_dir, naming="--fresh")
    (data / "server1").mkdir()  # like the mount point of one node's disk
    refused = start(run_dir)
    assert (refused.returncode, "--fresh" in refused.stderr) == (2, True)
    with started(run_dir, "--fresh", secret=data / "secret") as kv:
        assert kv.count() == 0


def test_local_cluster_refuses_the_missing_data_of_its_run_directory(run_dir, disk, tmp_path):
    disk.rename(tmp_path / "away")
    with pytest.raises(SettingError, match="fresh=True"):
        LocalCluster(run_dir=run_dir, data_dir=disk)
    assert not disk.exists()
    with LocalCluster(1, shards=4, run_dir=run_dir, data_dir=disk, fresh=True) as cluster:
        assert cluster.secret == str(disk / "secret")


def test_command_that_stop_recommends_starts_the_same_cluster(run_dir, tmp_path):
    with started(run_dir, f"--data-dir={tmp_path / 'my disk'}", "--durability=process", "--insecure") as kv:
        kv.put("color", "green")
        stopped = succeed("launch", "stop", f"--run-dir={run_dir}")
        _, *arguments = shlex.split(stopped.split("`")[1])
        succeed("launch", *arguments, "--detach")
        plan = json.loads((tmp_path / "my disk/plan.json").read_text())
        assert (plan["durability"], plan["secure"], plan["options"]["port"]) == ("process", False, 0)
    assert_resumes(run_dir, tmp_path / "my disk/secret")
    assert json.loads((tmp_path / "my disk/plan.json").read_text())["durability"] == "disk"


@pytest.mark.parametrize("folder", ["ssh", "slurm"])
def test_start_does_not_overlook_data_on_other_machines(run_dir, tmp_path, folder):
    on = f"ssh:{tmp_path / 'hosts'}" if folder == "ssh" else "slurm"
    (run_dir / folder).mkdir(parents=True)
    (run_dir / folder / "plan.json").write_text("{}")
    DataLocations(Remote(on, directory="/shared")).write(run_dir / folder)
    refused = start(run_dir)
    assert (refused.returncode, f"--on {on}" in refused.stderr) == (2, True)
    shutil.rmtree(run_dir / folder)
    (run_dir / f"{folder}.used").touch()
    refused = start(run_dir, f"--on={on}")
    assert (refused.returncode, "places.json" in refused.stderr) == (2, True)


def test_fresh_does_not_delete_the_data_of_a_cluster_before_the_last_one(run_dir, tmp_path):
    with started(run_dir, "--insecure") as kv:
        kv.put("key", "earlier")
    with started(run_dir, "--insecure", f"--data-dir={tmp_path / 'later'}"):
        pass
    assert_refused(run_dir, "--fresh", naming="--data-dir")
    with started(run_dir, "--insecure", f"--data-dir={run_dir / 'data'}") as kv:
        assert kv.get("key") == "earlier"


def test_insecure_alone_does_not_open_a_cluster_that_has_users(run_dir, tmp_path):
    secret = run_dir / "data" / "secret"
    with started(run_dir, secret=secret) as kv:
        succeed(
            "admin", "user", "add", "shop", "--write=shop", f"--output={tmp_path / 'shop'}", f"--manager={kv.manager}"
        )
    refused = start(run_dir, "--insecure")
    assert (refused.returncode, "--no-secure" in refused.stderr) == (2, True)
    with (
        started(run_dir, "--insecure", "--secure", secret=secret) as kv,
        Client(kv.manager, WAIT_S, secret=tmp_path / "shop", namespace="shop") as shop,
    ):
        assert shop.incr("visits") == 1


def test_fresh_leaves_the_last_data_directory_alone_and_keeps_encryption(run_dir, disk):
    before = files_in(disk)
    for flags in (["--fresh"], []):
        with started(run_dir, *flags, secret=run_dir / "data/secret") as kv:
            assert kv.count() == 0
    assert files_in(disk) == before


def test_failed_start_and_cluster_in_memory_do_not_change_what_is_resumed(run_dir, disk, tmp_path):
    assert start(run_dir, "--restore", f"--data-dir={tmp_path / 'mistyped'}").returncode == 2
    with started(run_dir, "--durability=none", secret=run_dir / "secret") as kv:
        assert kv.count() == 0
    with LocalCluster(1, shards=4, run_dir=run_dir) as cluster, cluster.client() as kv:
        assert kv.count() == 0
    assert_resumes(run_dir, disk / "secret")


def test_copy_of_run_directory_does_not_take_the_data_of_the_original(run_dir, disk, tmp_path):
    copy = shutil.copytree(run_dir, tmp_path / "copy")
    assert_refused(copy, naming=disk)
    assert_refused(copy, "--restore", naming=disk)


def test_restore_uses_the_only_directory_that_has_data(run_dir, disk):
    backup = shutil.copytree(disk, run_dir / "data")
    assert_refused(run_dir, "--restore", naming=backup)
    shutil.rmtree(disk)
    assert_refused(run_dir, naming=disk)
    assert_resumes(run_dir, backup / "secret", "--restore")


def test_unreadable_record_is_refused_until_the_directory_is_given(run_dir, disk):
    record = run_dir / "last-start.json"
    record.write_text('{"version": 99}')
    assert "version 99" in start(run_dir).stderr
    for text in ("", "[]", '{"data_dir": 1}'):
        record.write_text(text)
        assert_refused(run_dir, naming=record)
    assert_resumes(run_dir, disk / "secret", f"--data-dir={disk}")


@pytest.mark.skipif(not is_available(LAST), reason="needs git history and click 8.4")
def test_data_directory_that_the_last_release_has_recorded_is_resumed_and_stays_readable_for_it(run_dir, tmp_path):
    secret, old = tmp_path / "disk/secret", str(source_of(LAST))
    with started(run_dir, "--data-dir=disk", "--secure", secret=secret, cwd=tmp_path, PYTHONPATH=old) as kv:
        kv.put("color", "green")
    with started(run_dir, secret=secret) as kv:
        assert kv.get("color") == "green"
        kv.put("size", 7)
    found = json.loads(succeed("admin", "verify", str(tmp_path / "disk"), "--json", PYTHONPATH=old))
    assert (found["complete"], found["keys"]) == (True, 2)


def test_data_directory_in_a_record_without_further_fields_is_resumed(run_dir, tmp_path):
    secret = tmp_path / "disk/secret"
    with started(run_dir, f"--data-dir={tmp_path / 'disk'}", "--secure", secret=secret) as kv:
        kv.put("color", "green")
    (run_dir / "last-start.json").write_text(json.dumps({"data_dir": str(tmp_path / "disk")}))
    assert_resumes(run_dir, secret)
