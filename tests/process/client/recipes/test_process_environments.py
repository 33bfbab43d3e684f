"""Locks, queues, mirrors and cached functions work after a fork in C, with greenlets, and with frozen time."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process
CLUSTER_NODES = 1


@pytest.fixture
def run(cluster, setup_client):
    def run_scenario(mode, scenario):
        if mode != "threads" and importlib.util.find_spec(mode) is None:
            pytest.skip(f"{mode} is not installed")
        setup_client.flush("")
        command = [sys.executable, "-P", Path(__file__).with_name("scenarios.py"), cluster.manager, mode, scenario]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=WAIT_S)
        assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr

    return run_scenario


@pytest.mark.parametrize("mode", ["threads", "gevent", "eventlet"])
def test_child_forked_in_c_leaves_parents_lock_job_and_claim_alone(run, mode):
    run(mode, "fork")


@pytest.mark.parametrize("mode", ["gevent", "eventlet"])
def test_greenlets_that_share_recipes_exclude_each_other(run, mode):
    run(mode, "concurrency")


@pytest.mark.parametrize("mode", ["freezegun", "time_machine"])
def test_frozen_time_neither_hangs_nor_expires_nor_reorders(run, mode):
    run(mode, "frozen")
