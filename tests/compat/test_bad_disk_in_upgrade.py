"""A disk fails or hangs while some processes of a cluster still run the last release (SAFETY 70)."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.compat import releases
from tests.compat.support import WAIT_S, cli_json, command_line, server
from tests.process.support import eventually
from tests.support.wal_node import replayed
from zkv import Client
from zkv.runtime.parent_process import EXIT_DISK

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(not releases.is_available(releases.LAST), reason="needs git history"),
    pytest.mark.skipif(sys.platform != "linux", reason="the stand-in for the disk reads /proc"),
]

BAD_DISK = """
import os, time

def fdatasync(fd, sync=os.fdatasync):
    if "/server1/" in os.readlink("/proc/self/fd/%d" % fd):
        while os.path.exists({hung!r}):
            time.sleep(0.05)
        if os.path.exists({failing!r}):
            raise OSError(5, "Input/output error")
    sync(fd)

os.fdatasync = fdatasync
"""
ITEMS = {f"key{number}": number for number in range(40)}


class Cluster:
    """A manager and three nodes, each of which runs either release."""

    def __init__(self, path, stack, monkeypatch, old):
        self._path = path
        self._stack = stack
        (path / "sitecustomize.py").write_text(BAD_DISK.format(hung=str(path / "hung"), failing=str(path / "failing")))
        settings = "--bind=tcp://127.0.0.1:0", "--nodes=3", "--replicas=3", "--shards=4", "--founding"
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", self._module_path(is_old=old == "manager"))
            self.manager = stack.enter_context(server("manager", *settings, "--state-dir", path / "manager"))
        self.nodes = {name: self.start(name, is_old=name == old) for name in ("server1", "server2", "server3")}
        self.wait_healthy()

    def _module_path(self, *, is_old):
        return os.pathsep.join(map(str, (self._path, releases.source_of(releases.LAST) if is_old else releases.ROOT)))

    def start(self, name, *, is_old=False):
        line = command_line("node", "--name", name, "--manager", self.manager, "--data-dir", self._path / name)
        env = os.environ | {"PYTHONPATH": self._module_path(is_old=is_old)}
        process = self._stack.enter_context(subprocess.Popen(line, env=env, stderr=subprocess.DEVNULL))
        self._stack.callback(process.kill)
        return process

    def status(self):
        return cli_json("admin", "status", f"--manager={self.manager}")[0]

    def wait_healthy(self):
        eventually(lambda: self.status()["health"] == "healthy", "the cluster is healthy")

    def check_that_server1_gets_all_data(self):
        node = self.start("server1")
        eventually(lambda: not (self._path / "server1" / "incomplete").exists(), "the WAL has no mark")
        eventually(lambda: self.shards_of("server1") == 4, "the node has its shards")
        self.wait_healthy()
        node.kill()
        node.wait()
        assert sum(map(len, replayed(self._path / "server1"))) == len(ITEMS)

    def shards_of(self, name):
        nodes = (node for node in self.status()["nodes"] if node["name"] == name and node["state"] == "up")
        return sum(node["primaries"] + node["backups"] for node in nodes)


@pytest.fixture
def start(tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield lambda old: Cluster(tmp_path, stack, monkeypatch, old)


def test_old_node_whose_disk_has_failed_is_suspended_and_then_upgraded(start, tmp_path):
    cluster = start(old="server1")
    (tmp_path / "failing").touch()
    with Client(cluster.manager, WAIT_S) as kv:
        kv.mput(ITEMS)
    eventually(lambda: not cluster.shards_of("server1"), "the node has left its shards")
    assert cluster.nodes["server1"].poll() is None
    cluster.nodes["server1"].kill()
    cluster.nodes["server1"].wait()
    assert (tmp_path / "server1" / "incomplete").exists()
    (tmp_path / "failing").unlink()
    cluster.check_that_server1_gets_all_data()


def test_node_whose_hung_disk_an_old_manager_gives_up_exits_and_returns(start, tmp_path):
    cluster = start(old="manager")
    (tmp_path / "hung").touch()
    try:
        with Client(cluster.manager, WAIT_S) as kv:
            kv.mput(ITEMS)
    finally:
        (tmp_path / "hung").unlink()
    assert cluster.nodes["server1"].wait(WAIT_S) == EXIT_DISK
    cluster.check_that_server1_gets_all_data()
