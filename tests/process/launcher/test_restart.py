"""Restarting a cluster: from a copy, with the options of the last start, and after its files were damaged or lost."""

import json
import os
import shutil
import subprocess

import pytest

from tests.process.support import eventually, files_in, run, succeed
from tests.support.processes import free_ports
from zkv import Client, LaunchError, LocalCluster
from zkv.errors import SettingError
from zkv.launcher.control.channel import call
from zkv.launcher.files.data_check import node_directories
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.wal.node_directory import has_segments

pytestmark = pytest.mark.process
DATA = {f"key{number}": number for number in range(50)}


@pytest.fixture
def launch(tmp_path):
    """Return a function that runs `zkv-launch` on a run directory in `tmp_path`. All clusters are stopped
    afterwards.
    """
    used = set()

    def launch(name, what, *flags):
        used.add(name)
        more = ("--detach", "--port=0") * (what == "start")
        return run("launch", what, *more, *flags, f"--run-dir={tmp_path / name}")

    yield launch
    for name in used:
        if (tmp_path / name / "control.sock").exists():
            launch(name, "stop")


def status(launch, name):
    return json.loads(launch(name, "status", "--json").stdout)


def client(launch, name):
    return Client(status(launch, name)["manager"]["endpoint"], timeout_s=20)


def stored_cluster(data_dir, **options):
    with LocalCluster(shards=4, data_dir=data_dir, **{"nodes": 1} | options) as cluster, cluster.client() as kv:
        kv.mput(DATA)


def test_copy_of_running_cluster_needs_restore_and_leaves_original_alone(launch, tmp_path):
    assert launch("a", "start", "--nodes=2", "--rep=2", "--shards=8").returncode == 0
    before = status(launch, "a")
    with client(launch, "a") as kv:
        kv.mput(DATA)
    shutil.copytree(tmp_path / "a", tmp_path / "b", ignore=shutil.ignore_patterns("control.sock"))
    copied = files_in(tmp_path / "b/data")

    refused = launch("b", "start")
    assert (refused.returncode, "--restore" in refused.stderr) == (2, True)
    assert files_in(tmp_path / "b/data") == copied
    refused = launch("b", "start", "--restore")
    assert (refused.returncode, "zkv admin recover" in refused.stderr) == (2, True)
    assert files_in(tmp_path / "b/data") == copied
    succeed("admin", "recover", "--yes", str(tmp_path / "b"))
    assert launch("b", "start", "--restore").returncode == 0
    with client(launch, "b") as kv:
        assert kv.mget(list(DATA)) == list(DATA.values())
        kv.mput(dict.fromkeys(DATA, "copy"))
    assert launch("b", "stop").returncode == 0

    assert status(launch, "a") == before
    with client(launch, "a") as kv:
        assert kv.mget(list(DATA)) == list(DATA.values())


def test_commands_in_hard_linked_copy_do_not_reach_original(launch, tmp_path):
    launch("a", "start", "--nodes=1", "--shards=4")
    before = status(launch, "a")
    subprocess.run(["cp", "-al", tmp_path / "a", tmp_path / "b"], check=True)
    assert launch("b", "stop").returncode == 3
    assert run("client", "put", "key", "1", ZKV_RUN_DIR=str(tmp_path / "b")).returncode == 3
    assert status(launch, "a") == before
    shutil.rmtree(tmp_path / "b")


