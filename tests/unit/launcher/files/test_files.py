"""The launcher's files: versions, copies, background writes, and the options that the next start inherits."""

import errno
import json
import shutil
import subprocess
import sys
import tempfile
import threading
from types import SimpleNamespace

import pytest

from zkv.cli.commands.remote_options import build_remote
from zkv.errors import LaunchError, ManagerUnreachable, SettingError
from zkv.launcher.files import disk_writer
from zkv.launcher.files.datadir import previous_cluster, spec_files
from zkv.launcher.files.disk_writer import Content, FileWriter, full_disk
from zkv.launcher.files.resume import Options, resume
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.nodes import Nodes
from zkv.launcher.remote.agent import _running_in
from zkv.launcher.remote.data_locations import DataLocations
from zkv.launcher.spec import Autoscale, ClusterSpec, NodeTraits, Remote
from zkv.runtime.client.discovery import find_manager
from zkv.runtime.files.origin import is_copied, origin_of
from zkv.runtime.partition_file import PartitionTable
from zkv.runtime.system import start_time_of

ENCODINGS = pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])


def store(run_dir, **fields):
    """Write the spec of a cluster with one node, and return its data directory."""
    data = run_dir / "data"
    (data / "server1").mkdir(parents=True)
    (data / "server1/00000001.wal").touch()
    spec = ClusterSpec(run_dir=str(run_dir), nodes=1, replicas=1, data_dir=str(data), **fields)
    for path, content in spec_files(spec, {"server1": NodeTraits("rack")}, formed=True).items():
        path.write_bytes(content.data)
    return data


def resave(file, encoding):
    file.write_text(json.dumps(json.loads(file.read_text()), indent=2), encoding=encoding, newline="\r\n")


@ENCODINGS
def test_spec_and_locations_saved_by_an_editor_are_read_unchanged(tmp_path, encoding):
    data = store(tmp_path, respawn=True)
    DataLocations(Remote("slurm"), hosts={"server1": "alpha"}).write(data)
    before = previous_cluster(str(data)), DataLocations.read(data)
    resave(data / "plan.json", encoding)
    resave(data / "places.json", encoding)
    assert (previous_cluster(str(data)), DataLocations.read(data)) == before
    assert before[0]["options"]["respawn"] is True


def test_locations_without_version_are_read(tmp_path):
    old = {"remote": ["slurm", "", "", "/shared", []], "name": "abcd", "hosts": {"server1": "alpha"}, "retired": []}
    (tmp_path / "places.json").write_text(json.dumps(old))
    assert DataLocations.read(tmp_path).directory == "/shared/abcd"


@pytest.mark.parametrize(
    ("name", "content", "read"),
    [
        ("plan.json", '{"version": 99}', lambda path: previous_cluster(str(path))),
        ("places.json", '{"version": 99}', DataLocations.read),
        ("cuts.json", '{"version": 99}', lambda path: PartitionTable.read(path / "cuts.json")),
        ("processes.json", '[{"version": 99}]', _running_in),
        ("cluster.json", '{"format": 99}', lambda path: RunDir(path).acquire()),
    ],
)
def test_newer_version_is_refused_by_name_and_kept(tmp_path, name, content, read):
    (tmp_path / name).write_text(content)
    with pytest.raises((SettingError, LaunchError), match=f"{name}.* 99"):
        read(tmp_path)
    assert (tmp_path / name).read_text() == content


def test_is_copied_tells_copy_from_rename_and_restore_in_place(tmp_path):
    a, b, c = (tmp_path / name for name in "abc")
    a.mkdir()
    origin = origin_of(a)
    b.mkdir()
    assert (is_copied(origin, a), is_copied(origin, b)) == (False, True)
    a.rename(c)
    assert (is_copied(origin, c), is_copied(origin, b)) == (False, True)
    b.rename(a)
    assert not is_copied(origin, a)


def test_previous_cluster_relocates_paths_in_copied_run_directory(tmp_path):
    a, b = tmp_path / "a", tmp_path / "b"
    store(a, secure=True, secret=str(a / "own.secret"), shard_map=str(a / "data/map.json"))
    (a / "own.secret").touch()
    (a / "data/map.json").touch()
    shutil.copytree(a, b)
    previous = previous_cluster(str(b / "data"))
    assert (previous["secret"], previous["options"]["shard_map"]) == (str(b / "own.secret"), str(b / "data/map.json"))


