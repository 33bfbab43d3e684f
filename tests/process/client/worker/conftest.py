"""Runs `zkv worker` in a directory that has a copy of jobs.py."""

import shlex
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment, eventually


class Worker(subprocess.Popen):
    def __init__(self, manager, arguments, log_file):
        self._log_file = log_file
        command = [sys.executable, "-Pm", "zkv", "worker", "--manager", manager, *arguments]
        there = environment(ZKV_RUN_DIR=str(log_file.parent / "run"))
        with log_file.open("w") as log:
            super().__init__(
                command, cwd=log_file.parent, env=there, stdout=subprocess.PIPE, stderr=log, process_group=0
            )

    @property
    def log(self):
        return self._log_file.read_text()

    def wait_for_line(self, text):
        eventually(lambda: text in self.log, f"the worker logs {text!r}")

    def finish(self, status=0):
        """Wait until the worker and all processes that have inherited its output have ended, and return its log."""
        self.communicate(timeout=2 * WAIT_S)
        assert self.returncode == status, self.log
        return self.log


@pytest.fixture
def start(tmp_path):
    shutil.copy(Path(__file__).with_name("jobs.py"), tmp_path)
    workers = []

    def start(manager, arguments):
        workers.append(Worker(manager, shlex.split(arguments), tmp_path / f"{len(workers)}.log"))
        return workers[-1]

    yield start
    for worker in workers:
        with worker:
            worker.kill()
        sys.stderr.write(worker.log[-4000:])


@pytest.fixture
def kv(cluster):
    with cluster.client(timeout_s=WAIT_S) as client:
        client.flush("")
        yield client


@pytest.fixture
def work(cluster, start):
    return partial(start, cluster.manager)
