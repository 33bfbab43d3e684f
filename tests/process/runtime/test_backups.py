"""Real clusters: restoring file copies, `verify` and `recover`."""

from __future__ import annotations

import json
import os
import shutil
import socket

import pytest
from click.testing import CliRunner

from tests.process.support import BRIEFLY_STEADY, eventually, run, succeed
from tests.support.wording import check_wording
from zkv import LaunchError, LocalCluster
from zkv.cli.commands.datadir import recover, verify
from zkv.runtime.wal import node_directory
from zkv.runtime.wal.segments import read_extent

DATA = {f"key{number}": number for number in range(200)}


def command(which, path, *options):
    result = CliRunner().invoke(which, [str(path), "--json", *options], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout)


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    """Create a dump, the stopped cluster `live`, and a hot copy whose two nodes were copied 1,000 writes apart."""
    top = tmp_path_factory.mktemp("backup")
    with LocalCluster(2, 2, shards=8, data_dir=top / "live", **BRIEFLY_STEADY) as cluster, cluster.client() as kv:
        kv.mput(DATA)
        succeed("admin", "dump", str(top / "dump.zkv"), "--manager", cluster.manager)
        shutil.copytree(top / "live", top / "data", ignore=shutil.ignore_patterns("server2"))
        kv.mput({f"later{number}": number for number in range(1000)})
        shutil.copytree(top / "live/server2", top / "data/server2")
        kv.put("last", 1)
    for name in ("server1", "server2"):
        (top / "data" / name / "extent").write_bytes(
            read_extent(top / "live" / name)._replace(is_closed=False).packed()
        )
    return top


@pytest.fixture
def copy(backup, tmp_path):
    return shutil.copytree(backup / "live", tmp_path / "data")


@pytest.fixture
def hot_copy(backup, tmp_path):
    return shutil.copytree(backup / "data", tmp_path / "data")


def corrupt(node, key):
    file = max(node.glob("*.wal"))
    file.write_bytes(file.read_bytes().replace(key, key.upper()))


