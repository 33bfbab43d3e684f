"""Syncs that really fail, on an ext4 image (SAFETY 34, 70)."""

import os
import subprocess

import pytest

from tests.compat.support import command_line, server
from tests.process.disks.support import MIB, shut_down
from tests.process.support import STEADY, WAIT_S, eventually
from zkv import Client, ZkvError
from zkv.runtime.parent_process import EXIT_DISK

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.every_commit]

IMAGE_MIB = 384


@pytest.fixture
def thin(mount):
    """Return an ext4 image, and the file system that holds it. If that is full, the image's unused blocks fail."""
    storage = mount(IMAGE_MIB + 16, "thin")
    disk = mount(IMAGE_MIB, "thin/disk", kind="ext4")
    disk.close()
    with disk.path.with_suffix(".image").open("r+b") as file:  # the writes of the journal are not to fail
        os.posix_fallocate(file.fileno(), 0, IMAGE_MIB * MIB)
    if subprocess.run(["fstrim", disk.path], capture_output=True, check=False).returncode:
        pytest.skip("fstrim does not work here")
    return disk, storage


def test_rule_34_lone_node_returns_after_a_failed_sync_and_serves_only_what_its_disk_has(thin, local_cluster, tmp_path):
    disk, storage = thin
    (disk.path / "node").mkdir()
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "server1").symlink_to(disk.path / "node")

    cluster = local_cluster(nodes=1, shards=4, data_dir=tmp_path / "data", **STEADY)
    with cluster, cluster.client(timeout_s=50) as kv:
        kv.put("before", 1)
        storage.fill()
        with pytest.raises(ZkvError):
            kv.put("during", os.urandom(2 * MIB), timeout_s=3)
        eventually(lambda: "status 74" in (cluster.run_dir / "launcher.log").read_text(), "the node has exited")
        storage.free()
        cluster.wait_healthy(60)
        kv.put("after", 2)
        served = kv.mget(["before", "during", "after"])
        assert served[::2] == [1, 2]
        cluster.kill("server1")  # a stop could rewrite the WAL

    unmount = ["umount", disk.path]  # this empties the page cache
    eventually(lambda: subprocess.run(unmount, check=False).returncode == 0, "all files are closed")
    subprocess.run(["mount", "-o", "loop", disk.path.with_suffix(".image"), disk.path], check=True)
    with local_cluster(data_dir=tmp_path / "data").client(timeout_s=50) as kv:
        assert kv.mget(["before", "during", "after"]) == served


def test_cluster_whose_only_disk_has_failed_returns_without_an_operator(thin, local_cluster):
    disk, storage = thin
    cluster = local_cluster(nodes=3, shards=4, data_dir=disk.path / "data", run_dir=disk.path / "run", **STEADY)
    with cluster, cluster.client(timeout_s=50) as kv:
        kv.put("before", 1)
        pids = {node["pid"] for node in cluster.status()["nodes"]}
        # A primary may exit before its backups have received a write, so each node gets one of its own.
        key_of_each_node = {kv.locate(f"during{number}"): f"during{number}" for number in range(100)}
        assert len(key_of_each_node) == len(pids)
        storage.fill()
        with pytest.raises(ZkvError):
            kv.mput(dict.fromkeys(key_of_each_node.values(), os.urandom(2 * MIB)), timeout_s=10)
        eventually(lambda: pids.isdisjoint(node["pid"] for node in cluster.status()["nodes"]), "all nodes have exited")
        storage.free()
        cluster.wait_healthy(100)
        kv.put("after", 2)
        assert kv.mget(["before", "after"]) == [1, 2]


def test_node_exits_with_its_status_although_its_log_is_on_the_broken_disk_too(mount, tmp_path):
    disk = mount(IMAGE_MIB, kind="ext4")
    disk.close()
    settings = "--bind=tcp://127.0.0.1:0", "--nodes=1", "--replicas=1", "--shards=4", "--founding"
    with server("manager", *settings, "--state-dir", tmp_path / "manager") as manager, Client(manager, WAIT_S) as kv:
        line = command_line("node", "--name=server1", "--manager", manager, "--data-dir", disk.path / "node")
        with (disk.path / "log").open("wb") as log, subprocess.Popen(line, stdout=log, stderr=log) as node:
            try:
                kv.put("before", 1)
                shut_down(disk.path)
                assert node.wait(WAIT_S) == EXIT_DISK
            finally:
                node.kill()
