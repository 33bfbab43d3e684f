"""The manager and the launcher keep working on a disk that another program has filled."""

import json
import subprocess
from contextlib import closing, contextmanager

import pytest

from tests.process.disks.support import MIB
from tests.process.support import NO_FAILOVER, WAIT_S, as_flags, command, environment, eventually, run
from zkv.runtime.manager.stores.interface import StoreUnavailable
from zkv.runtime.manager.stores.sqlite import RESERVE_BYTES, Sqlite

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.mark.every_commit
@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_store_writes_more_than_its_reserve_to_a_disk_that_stays_full(mount, kind):
    disk = mount(32, kind=kind)
    with closing(Sqlite(disk.path)) as store:
        for version in range(200):
            disk.fill()
            assert store.swap(version, {f"page{version % 10}": bytes([version]) * (RESERVE_BYTES // 64)})
        written = store.read()
    with closing(Sqlite(disk.path)) as store:
        assert store.read() == written


@pytest.mark.every_commit
def test_store_fails_beyond_its_reserve_and_refills_it_later(mount):
    disk = mount(32)
    with closing(Sqlite(disk.path)) as store:
        disk.fill()
        with pytest.raises(StoreUnavailable):
            store.swap(0, {"large": bytes(RESERVE_BYTES + MIB)})
        disk.free()
        assert store.swap(0, {"small": b"x"}) == 1
        disk.fill()
        assert store.swap(1, {"large": bytes(RESERVE_BYTES + MIB)}) == 2  # SQLite's WAL file has kept its size


def output_of(*arguments):
    done = run(*arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def health():
    done = run("admin", "status", "--json")
    return None if done.returncode else json.loads(done.stdout)["health"]


@contextmanager
def started(*flags):
    """Run `zkv start` during the block, and then `zkv stop`."""
    arguments = command("launch", "start", "--port=0", *flags)
    with subprocess.Popen(arguments, env=environment(), stdout=subprocess.PIPE) as launcher:
        try:
            assert any(b"tcp://" in line for line in launcher.stdout)
            yield
            output_of("launch", "stop")
            assert launcher.wait(WAIT_S) == 0
        finally:
            launcher.terminate()


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.every_commit), 5])
def test_commands_work_with_the_run_directory_on_a_full_disk(mount, nodes):
    disk = mount(300, "home")
    with started(f"--nodes={nodes}", *as_flags(NO_FAILOVER)):
        for key in ("first", "second", "kept"):
            output_of("client", "put", key, "value")
        disk.fill()
        eventually(lambda: health() == "degraded", "the status shows the full disk")
        output_of("client", "delete", "first")
        disk.fill()
    disk.fill()  # the other program also takes what the stop has freed
    with started():
        eventually(lambda: health() == "degraded", "the status shows the full disk")
        output_of("client", "delete", "second")
        assert [run("client", "get", key).returncode for key in ("first", "second", "kept")] == [1, 1, 0]
        disk.free()
        eventually(lambda: health() == "healthy", "the cluster is healthy")
        output_of("client", "put", "third", "value")