def test_hot_copy_with_torn_manager_state_is_restored_once_it_is_accepted(hot_copy) -> None:
    for file in hot_copy.glob("manager/manager.sqlite*"):
        os.truncate(file, file.stat().st_size // 2)
    status, result = command(verify, hot_copy.parent)
    assert (status, result["kind"], result["complete"], result["keys"]) == (1, "cluster", False, 1200)
    assert CliRunner().invoke(recover, [str(hot_copy)]).exit_code == 2
    with pytest.raises(LaunchError, match="zkv admin recover"):
        LocalCluster(data_dir=hot_copy, restore=True)
    assert command(recover, hot_copy, "--yes")[0] == 0
    with LocalCluster(data_dir=hot_copy) as cluster, cluster.client() as kv:
        assert kv.mget([*DATA, "later999"]) == [*DATA.values(), 999]


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_recovered_node_with_a_gap_loses_to_a_complete_node_that_is_behind(hot_copy) -> None:
    corrupt(hot_copy / "server2", b"key17")
    status, result = command(recover, hot_copy, "--yes")
    assert (status, result["complete"], result["keys"]) == (0, True, 200)
    with LocalCluster(data_dir=hot_copy) as cluster, cluster.client() as kv:
        assert kv.mget(list(DATA)) == list(DATA.values())
        eventually(lambda: not node_directory.inspect(hot_copy / "server2").is_incomplete, "the node is complete again")


def cut_at_a_page(node):
    file = max(node.glob("*.wal"))
    os.truncate(file, (file.stat().st_size - 1) // 4096 * 4096)


FLAWS = {
    "truncated": cut_at_a_page,
    "no extent": lambda node: (node / "extent").unlink(),
    "running": lambda node: (node / "extent").write_bytes(read_extent(node)._replace(is_closed=False).packed()),
}


@pytest.mark.parametrize("flaw", FLAWS)
def test_copy_with_one_flawed_node_is_refused_and_left_unchanged(copy, flaw) -> None:
    node = copy / "server2"
    FLAWS[flaw](node)
    segments = {file: file.read_bytes() for file in node.glob("*.wal")}
    assert command(verify, copy)[0] == 1
    with pytest.raises(LaunchError, match="zkv admin recover"):
        LocalCluster(data_dir=copy, restore=True)
    assert node_directory.is_copy(copy / "server1")

    (node / "lock").unlink()  # a node takes a directory without that file for a backup
    with socket.create_server(("127.0.0.1", 0)) as silent:
        manager = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        refused = run("node", "--name=server2", f"--data-dir={node}", f"--manager={manager}")
    assert (refused.returncode, "zkv admin recover" in refused.stderr) == (2, True)
    assert {file: file.read_bytes() for file in node.glob("*.wal")} == segments


def shorten(file):
    os.truncate(file, (file.stat().st_size - 3) | 1)


INTERRUPTIONS = {
    "no extent": lambda node: (node / "extent").unlink(),
    "empty extent": lambda node: os.truncate(node / "extent", 0),
    "no format": lambda node: (node / "format").unlink(),
    "no segments": lambda node: [file.unlink() for file in list(node.glob("*.wal"))],
    "short segment": lambda node: shorten(max(node.glob("*.wal"))),
    "empty segment": lambda node: os.truncate(max(node.glob("*.wal")), 0),
    "empty next segment": lambda node: (
        (node / "extent").write_bytes((extent := read_extent(node))._replace(last=extent.last + 1).packed()),
        (node / f"{extent.last + 1:08}.wal").touch(),
    ),
}


@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_verify_rejects_a_copy_that_was_cut_short(copy, name) -> None:
    for node, is_complete in (copy / "server1", True), (copy / "server2", False):
        INTERRUPTIONS[name](node)
        status, result = command(verify, copy)
        assert (command(verify, node)[0], status, result["complete"]) == (1, 1, is_complete)


def test_verify_accepts_a_directory_without_a_wal_only_if_its_node_has_no_shards(copy) -> None:
    drained = shutil.copytree(copy / "server1", copy / "server3", ignore=shutil.ignore_patterns("*.wal", "extent"))
    assert command(verify, copy)[0] == 0
    shutil.rmtree(copy / "server1")
    drained.rename(copy / "server1")
    assert command(verify, copy)[0] == 1


def test_verify_lists_shards_without_a_complete_copy(copy) -> None:
    shutil.rmtree(copy / "server1")
    corrupt(copy / "server2", b"key17")
    status, result = command(verify, copy)
    assert (status, result["complete"], result["missing_shards"]) == (1, False, list(range(8)))
    status, result = command(recover, copy, "--yes")
    assert (status, result["missing_shards"], result["incomplete_shards"]) == (0, [], list(range(8)))


@pytest.mark.parametrize("content", [b"zkv users 1\ndamaged", b"zkv users 2\n"])
def test_verify_and_recover_report_a_table_of_users_that_stops_its_node(copy, content) -> None:
    users = copy / "server1" / "users"
    users.write_bytes(content)
    for check in (verify, recover):
        status, result = command(check, copy)
        assert (status, result["complete"], result["keys"]) == (1, True, 1201)
        assert [str(users) in fault for fault in result["faults"]] == [True]
    assert users.read_bytes() == content


def test_verify_accepts_a_dump_and_rejects_a_truncated_one(backup, tmp_path) -> None:
    status, result = command(verify, backup / "dump.zkv")
    assert (status, result["kind"], result["keys"]) == (0, "dump", 200)
    (tmp_path / "short.zkv").write_bytes((backup / "dump.zkv").read_bytes()[:-1])
    status, result = command(verify, tmp_path / "short.zkv")
    assert (status, result["ok"]) == (1, False)


def test_verify_on_a_tar_archive_says_to_unpack_it(backup, tmp_path) -> None:
    status, result = command(verify, shutil.make_archive(tmp_path / "backup", "tar", backup / "data"))
    assert status == 1
    check_wording(result["faults"][0])


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_recovered_only_copy_is_served_only_after_an_adoption(tmp_path) -> None:
    with LocalCluster(1, shards=4, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput(DATA)
    corrupt(tmp_path / "server1", b"key17")
    assert command(recover, tmp_path)[0] == 0
    with LocalCluster(data_dir=tmp_path, allow_lost_shards=True) as cluster, cluster.client(timeout_s=20) as kv:
        assert cluster.health()["lost_shards"] == 4
        succeed("admin", "adopt-shards", "--all-lost", "--yes", "--manager", cluster.manager)
        kv.put("later", 1)


def test_start_warning_that_is_an_error_stops_the_cluster(tmp_path) -> None:
    with LocalCluster(1, shards=4, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput(DATA)
    corrupt(tmp_path / "server1", b"key17")
    assert command(recover, tmp_path)[0] == 0
    with pytest.raises(RuntimeWarning) as raised:  # its traceback keeps the cluster from being collected
        LocalCluster(data_dir=tmp_path, allow_lost_shards=True)
    node_directory.check_unused(tmp_path / "server1")
    assert raised.traceback