@pytest.mark.parametrize("has_origin", [True, False])
def test_find_manager_ignores_copied_record_of_ssh_cluster(tmp_path, monkeypatch, has_origin):
    a, b = tmp_path / "a", tmp_path / "b"
    a.mkdir()
    record = {"on": "ssh:/hosts", "data_dir": str(a / "ssh"), "manager": {"endpoint": "tcp://127.0.0.1:1"}}
    RunDir(a).write(record | ({"origin": origin_of(a)} if has_origin else {}))
    shutil.copytree(a, b)
    monkeypatch.delenv("ZKV_MANAGER", raising=False)
    monkeypatch.setenv("ZKV_RUN_DIR", str(a))
    assert find_manager() == "tcp://127.0.0.1:1"
    monkeypatch.setenv("ZKV_RUN_DIR", str(b))
    with pytest.raises(ManagerUnreachable):
        find_manager()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_agent_adopts_recorded_process_only_in_its_own_directory(tmp_path):
    a, b = tmp_path / "a", tmp_path / "b"
    a.mkdir()
    command = [sys.executable, "-c", "print(flush=True); input()", "zkv.cli.node"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=a) as node:
        assert node.stdout.readline()  # `Popen` can return while /proc still shows an empty command line
        record = {"name": "server1", "pid": node.pid, "start_time": start_time_of(node.pid)}
        (a / "processes.json").write_text(json.dumps([record]))
        shutil.copytree(a, b)
        assert [process.name for process in _running_in(a)] == ["server1"]
        assert _running_in(b) == []
        node.kill()


@pytest.mark.extended
def test_resume_keeps_autoscale_and_web_until_they_are_turned_off(tmp_path):
    pytest.importorskip("nicegui")
    data = str(store(tmp_path, autoscale=Autoscale(1, 4, 2.0), web=["--allow-changes"]))
    kept = resume(Options(), previous_cluster(data), data, 0).fields
    assert (kept["autoscale"], kept["web"]) == (Autoscale(1, 4, 2.0), ["--allow-changes"])
    assert ClusterSpec(run_dir="/run", nodes=5, replicas=1, **kept).nodes == 5
    off = resume(Options(autoscale=False, web=False), previous_cluster(data), data, 0).fields
    assert (off["autoscale"], off["web"]) == (None, None)


def test_resume_keeps_the_gateway_until_it_is_turned_off_but_not_its_port_in_a_copy(tmp_path):
    data = str(store(tmp_path, gateway=True, gateway_port=7000))

    def resumed(previous=None, **given):
        fields = resume(Options(**given), previous or previous_cluster(data), data, 0).fields
        spec = ClusterSpec(run_dir="/run", nodes=1, replicas=1, **fields)
        return spec.gateway, spec.gateway_port

    assert resumed() == resumed(gateway=True) == (True, 7000)
    assert resumed(gateway_port=7001) == (True, 7001)
    assert resumed(gateway=False) == (False, None)
    assert resumed(previous_cluster(data) | {"is_copy": True}) == (True, 0)


def test_resume_keeps_the_namespace_of_the_gateway_even_while_that_is_off(tmp_path):
    data = str(store(tmp_path, gateway=False, gateway_namespace="{redis}"))
    off, on = (resume(Options(gateway=gateway), previous_cluster(data), data, 0) for gateway in (None, True))
    assert (off.fields.get("gateway"), off.fields["gateway_namespace"], off.kept) == (None, "{redis}", [])
    assert (on.fields["gateway_namespace"], on.kept, on.notes) == ("{redis}", ["--gateway-namespace '{redis}'"], [])


def test_resume_keeps_the_hold_mode_until_another_is_given(tmp_path):
    data = str(store(tmp_path, gateway=True, gateway_hold="always"))
    kept, changed = (resume(Options(gateway_hold=mode), previous_cluster(data), data, 0) for mode in (None, "never"))
    assert (kept.fields["gateway_hold"], kept.kept) == ("always", ["--gateway", "--gateway-hold always"])
    assert (changed.fields["gateway_hold"], changed.kept) == ("never", [])


