"""A sync that hangs is logged while it hangs, and the status names its node, with every durability."""

import os
import sys
from contextlib import suppress

import pytest

from tests.process.support import STEADY, eventually
from zkv import LocalCluster, ZkvError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the stand-in for the disk reads /proc")

HUNG_DISK = """
import os, time

def fdatasync(fd, sync=os.fdatasync):
    while os.path.exists({flag!r}) and os.readlink("/proc/self/fd/%d" % fd).startswith({directory!r}):
        time.sleep(0.05)
    sync(fd)

os.fdatasync = fdatasync
"""


@pytest.mark.parametrize(("durability", "has_secret"), [("process", False), ("disk", True)])
def test_hung_sync_is_logged_and_reported_until_it_ends(tmp_path, monkeypatch, durability, has_secret):
    flag, data = tmp_path / "hung", tmp_path / "data"
    (tmp_path / "sitecustomize.py").write_text(HUNG_DISK.format(flag=str(flag), directory=str(data / "server1")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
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
