"""A cluster whose only disk fills up loses nothing, and accepts writes again when there is space."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from subprocess import run

import pytest

from tests.process.disks.support import DURABILITIES, MIB, Breakpoint, batches, keys_for, matrix
from tests.process.support import WAIT_S, command, environment, eventually
from zkv import OutOfMemory

pytestmark = [pytest.mark.process, pytest.mark.slow]

KEPT = keys_for("kept", 6)
OLD = keys_for("old", 1)
REMEDIES = ("outside", "deleting")


def await_refusal(cluster, disk):
    def is_refused():
        disk.keep_full()
        return not cluster.accepts_writes()

    eventually(is_refused, "writes are refused")


def fill_during_writes(cluster, disk, _):
    with cluster.writing(([f"new:{turn}:{at}" for at in range(32)] for turn in itertools.count()), size=1000):
        disk.fill()
        await_refusal(cluster, disk)


def fill_during_compaction(cluster, disk, point):
    point.arm()
    with cluster.writing(itertools.cycle(batches(keys_for("overwritten", 4)))), point.reached():
        disk.fill()


def fill_during_backfill(cluster, disk, point):
    point.arm()
    cluster.local.add(wait=False)
    with point.reached():
        assert cluster.local.health()["moving"]["shards"]
        disk.fill()


def fill_during_backup(cluster, disk, point):
    point.arm()
    directory = disk.path / "backups"
    arguments = command("admin", "backup", f"--backup-dir={directory}", f"--manager={cluster.local.manager}")
    with ThreadPoolExecutor(1) as pool:
        backup = pool.submit(run, arguments, env=environment(), capture_output=True, timeout=2 * WAIT_S)
        with point.reached():
            assert [*directory.glob("*.zkv-partial")]
            disk.fill()
    assert backup.result().returncode == 3
    assert [file.name for file in directory.iterdir()] == [".zkv-backup.lock"]


FILL_DURING = {
    "writes": fill_during_writes,
    "compaction": fill_during_compaction,
    "backfill": fill_during_backfill,
    "backup": fill_during_backup,
}


@pytest.fixture
def fill_and_recover(mount, start, tmp_path, monkeypatch):
    def scenario(activity, nodes, durability, remedy, restart_while_full=None, kind="tmpfs"):
        point = None if activity == "writes" else Breakpoint(activity, tmp_path, monkeypatch)
        disk = mount(450 + 50 * nodes, kind=kind)
        cluster = start(disk.path, nodes=nodes, durability=durability)
        # On a disk without any space, the deleted keys must also make room for the reserves of a node that joins.
        ballast = keys_for("ballast", 132 // min(nodes, 3) if remedy == "deleting" else 0)
        cluster.put(KEPT + OLD + ballast)

        FILL_DURING[activity](cluster, disk, point)
        await_refusal(cluster, disk)
        cluster.delete(OLD)
        cluster.check()
        if restart_while_full:
            cluster.restart_and_check(restart_while_full)

        if remedy == "deleting":
            cluster.delete(ballast)
        else:
            disk.free()
        eventually(cluster.accepts_writes, "writes resume")
        cluster.restart_and_check("stop" if restart_while_full == "kill" else "kill")
        cluster.wait_healthy()
        eventually(cluster.accepts_writes, "the restarted cluster accepts writes")

    return scenario


@pytest.mark.parametrize(
    ("activity", "nodes", "durability", "remedy"),
    matrix(
        FILL_DURING,
        (1, 5),
        DURABILITIES,
        REMEDIES,
        every_commit=[
            ("compaction", 1, "process", "deleting"),
            ("backfill", 5, "disk", "outside"),
            ("backup", 1, "disk", "outside"),
        ],
    ),
)
def test_disk_that_fills_during_an_activity_loses_nothing(fill_and_recover, activity, nodes, durability, remedy):
    fill_and_recover(activity, nodes, durability, remedy)


@pytest.mark.parametrize(
    ("activity", "nodes", "how"),
    matrix(("writes", "compaction", "backfill"), (1, 5), ("stop", "kill"), every_commit=[("writes", 5, "kill")]),
)
def test_cluster_restarts_while_its_disk_is_full(fill_and_recover, activity, nodes, how):
    durability = "disk" if (nodes, how) in ((1, "kill"), (5, "stop")) else "process"
    fill_and_recover(activity, nodes, durability, "deleting", how)


@pytest.mark.parametrize(("nodes", "durability"), matrix((1, 5), DURABILITIES, every_commit=[(1, "disk")]))
def test_full_ext4_loses_nothing(fill_and_recover, nodes, durability):
    fill_and_recover("writes", nodes, durability, "deleting", "stop", kind="ext4")


@pytest.mark.parametrize(
    ("nodes", "durability", "overflow"),
    matrix((1, 5), DURABILITIES, ("none", "disk"), every_commit=[(5, "process", "disk")]),
)
def test_cluster_that_fills_its_own_disk_recovers_after_deletes(mount, start, nodes, durability, overflow):
    disk = mount(100 + 50 * nodes)
    options = {"overflow": "disk", "memory_limit": 16 * MIB} if overflow == "disk" else {}
    cluster = start(disk.path, nodes=nodes, durability=durability, **options)
    keys = keys_for("photo", 150)
    with pytest.raises(OutOfMemory, match="disk"):
        cluster.put(keys)
    assert any(node["away_bytes"] for node in cluster.local.health()["nodes"]) == (overflow == "disk")
    cluster.restart_and_check("kill")

    # Each segment keeps some entries, so that none can be deleted without a compaction.
    cluster.delete([key for at, key in enumerate(keys) if at % 4])
    eventually(cluster.accepts_writes, "writes resume")
    cluster.check()
    cluster.restart_and_check("stop")
    cluster.wait_healthy()


@pytest.mark.parametrize(("durability", "remedy"), matrix(DURABILITIES, REMEDIES))
def test_overflowed_values_survive_a_disk_that_another_program_fills(mount, start, durability, remedy):
    disk = mount(300)
    cluster = start(disk.path, nodes=1, durability=durability, overflow="disk", memory_limit=16 * MIB)
    ballast = keys_for("ballast", 110)
    cluster.put(KEPT + ballast)
    eventually(lambda: cluster.node("server1")["away_bytes"], "values have left the memory")
    fill_during_writes(cluster, disk, None)
    cluster.check()
    if remedy == "deleting":
        cluster.delete(ballast)
    else:
        disk.free()
    eventually(cluster.accepts_writes, "writes resume")
    cluster.check()
    cluster.restart_and_check("kill")