@pytest.mark.parametrize(("had_gateway", "name", "notes"), [(True, "{a}", 1), (True, "redis", 0), (False, "{a}", 0)])
def test_resume_notes_that_keys_stay_in_the_gateways_earlier_namespace(tmp_path, had_gateway, name, notes):
    data = str(store(tmp_path, gateway=had_gateway))
    resumed = resume(Options(gateway_namespace=name), previous_cluster(data), data, 0)
    assert (resumed.fields["gateway"], resumed.fields["gateway_namespace"], len(resumed.notes)) == (True, name, notes)


def test_resume_refuses_missing_shard_map_only_without_manager_state(tmp_path):
    data = store(tmp_path, shard_map=str(tmp_path / "gone.json"))
    with pytest.raises(SettingError, match="--no-shard-map"):
        resume(Options(), previous_cluster(str(data)), str(data), 0)
    (data / "manager").mkdir()
    (data / "manager/manager.sqlite").touch()
    assert resume(Options(), previous_cluster(str(data)), str(data), 0).fields["shard_map"] == str(
        tmp_path / "gone.json"
    )


def test_remote_of_keeps_each_slurm_option_that_is_not_given():
    former = Remote("slurm", "/bin/python", "", "/shared", ["--account=x", "--cpus-per-task=2", "--mem=1G", "--time=5"])
    given = dict.fromkeys(("state", "python", "options", "cpus", "partition")) | {
        "on": "slurm",
        "mem": "8G",
        "time": "",
    }
    assert build_remote(given, None, None, former) == former._replace(
        options=["--account=x", "--cpus-per-task=2", "--mem=8G"]
    )


def test_file_writer_update_returns_while_disk_blocks_and_retries_after_failure(tmp_path, monkeypatch):
    release, write = threading.Event(), disk_writer.write_atomically

    def blocked(*arguments, **options):
        release.wait(30)
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(disk_writer, "write_atomically", blocked)
    writer, files = FileWriter(), {tmp_path / "plan.json": Content(b"1")}
    writer.update(files)
    assert writer.failures == {}
    release.set()
    writer.flush()
    assert writer.failures == {tmp_path / "plan.json": "full"}
    monkeypatch.setattr(disk_writer, "write_atomically", write)
    writer.update(files)
    writer.close()
    assert (writer.failures, (tmp_path / "plan.json").read_bytes()) == ({}, b"1")


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_full_disk_names_directory_only_if_write_fails_for_lack_of_space(tmp_path, monkeypatch):
    assert full_disk(None, str(tmp_path), str(tmp_path / "missing")) == ""
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda dir: open("/dev/full", "wb"))  # noqa: SIM115
    assert str(tmp_path) in full_disk(str(tmp_path))


def test_add_of_several_nodes_reports_those_that_started_despite_a_failure():
    def start(name, traits):
        if name == "server4":
            raise LaunchError("no more processes")
        return SimpleNamespace(name=name, pid=1, up=True, endpoint=None, boot_id=1, exit_status=None)

    nodes = Nodes(
        ClusterSpec(run_dir="/run", nodes=1, replicas=1), start=start, call_later=None, announce=lambda *_: None
    )
    replies = []
    reply = SimpleNamespace(error=lambda message, nodes: replies.append([node["name"] for node in nodes]))
    nodes.reply_when_ready(reply, nodes.add(2))
    first, second = nodes.children()
    nodes.on_exit(first, "exited with status 1")
    assert replies == []
    nodes.on_ready(second)
    assert replies == [["server2"]]
    with pytest.raises(LaunchError) as failed:
        nodes.add(2)
    assert [node["name"] for node in failed.value.nodes] == ["server3"]


def test_plan_with_the_removed_mode_of_holding_gets_the_default(tmp_path):
    data = store(tmp_path, gateway=True, gateway_hold="never")
    plan = data / "plan.json"
    plan.write_text(plan.read_text().replace('"never"', '"auto"'))
    resumed = resume(Options(), previous_cluster(str(data)), str(data), 0)
    assert (resumed.fields.get("gateway_hold"), resumed.kept) == (None, ["--gateway"])
