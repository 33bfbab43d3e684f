"""Writes that exceed a node's reserve, or the room that is left, ask before they take anything."""

import pytest

from tests.process.disks.support import MIB
from tests.process.support import NO_FAILOVER
from zkv import OutOfMemory

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.every_commit]


def test_large_put_just_after_the_disk_has_filled_is_refused_and_deletes_work(mount, local_cluster):
    disk = mount(100)
    with local_cluster(nodes=1, shards=4, data_dir=disk.path / "data", **NO_FAILOVER).client(timeout_s=30) as kv:
        kv.put("small", 1)
        disk.fill()
        with pytest.raises(OutOfMemory):
            kv.put("large", bytes(15 * MIB))
        assert (bool(kv.delete("small")), kv.count()) == (True, 0)