def test_start_keeps_options_until_they_are_turned_off(launch, tmp_path):
    def options():
        return json.loads((tmp_path / "a/data/plan.json").read_text())["options"]

    def layout():
        return json.loads(succeed("admin", "status", "--json", ZKV_RUN_DIR=str(tmp_path / "a")))["layout"]

    file = tmp_path / "map.json"
    file.write_text(json.dumps({"nodes": ["server1", "server2"], "shards": {"0-3": ["server1"]}}))
    launch("a", "start", f"--shard-map={file}", "--respawn", "--no-manager-restart")
    first = options()
    assert (first["shard_map"], first["respawn"], first["manager_restart"]) == (str(file), True, False)
    launch("a", "stop")
    written = (tmp_path / "a/data/plan.json").stat()
    file.unlink()

    assert launch("a", "start").returncode == 0
    assert layout()["file"] == str(file)
    launch("a", "kill", "server2")
    eventually(lambda: status(launch, "a")["nodes"][1]["state"] == "up", "the node is replaced")
    launch("a", "stop")
    assert (tmp_path / "a/data/plan.json").stat().st_mtime_ns == written.st_mtime_ns

    assert launch("a", "start", "--no-shard-map", "--no-respawn", "--manager-restart").returncode == 0
    assert options() == first | {"shard_map": None, "respawn": False, "manager_restart": True}
    assert layout() is None


def test_local_cluster_keeps_port_unless_it_is_a_copy(tmp_path):
    (port,) = free_ports(1)
    stored_cluster(tmp_path / "a", port=port)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with LocalCluster(data_dir=tmp_path / "a") as original:
        assert original.manager.endswith(f":{port}")
        with pytest.warns(RuntimeWarning, match="--port"):
            copy = LocalCluster(data_dir=tmp_path / "b", restore=True)
        with copy, copy.client() as kv:
            assert kv.count() == len(DATA)


def test_start_on_unversioned_plan_recovers_shard_map_from_manager_state(tmp_path):
    file, data = tmp_path / "map.json", tmp_path / "data"
    file.write_text(json.dumps({"nodes": ["server1"], "shards": {"0-3": ["server1"]}}))
    stored_cluster(data, shard_map=file)
    plan = json.loads((data / "plan.json").read_text())
    old = {name: plan[name] for name in plan.keys() - {"version", "options", "origin", "run_dir", "formed"}}
    (data / "plan.json").write_text(json.dumps(old))
    with LocalCluster(data_dir=data) as cluster:
        assert cluster.health()["layout"]["file"] == str(data / "shard-map.json")
    assert (data / "shard-map.json").read_text() == file.read_text()


def test_start_without_usable_data_is_refused_and_changes_nothing(tmp_path):
    data = tmp_path / "top/data"
    stored_cluster(data)

    def refusal(data_dir):
        before = files_in(data)
        with pytest.raises(LaunchError) as refused:
            LocalCluster(1, data_dir=data_dir, run_dir=tmp_path / "run")
        assert refused.value.exit_status == 2
        assert files_in(data) == before
        return str(refused.value)

    assert "--data-dir" in refusal(data.parent)
    assert "--data-dir" in refusal(data / "server1")
    (node,) = node_directories(data)
    segments = list(node.glob("0*"))
    (node / "damaged1").mkdir()
    for segment in segments:
        segment.rename(node / "damaged1" / segment.name)
    assert f"zkv admin recover {data}" in refusal(data)
    shutil.rmtree(node)
    assert "--fresh" in refusal(data)
    with LocalCluster(1, shards=4, data_dir=data, fresh=True):
        assert has_segments(node)


def test_start_with_all_wals_damaged_is_refused_and_changes_nothing(tmp_path):
    data = tmp_path / "data"
    stored_cluster(data)
    for segment in (data / "server1").glob("0*"):
        segment.write_bytes(b"x" * segment.stat().st_size)
    before = files_in(data)
    with pytest.raises(LaunchError, match="zkv admin recover"):
        LocalCluster(data_dir=data, run_dir=tmp_path / "run")
    assert files_in(data) == before


def test_start_after_wal_was_set_aside_and_replaced_by_an_empty_one_is_refused(tmp_path):
    data = tmp_path / "data"
    stored_cluster(tmp_path / "old")
    LocalCluster(1, shards=4, data_dir=data).close()
    shutil.copytree(tmp_path / "old/server1", data / "server1/damaged1")
    with pytest.raises(LaunchError, match="zkv admin recover"):
        LocalCluster(data_dir=data, run_dir=tmp_path / "run")


