"""A running worker fails no good job when `pip install` replaces or removes the files from which it starts children."""

import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

import zkv
from tests.compat.releases import LAST, ROOT, extract, is_available
from tests.process.support import STEADY, WAIT_S, environment, eventually

pytestmark = pytest.mark.process
EMPTY = {"ready": 0, "delayed": 0, "taken": 0, "dead": 0}
MODULE = """\
import os

def plain(job):
    if job.value == "crashes":
        os._exit(1)
    if job.value == "raises":
        raise KeyError
    if job.value == "imports":
        from zkv import LocalCluster

async def awaiting(job):
    plain(job)
"""


@pytest.fixture(scope="module")
def cluster():
    with zkv.LocalCluster(nodes=1, replicas=1, shards=2, **STEADY) as cluster:
        yield cluster


@pytest.fixture
def jobs(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.flush("")
        yield kv.queue("jobs")


@pytest.fixture
def site(tmp_path_factory):
    return tmp_path_factory.mktemp("site")


def install(site, commit=None):
    """Replace the package with that of a release, or by default with today's."""
    shutil.rmtree(site / "zkv", ignore_errors=True)
    if commit is None:
        shutil.copytree(ROOT / "zkv", site / "zkv")
    elif is_available(commit):
        extract(commit, site)
    else:
        pytest.skip("the release is not available")


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def install_next_release(site):
    install(site)
    edit(site / "zkv/__init__.py", zkv.__version__, "99.0.0")


def run(jobs, value):
    jobs.put(value)
    eventually(lambda: jobs.counts() | {"dead": 0} == EMPTY, f"the job {value!r} has ended")


def errors_of(jobs):
    return {job.value: job.error.type for job in jobs.dead()}


@contextmanager
def working(cluster, jobs, site, function="plain"):
    """Yield a worker of the package in `site` that has run a job."""
    (site / "tasks.py").write_text(MODULE)
    options = f"tasks:{function} --queue jobs --tries 1 --time-limit 10m --timeout 60 --manager {cluster.manager}"
    line = [sys.executable, "-m", "zkv", "worker", *options.split()]
    there = environment(PYTHONPATH=str(site))
    with (site / "log").open("w") as log, subprocess.Popen(line, cwd=site, env=there, stderr=log) as worker:
        try:
            run(jobs, "first")
            yield worker
        finally:
            worker.kill()
            sys.stderr.write((site / "log").read_text())


@pytest.mark.parametrize("function", ["plain", "awaiting --concurrency 4"])
def test_worker_of_the_last_release_continues_with_todays_children(cluster, jobs, site, function):
    install(site, LAST)
    with working(cluster, jobs, site, function):
        install(site)
        for value in ("crashes", "good", "raises", "good"):
            run(jobs, value)
    assert errors_of(jobs) == {"crashes": "ProcessDied", "raises": "KeyError"}


def test_job_that_imports_from_the_next_release_runs_in_a_child_of_that_release(cluster, jobs, site):
    install(site)
    with working(cluster, jobs, site):
        install_next_release(site)
        run(jobs, "imports")
    assert jobs.counts() == EMPTY
    assert "runs again" in (site / "log").read_text()


def test_worker_waits_for_a_package_that_is_half_installed(cluster, jobs, site):
    install(site)
    with working(cluster, jobs, site):
        (site / "zkv/worker/calls.py").write_text("def")
        jobs.put("crashes")
        eventually(lambda: "trying again" in (site / "log").read_text(), "a child fails to start")
        shutil.copy(ROOT / "zkv/worker/calls.py", site / "zkv/worker")
        run(jobs, "good")
    assert errors_of(jobs) == {"crashes": "ProcessDied"}


@pytest.mark.slow
@pytest.mark.parametrize("change", ["other protocol", "removed"])
def test_worker_whose_children_cannot_serve_it_gives_its_job_back_and_exits(cluster, jobs, site, change):
    install(site)
    with working(cluster, jobs, site) as worker:
        if change == "other protocol":
            install_next_release(site)
            edit(site / "zkv/worker/messages.py", "PROTOCOL: Final = ", "PROTOCOL: Final = 1 + ")
        else:
            shutil.rmtree(site / "zkv")
            (site / "zkv.py").touch()  # hides the package that runs these tests
        jobs.put("crashes")
        good = jobs.put("good")
        assert worker.wait(4 * WAIT_S) != 0
    assert (jobs.get(good).state, jobs.get(good).tries) == ("ready", 0)
    assert "restart the worker" in (site / "log").read_text().splitlines()[-1]
