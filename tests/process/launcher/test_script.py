"""`launch/launch.py` runs as a program, and options without a command mean `start`."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT
from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process

SCRIPT = ROOT / "launch/launch.py"


def test_options_without_a_command_start_a_cluster(tmp_path):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = environment() | {"PATH": path, "ZKV_RUN_DIR": str(tmp_path / "run")}

    def launch(line):
        return subprocess.run([SCRIPT, *line.split()], env=env, capture_output=True, text=True, timeout=2 * WAIT_S)

    assert "Commands:" in launch("--help").stdout
    try:
        started = launch("--nodes 2 --rep 1 --port 0 --detach --session-ttl-ms 1h")
        assert started.returncode == 0, started.stderr
        assert len(json.loads(launch("status --json").stdout)["nodes"]) == 2
    finally:
        launch("stop --yes")
    stopped = launch("status")
    assert (stopped.returncode, "`zkv start --detach`" in stopped.stderr) == (3, True)


def test_python_without_the_dependencies_hands_over_to_the_venv(tmp_path):
    copy, python = tmp_path / "launch/launch.py", tmp_path / ".venv/bin/python"
    copy.parent.mkdir()
    copy.write_bytes(SCRIPT.read_bytes())
    command = [sys.executable, "-I", "-S", copy, "--nodes", "5"]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert (refused.returncode, "`make demo`" in refused.stderr) == (1, True)

    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o755)
    (tmp_path / ".venv/pyvenv.cfg").touch()
    assert subprocess.check_output(command, text=True, timeout=WAIT_S) == f"{copy} --nodes 5\n"
