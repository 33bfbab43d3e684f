"""Real processes are stopped, and their clocks lose that time, as on a paused virtual machine (SAFETY 11, 28)."""

import os
import signal
import threading
import time
from contextlib import contextmanager

import pytest

from tests.process.support import BRIEFLY_STEADY, eventually
from zkv import LocalCluster

PAUSE_S = 4
STOPPABLE_CLOCK = """
import os, time

def lost_s():
    try:
        return float(os.readlink(f"{os.path.dirname(__file__)}/{os.getpid()}"))
    except FileNotFoundError:
        return 0.0

def clock_gettime(clock, real=time.clock_gettime):
    while True:
        before_s, now_s = lost_s(), real(clock)
        if before_s == lost_s():
            return now_s - before_s

time.clock_gettime = clock_gettime
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(STOPPABLE_CLOCK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with LocalCluster(nodes=3, replicas=3, shards=8, lease_ms=2000, **BRIEFLY_STEADY) as cluster:
        yield cluster


@contextmanager
def paused(cluster, directory, *names):
    """Stop processes. Yield a timer that resumes them shortly after it has been started."""
    status = cluster.status()
    pids = {"manager": status["manager"]["pid"]} | {node["name"]: node["pid"] for node in status["nodes"]}
    for name in names:
        os.kill(pids[name], signal.SIGSTOP)
    since_s = time.monotonic() + 0.1  # by then the signals have taken effect, so no clock goes back

    def resume():
        for name in names:
            (directory / str(pids[name])).symlink_to(str(time.monotonic() - since_s))
            os.kill(pids[name], signal.SIGCONT)

    timer = threading.Timer(0.03, resume)
    try:
        yield timer
    finally:
        if timer.ident is None:
            timer.start()
        timer.join()


def test_rule_11_idle_client_gets_no_old_value_from_a_primary_that_resumes(cluster, tmp_path):
    with cluster.client(timeout_s=30, subscribe=False) as reader, cluster.client(timeout_s=30) as writer:
        primary = writer.put("key", "old").server
        for _ in range(500):  # this opens the direct connection, on which a request overtakes the new map
            assert reader.get("key") == "old"
        with paused(cluster, tmp_path, primary) as resume:
            writer.put("key", "new")
            resume.start()
            assert reader.get("key") == "new"


def test_rule_28_time_passes_for_keys_while_the_manager_and_their_primary_are_paused(cluster, tmp_path):
    with cluster.client(timeout_s=30) as kv:
        primary = kv.put("key", 1, ttl_s=1000).server
        ends_s = time.monotonic() + 1000
        with paused(cluster, tmp_path, "manager", primary):
            time.sleep(PAUSE_S)
        eventually(lambda: time.monotonic() + kv.ttl("key") < ends_s + 1, "the primary catches up")
