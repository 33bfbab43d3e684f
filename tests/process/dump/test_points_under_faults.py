"""Under load and faults, every restore point of a schedule equals the model at its moment (`ledger`)."""

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from math import inf

import pytest

from tests.process.dump import ledger
from tests.process.support import WAIT_S, command, eventually, succeed
from tests.support.processes import Children
from zkv import LocalCluster, ZkvError
from zkv.data.backups.points import restore_points, write_dump
from zkv.data.increments.links import verify_link
from zkv.text.cluster import local_time

pytestmark = [pytest.mark.process, pytest.mark.slow]

FAULTS = ("kill_node", "pause_node", "kill_backup", "pause_backup", "kill_node_and_backup", "restart_manager")
THINK_S = 0.02


class Load:
    """The threads of the workload, and their journals."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.stop = threading.Event()
        self.journals = {name: ledger.Journal() for name in (*ledger.WRITERS, "ring")}
        self.completions = {worker: {} for worker in ledger.WORKERS}

    def run(self, name):
        with self.cluster.client(timeout_s=WAIT_S) as kv:
            for number in count(1):
                if self.stop.wait(THINK_S):
                    return
                if name == "ring":
                    self.journals[name].run(ledger.turn_ring, kv, number)
                elif name in ledger.WRITERS:
                    self.journals[name].run(kv.transact, ledger.transfer, name, number)
                else:
                    self._work(kv, name)

    def _work(self, kv, worker):
        with suppress(ZkvError):  # the job is delivered again, unless the commit has succeeded
            job = ledger.source_of(kv, worker, hide_s=5, tries=None).take(timeout_s=0)
            if job is not None:
                dates_ms = self.completions[worker].setdefault(job.value, [1000 * time.time(), inf])
                kv.transact(ledger.complete, worker, job)
                dates_ms[1] = 1000 * time.time()


class Faults:
    """Runs the schedule, and disturbs it and the cluster. Each fault has ended when its method returns."""

    def __init__(self, cluster, directory, children, rng):
        self.cluster = cluster
        self.directory = directory
        self.children = children
        self.rng = rng
        self._start_backups()

    def _start_backups(self):
        flags = f"--manager={self.cluster.manager}", f"--backup-dir={self.directory}", "--backup-every=1s"
        self.process = self.children.start("backup", command("admin", "backup", *flags))

    def await_points(self, more):
        wanted = len(restore_points(self.directory)) + more
        eventually(lambda: len(restore_points(self.directory)) >= wanted, "further restore points")

    def await_running_backup(self):
        """Return soon after a backup has opened its temporary file, so that a fault is likely to interrupt it."""
        known = set(self.directory.iterdir())
        eventually(lambda: set(self.directory.iterdir()) - known, "the start of a backup")
        time.sleep(self.rng.uniform(0, 0.02))

    def kill_node(self, meanwhile=lambda: None):
        name = self.rng.choice(self.cluster.names)
        self.cluster.kill(name)
        meanwhile()
        self.await_points(1)
        succeed("launch", "restart", name, ZKV_RUN_DIR=str(self.cluster.run_dir))

    def pause_node(self):
        name = self.rng.choice(self.cluster.names)
        self.cluster.pause(name)
        self.await_points(1)  # it needs a failover
        self.cluster.resume(name)

    def kill_backup(self):
        self.process.kill()
        self.process.wait()
        self._start_backups()

    def pause_backup(self):
        self.process.send_signal(signal.SIGSTOP)
        time.sleep(3)
        self.process.send_signal(signal.SIGCONT)

    def kill_node_and_backup(self):
        self.kill_node(meanwhile=self.kill_backup)

    def restart_manager(self):
        self.cluster.restart_manager()


def run_with_faults(load, directory, rng):
    with Children() as children, ThreadPoolExecutor(8) as pool:
        threads = [pool.submit(load.run, name) for name in (*load.journals, *ledger.WORKERS)]
        try:
            faults = Faults(load.cluster, directory, children, rng)
            faults.await_points(2)
            for fault in rng.sample(FAULTS, len(FAULTS)):
                faults.await_running_backup()
                getattr(faults, fault)()
                load.cluster.wait_healthy(WAIT_S)
                faults.await_points(2)
        finally:
            load.stop.set()
    for thread in threads:
        thread.result()


@pytest.mark.parametrize("shards", [1, 16])
def test_every_restore_point_equals_the_model_at_its_moment(tmp_path, shards):
    def check(kv, point):
        with point.path.open("rb") as file:
            began_ms = verify_link(file).head.date_ms
        state = ledger.read(kv)
        ledger.check(state, kv.queue("mail").key, load.journals, load.completions, began_ms, point.date_ms)
        return state

    rng = random.Random(shards)
    directory = tmp_path / "backups"
    directory.mkdir()
    with (
        LocalCluster(3, 3, shards=shards, data_dir=tmp_path / "data", secure=False, durability="process") as cluster,
        cluster.client(timeout_s=WAIT_S) as live,
    ):
        ledger.prepare(live)
        load = Load(cluster)
        run_with_faults(load, directory, rng)
        points = restore_points(directory)
        assert sum(len(point.files) > 1 for point in points) > len(points) / 2
        assert [point.number for point in points] == list(range(1, len(points) + 1)), "all points of a day are kept"
        assert all(load.completions.values())

        states = {}
        with LocalCluster(1, shards=3) as other, other.client(timeout_s=WAIT_S) as kv:
            for point in points:
                with (tmp_path / "point.zkv").open("wb") as file:
                    write_dump(point, file)
                kv._flush_all()
                succeed("admin", "load", file.name, "--yes", "--manager", other.manager)
                states[point.number] = check(kv, point)

        for point in points[-2], points[0], points[len(points) // 2], points[-1]:  # backwards and forwards
            flags = "--to", local_time(point.date_ms), "--yes", "--manager", cluster.manager
            succeed("admin", "restore", str(directory), *flags)
            assert check(live, point) == states[point.number]
