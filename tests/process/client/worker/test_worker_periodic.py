"""`zkv worker --every` and `--cron` on real processes. The rules are tested in tests/scenario/worker."""

from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest

from tests.process.support import STEADY, WAIT_S, eventually, succeed
from zkv import LocalCluster, OutOfMemory
from zkv.client.queues.layout import QueueKeys
from zkv.worker.periodic import Marker, job_id

pytestmark = [pytest.mark.process, pytest.mark.essential]
CLUSTER_NODES = 1
REPORTS = """\
from pathlib import Path
from zkv import Client

kv = Client()

def report(job):
    if Path("down").exists():
        raise ConnectionError("the database is down")
    kv.deque("runs").append([job.id, job.value])
"""


@pytest.fixture(autouse=True)
def module(tmp_path):
    (tmp_path / "reports.py").write_text(REPORTS)


def test_series_continues_after_a_dead_letter_and_two_workers_run_each_period_once(kv, work, tmp_path):
    (tmp_path / "down").touch()
    workers = [work("reports:report --queue q --every 1s --tries 1") for _ in range(2)]
    eventually(kv.queue("q").dead, "a period has failed")
    (tmp_path / "down").unlink()
    eventually(lambda: len(kv.deque("runs")) >= 3, "later periods have run")
    for worker in workers:
        worker.terminate()
        worker.finish()
    runs = list(kv.deque("runs"))
    assert len(dict(runs)) == len(runs)
    for name, period in runs:
        assert name == job_id(period.timestamp())
        assert period <= datetime.now(UTC)


@pytest.mark.extended
def test_burst_schedules_a_cron_line_in_its_time_zone_as_a_user_of_one_namespace(start, tmp_path):
    with LocalCluster(1, 1, shards=4, secure=True) as cluster, cluster.client(namespace="shop") as kv:
        where = "--manager", cluster.manager, "--secret", str(cluster.secret)
        succeed("admin", "user", "add", "shop", "--write", "shop", "--output", str(tmp_path / "secret"), *where)
        options = "--namespace shop --secret secret --burst --cron '0 3 29 2 *' --timezone Asia/Tokyo"
        start(cluster.manager, f"reports:report --queue q {options}").finish()
        marker = Marker(*kv.get(QueueKeys("q").schedule))
        job = kv.queue("q").get(job_id(marker.period_s))
    assert job.state == "delayed"
    assert f"{job.value:%m-%d %H:%M} {job.value.tzinfo}" == "02-29 03:00 Asia/Tokyo"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--queue q --every 1h --cron '0 3 * * *'", "either"),
        ("--queue q --every 1h --timezone UTC", "--timezone"),
        ("--queue q --queue r --every 1h", "one --queue"),
        ("--stream s --group g --every 1h", "one --queue"),
        ("--queue q --every 0", "at least 1s"),
        ("--queue q --every daily", "not a time"),
        ("--queue q --cron '0 25 * * *'", "hour"),
        ("--queue q --cron '0 3 * * *' --timezone Berlin", "Europe/Berlin"),
    ],
)
def test_invalid_schedule_is_refused(options, named, work):
    log = work(f"reports:report {options}").finish(2)
    assert named in log
    assert "Traceback" not in log


def test_series_continues_after_a_restart_of_the_cluster(start, port, tmp_path):
    worker = start(f"127.0.0.1:{port}", "reports:report --queue q --every 1s --timeout 1")
    for _ in range(2):
        with (
            LocalCluster(1, 1, shards=4, port=port, data_dir=tmp_path / "data", **STEADY) as cluster,
            cluster.client(timeout_s=WAIT_S) as kv,
        ):
            wanted = len(kv.deque("runs")) + 3
            eventually(lambda kv=kv, wanted=wanted: len(kv.deque("runs")) >= wanted, "further periods have run")
        worker.wait_for_line("waiting for the schedule")
    worker.terminate()
    worker.finish()


@pytest.mark.parametrize("eviction", ["none", "lru"])
def test_series_continues_after_its_node_was_full(eviction, start):
    settings = {"memory_limit": "1MiB", "eviction": eviction, **STEADY}
    with LocalCluster(1, 1, shards=4, **settings) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        worker = start(cluster.manager, "reports:report --queue q --every 1s")
        kv.wait(QueueKeys("q").schedule)
        for size in (50_000, 2000, 10):
            with suppress(OutOfMemory):
                while True:
                    kv.queue("ballast").put("x" * size)
        worker.wait_for_line("waiting for the schedule")
        assert kv.exists(QueueKeys("q").schedule)
        kv.queue("ballast").clear()
        freed = datetime.now(UTC)
        eventually(lambda: any(period > freed for _, period in kv.deque("runs")), "a later period has run")
        worker.terminate()
        worker.finish()


@pytest.mark.slow
def test_no_period_is_repeated_while_workers_and_nodes_are_killed(start, tmp_path):
    (tmp_path / "once.py").write_text(
        "from zkv import Client\nkv = Client(timeout_s=60)\n"
        "def record(tx, job):\n    tx.deque('runs').append(job.id)\n    tx.queue('q').done(job)\n"
        "def run(job):\n    kv.transact(record, job)\n"
    )
    with LocalCluster(3, 3, shards=16, respawn=True, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        start_worker = partial(start, cluster.manager, "once:run --queue q --every 1s --hide 5")
        workers = [start_worker() for _ in range(3)]

        def wait_for_runs():
            wanted = len(kv.deque("runs")) + 3
            eventually(lambda: len(kv.deque("runs")) >= wanted, "further periods have run")

        for key in (kv.queue("q").key, QueueKeys("q").schedule):
            wait_for_runs()
            cluster.wait_healthy(WAIT_S)
            cluster.kill(kv.locate(key))
            workers.pop(0).kill()
            workers.append(start_worker())
        wait_for_runs()
        runs = list(kv.deque("runs"))
        assert len(set(runs)) == len(runs)


def test_series_continues_after_its_dump_is_loaded(cluster, kv, work, tmp_path):
    work("reports:report --queue q --every 1s --burst").finish()
    marker = Marker(*kv.get(QueueKeys("q").schedule))
    succeed("admin", "dump", str(tmp_path / "dump.zkv"), "--manager", cluster.manager)
    kv.flush("")
    succeed("admin", "load", str(tmp_path / "dump.zkv"), "--manager", cluster.manager)
    worker = work("reports:report --queue q --every 1s")
    eventually(lambda: len(kv.deque("runs")) >= 2, "two periods have run")
    worker.terminate()
    worker.finish()
    assert next(iter(kv.deque("runs")))[0] == job_id(marker.period_s)
