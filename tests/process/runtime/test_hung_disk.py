"""A disk that hangs delays only writes and is reported, and its node is suspended (SAFETY 34, 70)."""

import os
import sys
from contextlib import suppress

import pytest

from tests.process.support import STEADY, eventually
from tests.support.wal_node import replayed
from zkv import LocalCluster, ZkvError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the stand-in for the disk reads /proc")

HUNG_DISK = """
import os, time

def hanging(call):
    def wait_and_call(fd, *arguments):
        while os.path.exists({flag!r}) and os.readlink("/proc/self/fd/%d" % fd).startswith({directory!r}):
            time.sleep(0.05)
        return call(fd, *arguments)
    return wait_and_call

for name in {calls!r}:
    setattr(os, name, hanging(getattr(os, name)))
"""
ALL_CALLS = ("write", "fsync", "fdatasync", "posix_fallocate")


def prepare_disk(tmp_path, monkeypatch, directory, calls):
    """Return the file during whose existence these calls hang on the paths that start with `directory`."""
    flag = tmp_path / "hung"
    (tmp_path / "sitecustomize.py").write_text(HUNG_DISK.format(flag=str(flag), directory=str(directory), calls=calls))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return flag


@pytest.mark.parametrize(("durability", "has_secret"), [("process", False), ("disk", True)])
def test_hung_sync_is_logged_and_reported_until_it_ends(tmp_path, monkeypatch, durability, has_secret):
    data = tmp_path / "data"
    flag = prepare_disk(tmp_path, monkeypatch, data / "server1", ["fdatasync"])
    options = {"shards": 2, "data_dir": data, "durability": durability, "secure": has_secret, **STEADY}
    with LocalCluster(nodes=1, **options) as cluster, cluster.client() as kv:
        log = cluster.run_dir / "server1.log"

        def causes():
            return [(stall["node"], stall["cause"]) for stall in cluster.health()["stalls"]]

        kv.put("before", 1)
        flag.touch()
        try:
            with suppress(ZkvError):
                kv.put("during", 2, timeout_s=0.5)
            eventually(lambda: causes() == [("server1", "sync")], "the status names the disk")
            assert cluster.health()["health"] != "healthy"
            assert "a sync hangs" in log.read_text()
        finally:
            flag.unlink()
        cluster.wait_healthy(60)
        eventually(lambda: "are fast again" in log.read_text(), "the end is logged")
        assert kv.get("before") == 1


def troubles(cluster):
    return {node["name"]: node["disk_trouble"] for node in cluster.health()["nodes"] if node["disk_trouble"]}


def test_reads_continue_while_every_call_on_a_shared_disk_hangs(tmp_path, monkeypatch):
    data = tmp_path / "data"
    flag = prepare_disk(tmp_path, monkeypatch, data / "server", ALL_CALLS)
    old = {f"old{number}": number for number in range(20)}
    with LocalCluster(nodes=3, shards=4, data_dir=data, **STEADY) as cluster, cluster.client() as kv:
        kv.mput(old)
        flag.touch()
        try:
            with pytest.raises(ZkvError):
                kv.put("during", 1, timeout_s=0.5)
            eventually(lambda: list(troubles(cluster).values()) == ["hung"] * 3, "all nodes report their disk")
            assert [kv.get(key) for key in old] == kv.mget(list(old)) == list(old.values())
            with pytest.raises(ZkvError):
                kv.get("during", timeout_s=0.5)
        finally:
            flag.unlink()
        cluster.wait_healthy(60)
        assert kv.get("during") == 1


def test_node_with_a_hung_disk_leaves_its_shards_and_is_backfilled_afterwards(tmp_path, monkeypatch):
    data = tmp_path / "data"
    flag = prepare_disk(tmp_path, monkeypatch, data / "server1", ALL_CALLS)
    items = {f"key{number}": number for number in range(20)}
    with LocalCluster(nodes=3, shards=4, data_dir=data, **STEADY) as cluster, cluster.client() as kv:
        kv.put("before", 1)
        flag.touch()
        try:
            kv.mput(items, timeout_s=50)
            assert troubles(cluster) == {"server1": "hung"}
        finally:
            flag.unlink()
        cluster.wait_healthy(60)
    assert sum(map(len, replayed(data / "server1"))) == len(items) + 1
