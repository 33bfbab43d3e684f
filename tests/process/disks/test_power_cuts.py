"""Power cuts under the default settings, on an ext4 image that loses whatever was not synced."""

import itertools
import os
import signal
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.process.disks.support import shut_down
from tests.process.support import WAIT_S, eventually
from zkv import ZkvError

pytestmark = [pytest.mark.process, pytest.mark.every_commit]

PARTS = 8
"""The keys of an order. They are in several shards."""
CUTS = 3


class Machine:
    """A file system whose power can be cut. It comes back with a new boot id, as after a reboot."""

    def __init__(self, mount):
        disk = mount(768, kind="ext4")
        disk.close()
        self.path = disk.path

    def cut_power(self):
        shut_down(self.path)

    def boot(self):
        unmount = ["umount", self.path]
        eventually(lambda: subprocess.run(unmount, check=False).returncode == 0, "all files are closed")
        subprocess.run(["mount", "-o", "loop", self.path.with_suffix(".image"), self.path], check=True)
        boot_id = self.path.with_name(str(uuid.uuid4()))
        boot_id.write_text(f"{boot_id.name}\n")
        subprocess.run(["mount", "--bind", boot_id, "/proc/sys/kernel/random/boot_id"], check=True)


class Shop:
    """Writes orders, each in one transaction with a counter, and remembers which were acknowledged."""

    def __init__(self, name, value_bytes):
        self._name = name
        self._value = os.urandom(value_bytes)
        self._attempts = 0
        self.acknowledged = set()

    def write_until(self, stop, kv):
        while not stop.is_set():
            number = self._attempts
            self._attempts += 1
            with suppress(ZkvError):
                kv.transact(self._write_order, number)
                self.acknowledged.add(number)

    def _write_order(self, tx, number):
        for key in self._keys(number):
            tx.put(key, self._value)
        tx.incr(f"{self._name}:orders")

    def _keys(self, number):
        return [f"{self._name}:{number}:{part}" for part in range(PARTS)]

    def check(self, kv):
        parts = {number: kv.mget(self._keys(number)).count(self._value) for number in range(self._attempts)}
        whole = {number for number, count in parts.items() if count == PARTS}
        assert set(parts.values()) <= {0, PARTS}
        assert self.acknowledged <= whole
        assert kv.get(f"{self._name}:orders", 0) == len(whole)


def process_ids(cluster):
    status = cluster.status()
    return [cluster.launcher_pid, status["manager"]["pid"], *(node["pid"] for node in status["nodes"])]


def cut_power_under_load(machine, cluster, shops):
    stop = threading.Event()
    before = [len(shop.acknowledged) for shop in shops]
    pids = process_ids(cluster)
    with ThreadPoolExecutor(len(shops)) as pool, cluster.client(timeout_s=2) as kv:
        writers = [pool.submit(shop.write_until, stop, kv) for shop in shops]
        try:
            eventually(
                lambda: all(len(shop.acknowledged) > count + 20 for shop, count in zip(shops, before, strict=True)),
                "each writer has stored some orders",
            )
            (machine.path / "unsynced").write_text("lost in the cut")
            for number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), pids):
                with suppress(ProcessLookupError):  # a process may die with its parent
                    os.kill(pid, number)
            machine.cut_power()
        finally:
            stop.set()
        for writer in writers:
            writer.result()
    cluster.close()


@pytest.mark.parametrize("layout", [{"shards": 16}, {"joint_shards": "auto"}], ids=["spread", "joint"])
def test_power_cuts_lose_no_acknowledged_transaction_and_split_none(mount, steady_cluster, tmp_path, layout):
    machine = Machine(mount)
    place = {"data_dir": machine.path / "new" / "parents" / "data", "run_dir": tmp_path / "run"}
    shops = [Shop("small", 10), Shop("medium", 1000), Shop("large", 20_000)]
    cluster = steady_cluster(3, 3, **layout, **place)
    for _ in range(CUTS):
        cut_power_under_load(machine, cluster, shops)
        machine.boot()
        unsynced = machine.path / "unsynced"
        assert not unsynced.exists() or unsynced.read_text() == "", "the cut has kept data that was never synced"
        unsynced.unlink(missing_ok=True)
        cluster = steady_cluster(start_timeout_s=90, **place)
        assert cluster.health()["joint"] == ("joint_shards" in layout)
        with cluster.client(timeout_s=WAIT_S) as kv:
            for shop in shops:
                shop.check(kv)
