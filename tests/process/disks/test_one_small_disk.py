"""One node has a small disk, on which its data fits only once. The other nodes have good disks."""

import shutil

import pytest

from tests.process.disks.support import DURABILITIES, MIB, keys_for, matrix
from tests.process.support import eventually

pytestmark = [pytest.mark.process, pytest.mark.slow]

DATA_MIB = 130
DISK_MIB = 250
KEYS = keys_for("photo", DATA_MIB)
OTHERS = ("server2", "server3")


@pytest.fixture
def disk(mount):
    """The disk of server1."""
    mount(1000, "good")
    return mount(DISK_MIB, "good/data/server1")


def check_that_server1_alone_has_all_data(cluster, disk):
    cluster.stop("kill")
    for name in OTHERS:
        shutil.rmtree(disk.path.with_name(name))
    cluster.start()
    cluster.check()


@pytest.mark.filterwarnings("ignore:.*server[23]:RuntimeWarning")
@pytest.mark.parametrize(
    ("durability", "remedy"), matrix(DURABILITIES, ("outside", "deleting"), every_commit=[("process", "outside")])
)
def test_one_full_disk_stops_no_writes_and_its_node_recovers(disk, start, tmp_path, durability, remedy):
    cluster = start(tmp_path / "good", nodes=3, durability=durability)
    cluster.put(KEYS)
    assert cluster.node("server1")["primaries"]
    disk.fill()
    eventually(lambda: cluster.node("server1").get("disk_trouble"), "the node reports its disk")
    eventually(lambda: not cluster.node("server1").get("primaries"), "the primaries have moved")
    eventually(cluster.accepts_writes, "all shards accept writes")

    surplus = keys_for("surplus", 32)  # more than the node's reserves, so that its WAL falls behind
    cluster.put(surplus)
    cluster.put(KEYS[:16])
    cluster.delete(KEYS[16:32] + surplus[16:])
    assert cluster.node("server1")["disk_trouble"]
    cluster.check()

    if remedy == "deleting":
        cluster.delete(KEYS[96:])
    else:
        disk.free()
    cluster.wait_healthy()
    eventually(cluster.accepts_writes, "all shards accept writes")
    check_that_server1_alone_has_all_data(cluster, disk)


@pytest.mark.filterwarnings("ignore:.*server[23]:RuntimeWarning")
@pytest.mark.parametrize(("durability",), matrix(DURABILITIES, every_commit=[("disk",)]))  # noqa: PT006
def test_node_whose_data_fits_only_once_can_be_restarted(disk, start, tmp_path, durability):
    cluster = start(tmp_path / "good", nodes=3, durability=durability, respawn=True)
    cluster.put(KEYS)
    assert disk.free_bytes < DATA_MIB * MIB
    boot = cluster.node("server1")["boot"]
    cluster.local.kill("server1")
    cluster.delete(KEYS[:16])
    eventually(cluster.accepts_writes, "all shards accept writes")
    eventually(lambda: cluster.node("server1").get("boot", boot) != boot, "the node is back")
    cluster.wait_healthy()
    eventually(cluster.accepts_writes, "all shards accept writes")
    check_that_server1_alone_has_all_data(cluster, disk)
