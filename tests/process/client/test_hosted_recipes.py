"""Locks, queues, mirrors and cached functions work after a fork in C, with greenlets, and with frozen time."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process


@pytest.fixture
def run(cluster, housekeeper):
    def run_scenario(host, scenario):
        if host != "threads" and importlib.util.find_spec(host) is None:
            pytest.skip(f"{host} is not installed")
        housekeeper.flush("")
        command = [sys.executable, "-P", Path(__file__).with_name("hosted_recipes.py"), cluster.manager, host, scenario]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=WAIT_S)
        assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr

    return run_scenario


@pytest.mark.parametrize("host", ["threads", "gevent", "eventlet"])
def test_child_forked_in_c_leaves_parents_lock_job_and_claim_alone(run, host):
    run(host, "fork")


@pytest.mark.parametrize("host", ["gevent", "eventlet"])
def test_greenlets_that_share_recipes_exclude_each_other(run, host):
    run(host, "concurrency")


@pytest.mark.parametrize("host", ["freezegun", "time_machine"])
def test_frozen_time_neither_hangs_nor_expires_nor_reorders(run, host):
    run(host, "frozen")
