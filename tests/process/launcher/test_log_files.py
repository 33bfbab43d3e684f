"""The logs in a run directory can be rotated, and `zkv start --print-logs` prints them."""

import json
import os
import re
import signal
import subprocess
from contextlib import contextmanager, suppress

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, eventually, run
from zkv import LocalCluster
from zkv.launcher.files.logfile import last_line
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.parent_process import DRAINED

pytestmark = pytest.mark.process


def test_every_process_follows_a_renamed_log_also_with_its_crash(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")
    services = {"web": True, "gateway": True, "backup_dir": tmp_path / "backups"}
    logs = [tmp_path / "run" / f"{name}.log" for name in ("manager", "server1", "server2", "web", "gateway", "backup")]
    with LocalCluster(2, 2, shards=4, run_dir=tmp_path / "run", **services, **STEADY) as cluster:
        eventually(lambda: all(log.read_text() for log in logs), "every process has logged")
        for log in [*logs, tmp_path / "run/launcher.log"]:
            log.rename(f"{log}.1")
        eventually(lambda: all(log.exists() for log in logs), "every process has a new log")
        os.kill(RunDir(cluster.run_dir).read()["nodes"][1]["pid"], signal.SIGABRT)
        eventually(lambda: "Fatal Python error" in logs[2].read_text(), "the crash is in the new log")
        eventually(lambda: "server2" in logs[0].read_text(), "the manager has logged the crash")
        assert "SIGABRT" in (tmp_path / "run/launcher.log").read_text()


@pytest.mark.parametrize("way", ["rename", "create", "copytruncate"])
def test_last_line_of_a_node_is_in_the_current_log(tmp_path, way):
    log = tmp_path / "run/server2.log"
    with LocalCluster(2, 1, shards=4, run_dir=tmp_path / "run", **STEADY) as cluster:
        if way == "copytruncate":
            os.truncate(log, 0)
        else:
            log.rename(f"{log}.1")
        if way == "create":
            log.touch()
        cluster.drain("server2")
        eventually(lambda: DRAINED in last_line(log), "the node has left")
    assert b"\0" not in log.read_bytes()


def start_command(tmp_path, *flags):
    places = ("--port=0", f"--run-dir={tmp_path}/run")
    return command("launch", "start", "--nodes=1", "--shards=4", *places, *as_flags(STEADY), *flags)


@contextmanager
def started(tmp_path, *flags, **streams):
    arguments = start_command(tmp_path, *flags)
    with subprocess.Popen(arguments, env=environment(ZKV_PRINT_LOGS="1"), **streams) as launcher:
        try:
            eventually(lambda: "every shard is served" in read(tmp_path / "run/launcher.log"), "the cluster runs")
            yield launcher
        finally:
            launcher.terminate()
            try:
                launcher.wait(WAIT_S)
            finally:
                launcher.kill()


def read(log):
    return log.read_text() if log.exists() else ""


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_print_logs_prints_each_line_once_across_a_rotation(tmp_path, log_format):
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "launcher.log").write_text("a line of the last start\n")
    output = tmp_path / "output"
    flags = ("--gateway-port=0", f"--log-format={log_format}")
    with output.open("wb") as stream, started(tmp_path, *flags, stdout=stream, stderr=stream):
        eventually(lambda: "redis://" in read(run_dir / "gateway.log"), "the gateway listens")
        eventually(lambda: re.search(r"(?m)^manager|\"process\": \"manager", read(output)), "the log is being printed")
        (run_dir / "manager.log").rename(run_dir / "manager.log.1")
    printed = output.read_text().splitlines()
    assert "is ready" in str(printed)
    for name in ("launcher", "manager", "server1", "gateway"):
        logged = (read(run_dir / f"{name}.log.1") + read(run_dir / f"{name}.log")).splitlines()
        if log_format == "json":
            own = [record for record in map(json.loads, printed) if record.pop("process") == name]
            own = [record for record in own if "is ready" not in record["message"] or name != "launcher"]
            assert own == list(map(json.loads, logged))
        else:
            assert [line.split(" | ", 1)[1] for line in printed if line.startswith(f"{name:<8} | ")] == logged


def test_print_logs_prints_the_last_lines_of_a_failed_start(tmp_path):
    (tmp_path / "server1").write_text("not a directory")
    arguments = start_command(tmp_path, "--print-logs", f"--data-dir={tmp_path}")
    done = subprocess.run(arguments, env=environment(), capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode
    assert f"server1  | {last_line(tmp_path / 'run/server1.log')}" in done.stdout


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize("output", ["full", "closed"])
def test_print_logs_does_not_wait_for_its_output(tmp_path, output, log_format):
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "wb") as writer:
        os.set_blocking(writing, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writing, bytes(4096))
        os.set_blocking(writing, True)
        if output == "closed":
            reader.close()
        with started(tmp_path, f"--log-format={log_format}", stdout=writer, stderr=writer) as launcher:
            assert run("launch", "restart", "manager", f"--run-dir={tmp_path}/run").returncode == 0
        assert launcher.returncode == 0


def test_print_logs_is_refused_with_detach(tmp_path):
    done = run("launch", "start", "--print-logs", "--detach", "--port=0", f"--run-dir={tmp_path}/run")
    assert done.returncode == 2
    assert not (tmp_path / "run").exists()
