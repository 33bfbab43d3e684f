"""What operators see while the nodes of a restarted cluster replay their WAL, and after an incomplete stop."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, as_flags, command, environment, eventually, run, succeed
from zkv import Client
from zkv.cli import launch

pytestmark = pytest.mark.process

SLOW_REPLAY = """
import os, sys, time
if "zkv.cli.node" in sys.orig_argv:
    from zkv.runtime.wal.writer import WalWriter
    original = WalWriter.records
    def records(self):
        for record in original(self):
            yield record
            time.sleep(0.2 if os.path.exists(__file__) else 0)
    WalWriter.records = records
"""
"""A `sitecustomize` that slows the replay down until it is deleted."""
SLOW_EXIT = """
import sys
if "zkv.cli.node" in sys.orig_argv:
    from zkv.runtime.signals import Termination
    Termination._on_signal = lambda *_: None
"""
"""A `sitecustomize` with which nodes run until they are killed."""


def test_restart_shows_its_progress_and_loses_no_shard(tmp_path):
    here = {"ZKV_RUN_DIR": str(tmp_path / "run")}
    start = ("start", "--detach", "--port=0", "--nodes=2", "--shards=8", "--on-loss=reset", *as_flags(NO_FAILOVER))

    def manager():
        return json.loads(Path(here["ZKV_RUN_DIR"], "cluster.json").read_text())["manager"]["endpoint"]

    def status():
        return json.loads(succeed("admin", "status", "--json", **here))

    try:
        succeed("launch", *start, **here)
        with Client(manager(), WAIT_S) as kv:
            for number in range(1000):
                kv.put(f"key{number}", number)
        succeed("launch", "stop", **here)
        brake = tmp_path / "sitecustomize.py"
        brake.write_text(SLOW_REPLAY)
        variables = environment(**here)
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, (str(tmp_path), variables.get("PYTHONPATH"))))
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(command("launch", *start), env=variables, **pipes) as starting:
            try:
                assert starting.stderr.readline().startswith("starting: ")
                eventually(lambda: status()["starting_shards"] == 8, "all shards are starting")
                assert (status()["health"], status()["lost_shards"]) == ("unavailable", 0)
                text = succeed("admin", "status", **here)
                assert text.startswith("starting: ")
                assert "LOST" not in text
                assert "reset-shards" not in text
                assert run("admin", "ready", **here).returncode == 3
                assert run("admin", "reset-shards", "--all-lost", "--yes", **here).returncode == 2
            finally:
                brake.unlink()
            output, _ = starting.communicate(timeout=WAIT_S)
        assert (starting.returncode, "starting: " in output) == (0, False)
        kinds = {json.loads(line)["kind"] for line in succeed("admin", "events", "--json", **here).splitlines()}
        assert "regained" in kinds
        assert kinds.isdisjoint(("lost", "reset"))
        with Client(manager(), WAIT_S) as kv:
            assert kv.count() == 1000
    finally:
        run("launch", "stop", **here)


def test_stop_with_on_loss_reset_ends_the_manager_without_waiting_for_a_slow_node(tmp_path):
    """The manager would otherwise re-create the shards of the nodes that have exited on the slow one."""
    here = {"ZKV_RUN_DIR": str(tmp_path / "run")}
    (tmp_path / "sitecustomize.py").write_text(SLOW_EXIT)
    path = os.pathsep.join(filter(None, (str(tmp_path), environment().get("PYTHONPATH"))))
    try:
        size = "--nodes=1", "--shards=1024"
        succeed("launch", "start", "--detach", "--port=0", *size, "--on-loss=reset", PYTHONPATH=path, **here)
    finally:
        run("launch", "stop", **here)
    (log,) = tmp_path.rglob("launcher.log")
    after_stop = log.read_text().partition("stopping: ")[2]
    assert after_stop.index("manager") < after_stop.index("server1")


def test_stop_fails_if_a_machine_was_not_reached(tmp_path, monkeypatch):
    monkeypatch.setattr(launch, "call_launcher", lambda *_, **__: {"unreached": ["host2"], "incomplete": True})
    stopped = run("launch", "stop", "--yes", f"--run-dir={tmp_path}")
    assert (stopped.returncode, "host2" in stopped.stderr) == (3, True)
