"""A real node tells the manager that it is working during a long step, and falls silent if it is stuck (SAFETY 31)."""

import os
import signal
import subprocess
import sys

import pytest

from tests.process.support import WAIT_S, environment, eventually
from zkv import LocalCluster

pytestmark = pytest.mark.process

PROGRAM = """
import os, select, signal, time
from zkv.runtime.node.cpu_timer import interrupting
from zkv.runtime.signals import Termination

def compute_until_interrupted(times):
    interruptions.clear()
    while len(interruptions) < times:
        pass

def is_awake():
    return bool(select.select([termination.fd], [], [], 0)[0])

interruptions = []
with Termination() as termination, interrupting(lambda: interruptions.append(None), termination):
    compute_until_interrupted(5)
    interruptions.clear()
    time.sleep(0.3)
    assert len(interruptions) <= 2, "a process that waits is not interrupted"
    assert not all(is_awake() for _ in range(3)), "the interruptions do not keep the loop awake"
    os.kill(os.getpid(), signal.SIGTERM)
    compute_until_interrupted(5)
    assert termination.requested and is_awake(), "they do not hide a request to stop"
"""


@pytest.mark.essential
def test_only_processor_time_interrupts_the_main_thread():
    finished = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment(), capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert (finished.returncode, finished.stderr) == (0, "")


HOLDS_THE_LOOP = """
import signal, time

def compute(*_):
    end_s = time.monotonic() + 7
    while time.monotonic() < end_s:
        pass

signal.signal(signal.SIGUSR1, compute)
signal.signal(signal.SIGUSR2, lambda *_: time.sleep(600))
"""


@pytest.mark.slow
def test_node_that_computes_keeps_its_place_and_one_that_blocks_loses_it(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(HOLDS_THE_LOOP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with LocalCluster(nodes=3, shards=8, dead_ms=3000) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        items = {f"key{number}": number for number in range(100)}
        kv.mput(items)
        version = cluster.wait_healthy()["map_version"]
        node = cluster.status()["nodes"][0]
        os.kill(node["pid"], signal.SIGUSR1)
        kv.mput(items)  # it waits for the end of the step
        assert cluster.health()["map_version"] == version
        os.kill(node["pid"], signal.SIGUSR2)
        eventually(lambda: any(event["kind"] == "down" for event in cluster.events()), "the node is marked down")
        kv.mput(items)
        cluster.kill(node["name"])
