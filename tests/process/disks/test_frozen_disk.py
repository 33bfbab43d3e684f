"""A disk that hangs under the nodes, the manager and their logs delays only writes."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.process.support import STEADY, WAIT_S, eventually

pytestmark = [pytest.mark.process, pytest.mark.slow]


@contextmanager
def frozen(disk):
    """Block every write to the test's own file system."""
    if not shutil.which("fsfreeze"):
        pytest.skip("fsfreeze is not installed")
    assert disk.path.is_mount()
    try:
        subprocess.run(["fsfreeze", "--freeze", disk.path], check=True)
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk.path], check=True)


@pytest.mark.every_commit
def test_new_clients_read_and_get_the_status_while_the_shared_disk_is_frozen(mount, local_cluster):
    disk = mount(1024, kind="ext4")
    cluster = local_cluster(**STEADY, nodes=3, shards=10, data_dir=disk.path / "data", run_dir=disk.path / "run")

    def stalled():
        return {stall["node"] for stall in cluster.health()["stalls"]}

    def with_stall_events():
        return {event["node"] for event in cluster.events() if event["kind"] == "stall"}

    with cluster.client(timeout_s=4 * WAIT_S) as writer, ThreadPoolExecutor(1) as pool:
        writer.put("old", 1)
        with frozen(disk):
            write = pool.submit(writer.put, "new", 2)
            eventually(lambda: "manager" in stalled(), "the manager reports its own disk")
            with cluster.client(timeout_s=WAIT_S) as reader:
                assert reader.get("old") == 1
            assert "manager" not in with_stall_events()
            assert not write.done()
        write.result()
        assert writer.get("new") == 2
    eventually(lambda: "manager" in with_stall_events(), "the events are stored")
    cluster.close()
