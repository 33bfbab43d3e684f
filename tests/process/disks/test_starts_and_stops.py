"""A start and a stop say what a full disk means for the data, and a stop does not give up the reserves."""

import os
from contextlib import closing

import pytest

from tests.process.disks.support import MIB
from tests.process.support import NO_FAILOVER, eventually, run
from zkv.runtime.files.reserve import KEPT_FILES, Reserve
from zkv.runtime.manager.stores.sqlite import RESERVE_BYTES, Sqlite
from zkv.runtime.wal.writer import WalWriter

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.every_commit]


def test_start_on_a_nearly_full_disk_serves_reads_and_says_so(mount, local_cluster, tmp_path):
    disk = mount(200)
    with (
        local_cluster(nodes=1, shards=4, data_dir=disk.path / "data", **NO_FAILOVER) as cluster,
        cluster.client() as kv,
    ):
        kv.put("color", "green")
    disk.leave(50 * MIB)

    with pytest.warns(RuntimeWarning, match="server1.*refuses writes"):
        cluster = local_cluster(data_dir=disk.path / "data")
    with cluster, cluster.client() as kv:
        assert kv.get("color") == "green"

    run_dir = f"--run-dir={tmp_path / 'run'}"
    started = run("launch", "start", "--detach", "--port=0", f"--data-dir={disk.path / 'data'}", run_dir)
    assert (started.returncode, run("launch", "stop", run_dir).returncode) == (0, 0)
    headline, warning = started.stdout.splitlines()[:2]
    assert (headline.endswith("is running."), warning.startswith("Warning: disk: server1")) == (True, True)


def test_cluster_that_stops_while_one_disk_has_no_space_starts_with_all_data(mount, local_cluster, tmp_path):
    disk = mount(150, "data/server1")
    photos = {f"photo{number}": bytes([number]) * (15 * MIB) for number in range(4)}
    with local_cluster(nodes=2, shards=4, data_dir=tmp_path / "data", **NO_FAILOVER) as cluster:
        disk.fill()
        with cluster.client(timeout_s=30) as kv:
            eventually(lambda: not cluster.health()["nodes"][0]["primaries"], "the primaries have moved")
            for key, photo in photos.items():
                kv.put(key, photo)
    disk.free()
    with local_cluster(data_dir=tmp_path / "data").client(timeout_s=30) as kv:
        assert all(kv.get(key) == photo for key, photo in photos.items())


@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_stop_keeps_the_reserves_although_another_program_takes_all_that_is_freed(mount, monkeypatch, kind):
    disk = mount(64, kind=kind)
    close = Reserve.close

    def close_and_fill(reserve):
        close(reserve)
        disk.fill()

    with closing(WalWriter(disk.path / "node")) as wal, closing(Sqlite(disk.path / "manager")) as store:
        wal.begin(b"\x91\x92\x00\x00")
        store.swap(0, {"page": b"x"})
        reserved_bytes = wal.reserves.size(both=True)
        disk.fill()
        monkeypatch.setattr(Reserve, "close", close_and_fill)
    assert sum(os.path.getsize(wal.path / name) for name in KEPT_FILES) >= reserved_bytes > 0
    assert os.path.getsize(disk.path / "manager" / KEPT_FILES[0]) == RESERVE_BYTES
    with closing(Sqlite(disk.path / "manager")) as store:
        assert store.read() == (1, {"page": b"x"})