def test_newer_plan_is_refused_even_with_fresh(tmp_path):
    (tmp_path / "plan.json").write_text('{"version": 99}')
    with pytest.raises(SettingError, match="99"):
        LocalCluster(1, data_dir=tmp_path, fresh=True)
    assert (tmp_path / "plan.json").read_text() == '{"version": 99}'


def test_launcher_rewrites_its_files_after_run_directory_is_deleted(launch, tmp_path):
    data = tmp_path / "a/data"
    data.mkdir(parents=True)
    (data / "map.json").write_text(json.dumps({"nodes": ["server1"], "shards": {"0-3": ["server1"]}}))
    launch("a", "start", f"--shard-map={data / 'map.json'}", "--secure", "--respawn")
    secret, manager = (data / "secret").read_bytes(), status(launch, "a")["manager"]
    moved = (tmp_path / "a").rename(tmp_path / "gone")
    # A process may add a file during the deletion.
    eventually(lambda: shutil.rmtree(moved, ignore_errors=True) or not moved.exists(), "the directory is deleted")
    names = ("data/plan.json", "data/secret", "data/map.json", "data/lock", "cluster.json", "control.sock")
    eventually(lambda: all((tmp_path / "a" / name).exists() for name in names), "the files are back")
    assert (data / "secret").read_bytes() == secret
    assert json.loads((data / "plan.json").read_text())["options"]["respawn"] is True
    assert status(launch, "a")["manager"] == manager
    assert launch("b", "start", f"--data-dir={data}", "--fresh").returncode == 2


def test_stop_right_after_data_directory_is_moved_loses_nothing(launch, tmp_path):
    launch("a", "start", "--nodes=2", "--rep=2", "--shards=8", "--secure")
    data = tmp_path / "a/data"
    secret = (data / "secret").read_bytes()
    with Client(status(launch, "a")["manager"]["endpoint"], secret=data / "secret") as kv:
        kv.mput(DATA)
    os.rename(data, tmp_path / "gone")
    call(RunDir(tmp_path / "a"), {"do": "stop"}, until_gone=True, timeout_s=60)
    for name in ("server1", "server2"):
        assert "cannot write the WAL" in (tmp_path / "a" / f"{name}.log").read_text()
    shutil.rmtree(data, ignore_errors=True)  # the launcher has written its own files again
    os.rename(tmp_path / "gone", data)
    with LocalCluster(data_dir=data) as cluster, cluster.client() as kv:
        assert kv.mget(list(DATA)) == list(DATA.values())
        assert (len(cluster.status()["nodes"]), cluster.status().get("warnings")) == (2, None)
        assert cluster.secret == str(data / "secret")
    assert (data / "secret").read_bytes() == secret


def test_stop_fails_if_a_node_cannot_save_its_data(launch, tmp_path):
    launch("a", "start", "--nodes=2", "--rep=1", "--shards=4")
    launch("a", "kill", "server1", "--signal=STOP")
    shutil.rmtree(tmp_path / "a/data/server1")
    (tmp_path / "a/data/server1").touch()
    stopped = launch("a", "stop")
    assert (stopped.returncode, "server1" in stopped.stderr, "server2" in stopped.stderr) == (3, True, False)


def test_cluster_with_only_stale_copies_starts_so_that_they_can_be_adopted(launch, tmp_path):
    assert launch("a", "start", "--nodes=2", "--rep=2", "--shards=4").returncode == 0
    with client(launch, "a") as kv:
        kv.mput(DATA)
        assert launch("a", "kill", "server1").returncode == 0
        kv.put("later", 1)
    assert launch("a", "stop").returncode == 0
    shutil.rmtree(tmp_path / "a/data/server2")
    assert launch("a", "start").returncode == 3  # it keeps running, but does not serve every shard
    succeed("admin", "adopt-shards", "--all-lost", "--yes", ZKV_RUN_DIR=str(tmp_path / "a"))
    with client(launch, "a") as kv:
        assert {key: kv.get(key) for key in kv.keys("")} == DATA
