"""`zkv worker` meets outages, missing rights, and the death of nodes and of its own processes."""

import os
import signal

import pytest

from tests.process.support import STEADY, WAIT_S, eventually, succeed
from zkv import LocalCluster

pytestmark = pytest.mark.process


@pytest.mark.essential
def test_worker_starts_continues_and_stops_during_outages(start, port, tmp_path):
    worker = start(f"127.0.0.1:{port}", "jobs:mark --queue q --timeout 1 --hide 5")
    worker.wait_for_line("waiting for")
    for number in range(2):
        with (
            LocalCluster(1, 1, shards=4, port=port, data_dir=tmp_path / "data") as cluster,
            cluster.client(timeout_s=WAIT_S) as kv,
        ):
            kv.queue("q").put(number)
            kv.wait(f"done:{number}")
        worker.wait_for_line("cannot take")
    worker.terminate()
    worker.finish()


def test_new_process_gets_no_job_until_the_manager_is_back(start):
    with (
        LocalCluster(1, 1, shards=4, manager_restart=False, **STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        jobs = kv.queue("q")
        worker = start(cluster.manager, "jobs:plain --queue q --tries 1 --timeout 3")
        jobs.put("first")
        eventually(lambda: len(kv.deque("ran")) == 1, "the job's client has connected")
        cluster.kill("manager")
        jobs.put("raise", id="bad")
        worker.wait_for_line("a new process is waiting")
        jobs.put_many(range(5))
        eventually(lambda: len(kv.deque("ran")) == 6, "the old process has run the good jobs")
        cluster.restart_manager()
        assert [job.id for job in eventually(jobs.dead, "the bad job has run in a new process")] == ["bad"]


@pytest.mark.parametrize("function", ["plain", "awaiting"])
def test_process_that_has_run_no_job_works_without_the_manager(start, function):
    with (
        LocalCluster(1, 1, shards=4, secure=True, manager_restart=False, **STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        jobs = kv.queue("q")
        jobs.counts()
        worker = start(cluster.manager, f"jobs:{function} --queue q")
        worker.wait_for_line("1 at a time")
        cluster.kill("manager")
        jobs.put_many(["pid", "other"])  # the async function uses a client of each kind
        eventually(lambda: not any(jobs.counts().values()), "the jobs are done")
        assert "failed" not in worker.log


def test_worker_continues_after_changes_of_the_number_of_shards(start, port, tmp_path):
    worker = start(f"127.0.0.1:{port}", "jobs:mark --queue q --queue other")
    for shards in (2, 16, 1):
        with (
            LocalCluster(1, 1, shards=shards, reshard=True, port=port, data_dir=tmp_path / "data", **STEADY) as cluster,
            cluster.client(timeout_s=WAIT_S) as kv,
        ):
            kv.queue("q").put(shards)
            eventually(lambda kv=kv: not any(kv.queue("q").counts().values()), "the job is done")
            assert kv.get(f"done:{shards}") == 1
    worker.terminate()
    worker.finish()


@pytest.mark.slow
def test_second_signal_ends_a_worker_that_cannot_give_its_job_back(start):
    with LocalCluster(1, 1, shards=4, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.queue("q").put("subprocess")
        worker = start(cluster.manager, "jobs:plain --queue q --timeout 2m --hide 1h")
        kv.wait("started")
        cluster.pause(cluster.names[0])
        eventually(lambda: worker.terminate() or "giving" in worker.log, "a second signal counts")
        assert "Traceback" not in worker.finish()


def test_worker_needs_a_secret_that_may_write_and_passes_it_on(start, tmp_path, monkeypatch):
    with LocalCluster(1, 1, shards=4, secure=True, **STEADY) as cluster, cluster.client(namespace="shop") as kv:
        for right in ("read", "write"):
            where = "--manager", cluster.manager, "--secret", str(cluster.secret)
            succeed("admin", "user", "add", right, f"--{right}", "shop", "--output", str(tmp_path / right), *where)
        kv.queue("q").put(1)
        monkeypatch.setenv("HOME", str(tmp_path))  # like another account
        for secret, status in (("", 77), ("--secret read", 77), ("--secret write", 0)):
            start(cluster.manager, f"jobs:mark --queue q --namespace shop --burst {secret}").finish(status)
        assert kv.get("done:1") == 1


@pytest.mark.slow
def test_no_job_is_lost_while_nodes_children_and_supervisors_are_killed(start):
    with LocalCluster(3, 3, shards=16, respawn=True, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:

        def start_worker(function):
            concurrency = 2 if function == "mark" else 20
            worker = start(
                cluster.manager, f"jobs:{function} --queue q --hide 5 --tries 10 --concurrency {concurrency}"
            )
            worker.wait_for_line("running")
            return worker

        jobs, workers = kv.queue("q"), {function: start_worker(function) for function in ("mark", "mark_async")}
        faults = [
            (victim, function) for victim in ("child", "node", "supervisor", "child", "node") for function in workers
        ]
        for number, (victim, function) in enumerate(faults):
            cluster.wait_healthy(WAIT_S)
            kv.delete(f"pid:{function}")
            jobs.put_many(range(1000 * number, 1000 * (number + 1)))
            kv.wait(f"pid:{function}")  # the worker is busy with these jobs
            if victim == "child":
                os.kill(kv.get(f"pid:{function}"), signal.SIGKILL)
            elif victim == "node":
                cluster.kill(kv.locate(jobs.key))
            else:
                workers[function].kill()
                workers[function].finish(-signal.SIGKILL)
                workers[function] = start_worker(function)
            eventually(lambda: not jobs.counts()["ready"], "the workers have taken these jobs")
        eventually(lambda: not any(jobs.counts().values()), "all jobs are completed")
        assert set(kv.keys("done:")) == {f"done:{number}" for number in range(10_000)}
        for worker in workers.values():
            worker.terminate()
            worker.finish()
