"""Writes that exceed a node's reserve, or the room that is left, ask before they take anything."""

import pytest

from tests.process.disks.support import MIB
from tests.process.support import NO_FAILOVER, run
from zkv import OutOfMemory
from zkv.core.disk_room import LEAVE_FREE

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.every_commit]


def test_large_put_just_after_the_disk_has_filled_is_refused_and_deletes_work(mount, local_cluster):
    disk = mount(100)
    with local_cluster(nodes=1, shards=4, data_dir=disk.path / "data", **NO_FAILOVER).client(timeout_s=30) as kv:
        kv.put("small", 1)
        disk.fill()
        with pytest.raises(OutOfMemory):
            kv.put("large", bytes(15 * MIB))
        assert (bool(kv.delete("small")), kv.count()) == (True, 0)


def test_collection_is_not_replaced_in_place_without_room_on_the_disk(mount, local_cluster, tmp_path):
    disk = mount(200)
    cluster = local_cluster(nodes=1, shards=4, memory_limit="8MiB", data_dir=disk.path / "data", **NO_FAILOVER)
    arguments = str(tmp_path / "saved.zkv"), f"--manager={cluster.manager}", "--timeout=30"
    with cluster.client(timeout_s=30) as kv:
        catalog = kv.hash("catalog")
        catalog.update({f"item:{number}": "x" * 2000 for number in range(2000)})
        assert run("admin", "dump", *arguments).returncode == 0
        catalog.put("item:0", "changed")
        disk.leave(LEAVE_FREE.writes_bytes + 3 * MIB)
        kv.put("measured", bytes(MIB // 2))  # the node measures the free space before a large write
        assert run("admin", "load", *arguments, "--yes").returncode == 3
        assert (len(catalog.copy()), catalog.get("item:0")) == (2000, "changed")
