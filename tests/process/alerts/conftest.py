"""Fixtures for the tests of the alert rules."""

import os

import pytest

from tests.process.support import NO_FAILOVER
from tests.support.alerts import Alerts
from tests.support.services import missing

STAND_INS = """
import os, sys, time

def has(fault):
    return os.path.exists(os.path.join(os.path.dirname(__file__), fault))

if "zkv.cli.node" in sys.orig_argv:
    import zkv
    if has("other_version"):
        zkv.__version__ += ".1"
    from zkv.runtime.wal.writer import WalWriter

    def fdatasync(fd, sync=os.fdatasync):
        while has("hung_disk"):
            time.sleep(0.05)
        time.sleep(0.25 * has("slow_disk"))
        if has("failed_disk"):
            raise OSError(5, "Input/output error")
        sync(fd)

    def records(self, read=WalWriter.records):
        for record in read(self):
            yield record
            time.sleep(0.2 * has("slow_replay"))

    os.fdatasync, WalWriter.records = fdatasync, records
    WalWriter.free_bytes = lambda self: 2**20 if has("full_disk") else 2**40

if "zkv.cli.manager" in sys.orig_argv:
    from zkv.core.manager.admin import backup_reports
    from zkv.core.manager.quotas import allocator
    backup_reports.MIN_GRACE_S, allocator.REFUSED_MS = 4, 3000
    time.time_ns = lambda real=time.time_ns: real() - 7200 * 10**9 * has("wrong_date")
"""
"""A `sitecustomize` with faulty disks and a wrong date on demand, which also shortens two timers of the manager."""


@pytest.fixture(autouse=True)
def faults(tmp_path, monkeypatch):
    """The directory in which a file turns on the fault of its name. Skips the test if Prometheus is missing."""
    if lack := missing("promtool") or missing("prometheus"):
        pytest.skip(lack)
    (directory := tmp_path / "faults").mkdir()
    (directory / "sitecustomize.py").write_text(STAND_INS)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
    return directory


@pytest.fixture
def watched(local_cluster):
    """Makes a cluster and its `Alerts`."""

    def make(*arguments, **options):
        cluster = local_cluster(*arguments, **{"shards": 4, "web": True} | NO_FAILOVER | options)
        return cluster, Alerts(cluster.dashboard, 'zkv_thin_shards{node="server1"}')

    return make
