"""A node exits after an error of its disk, and its launcher brings it back once the disk works (SAFETY 70)."""

import errno
import os
import re
import shutil
import sys
from contextlib import suppress

import pytest

from tests.process.support import STEADY, eventually
from tests.support.wal_node import replayed
from zkv import LocalCluster, ZkvError

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="the stand-in for the disk reads /proc"),
]

FAILING_DISK = """
import os

def failing(call):
    def check_and_call(fd):
        if os.path.exists({flag!r}) and os.readlink("/proc/self/fd/%d" % fd).startswith({directory!r}):
            raise OSError({code}, os.strerror({code}))
        return call(fd)
    return check_and_call

os.fsync = failing(os.fsync)
os.fdatasync = failing(os.fdatasync)
"""
FAILING_CLOSE = """
import errno, sys

if "zkv.cli.node" in sys.orig_argv:
    from zkv.runtime.wal.extent_file import ExtentFile

    def record(self, extent, original=ExtentFile.record):
        if extent.is_closed:
            raise OSError(errno.EIO, "the last write has failed")
        original(self, extent)

    ExtentFile.record = record
"""
ITEMS = {f"key{number}": number for number in range(20)}


def prepare_disk(tmp_path, monkeypatch, code):
    """Return the file during whose existence the syncs of server1 fail."""
    flag = tmp_path / "failing"
    hook = FAILING_DISK.format(flag=str(flag), directory=str(tmp_path / "data" / "server1"), code=code)
    (tmp_path / "sitecustomize.py").write_text(hook)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return flag


def pauses_s(cluster):
    """Return how long the launcher has waited before each new start of server1."""
    log = (cluster.run_dir / "launcher.log").read_text()
    return [float(pause or 0) for pause in re.findall(r"status 74; replacing it (?:now|in ([\d.]+) s)", log)]


@pytest.mark.every_commit
def test_rule_70_other_replicas_continue_and_the_node_returns_after_growing_pauses(tmp_path, monkeypatch):
    flag = prepare_disk(tmp_path, monkeypatch, errno.EIO)
    with LocalCluster(nodes=3, shards=4, data_dir=tmp_path / "data", **STEADY) as cluster, cluster.client() as kv:
        flag.touch()
        kv.mput(ITEMS, timeout_s=50)
        eventually(lambda: max(pauses_s(cluster), default=0) >= 1, "several starts have failed")
        assert kv.mget(list(ITEMS)) == list(ITEMS.values())
        flag.unlink()
        cluster.wait_healthy(60)
    assert sum(map(len, replayed(tmp_path / "data" / "server1"))) == len(ITEMS)


@pytest.mark.parametrize("durability", ["disk", "process"])
def test_lone_node_returns_with_its_data_after_a_sync_has_met_a_quota(tmp_path, monkeypatch, durability):
    flag = prepare_disk(tmp_path, monkeypatch, errno.EDQUOT)
    options = {"shards": 4, "data_dir": tmp_path / "data", "durability": durability, **STEADY}
    with LocalCluster(nodes=1, **options) as cluster, cluster.client() as kv:
        kv.mput(ITEMS)
        flag.touch()
        with suppress(ZkvError):  # with the durability "process", it is acknowledged before its sync
            kv.put("during", 1, timeout_s=2)
        eventually(lambda: pauses_s(cluster), "the node has exited")
        flag.unlink()
        cluster.wait_healthy(60)
        assert kv.mget(list(ITEMS), timeout_s=50) == list(ITEMS.values())
        kv.put("later", 1)


def test_node_whose_directory_is_deleted_is_filled_again_by_the_others(tmp_path):
    node = tmp_path / "data" / "server1"
    with LocalCluster(nodes=3, shards=4, data_dir=tmp_path / "data", **STEADY) as cluster, cluster.client() as kv:
        kv.mput(ITEMS)
        shutil.rmtree(node.rename(tmp_path / "deleted"), ignore_errors=True)
        eventually(lambda: pauses_s(cluster) and node.exists(), "the node has started again")
        cluster.wait_healthy(60)
    assert sum(map(len, replayed(node))) == len(ITEMS)


def test_close_warns_of_a_node_whose_last_write_fails(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(FAILING_CLOSE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cluster = LocalCluster(nodes=1, shards=4, data_dir=tmp_path / "data")
    with pytest.warns(RuntimeWarning, match="server1: the last write has failed") as caught:
        cluster.close()
    assert [warning.filename for warning in caught] == [__file__]
