"""SIGTERM at each stage of a server's startup, also as PID 1, and the commands for readiness probes and stop hooks."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from tests.process.support import WAIT_S, environment, eventually, run
from tests.support.servers import permissions
from zkv.core.derived_timers import handover_ms
from zkv.core.settings import ClusterSettings
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.wal.final_rewrite import LIMIT_S

pytestmark = pytest.mark.process

AS_PID_1 = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
STAGES = {
    "imports": """
sys.addaudithook(lambda event, args: event == "import" and args[0] == "click" and terminate())
""",
    "network": """
import threading, zkv.runtime.node.bind_address
zkv.runtime.node.bind_address.choose_address = lambda config: (terminate(), threading.Event().wait())
""",
    "replay": """
from zkv.runtime.wal.writer import WalWriter
def records(wal, original=WalWriter.records):
    for record in original(wal):
        yield record
        terminate()
    os._exit(99)
WalWriter.records = records
""",
}


def run_terminated(stage, module, *arguments):
    if sys.platform != "linux" or subprocess.call([*AS_PID_1, "true"]):
        pytest.skip("no PID namespaces")
    program = "import os, sys\n"
    program += f"assert os.getpid() == 1\nterminate = lambda: os.kill(1, {signal.SIGTERM:d})\n"
    program += f"{STAGES[stage]}\nfrom zkv.cli.{module} import main\nmain()"
    command = [*AS_PID_1, sys.executable, "-P", "-c", program, *arguments]
    return subprocess.call(command, env=environment(), timeout=WAIT_S)


def run_terminated_node(stage, *arguments):
    return run_terminated(stage, "node", "--manager=tcp://127.0.0.1:1", *arguments, *permissions("node", arguments))


@pytest.mark.parametrize(
    "words", ["main node", "main manager", "main gateway", "main web", "main start", "manager", "gateway", "web"]
)
def test_server_as_pid_1_exits_with_0_on_sigterm_during_its_imports(words):
    assert run_terminated("imports", *words.split(), "--no-such-option") == 0


@pytest.mark.parametrize("words", ["main put node", "admin dump"])
def test_other_command_as_pid_1_does_not_report_success_after_sigterm(words):
    assert run_terminated("imports", *words.split(), "--no-such-option") == 128 + signal.SIGTERM


def test_waits_of_a_stopping_node_take_at_most_half_of_the_10_s_that_a_container_gets():
    assert handover_ms(ClusterSettings()) + 1000 * LIMIT_S <= 5000


@pytest.mark.parametrize("stage", ["imports", "network"])
def test_node_as_pid_1_exits_on_sigterm_before_it_listens(stage):
    assert run_terminated_node(stage, "--name=one") == 0


def test_node_as_pid_1_exits_on_sigterm_during_replay_and_keeps_wal(local_cluster, tmp_path):
    options = {"nodes": 1, "replicas": 1, "shards": 4, "data_dir": tmp_path}
    with local_cluster(**options) as cluster, cluster.client() as kv:
        for number in range(10):
            kv.put(f"key{number}", number)
    directory = next(tmp_path.rglob("extent")).parent
    before = {file: file.read_bytes() for file in directory.iterdir()}
    assert run_terminated_node("replay", "--name=server1", f"--data-dir={directory}") == 0
    assert {file: file.read_bytes() for file in directory.iterdir()} == before
    with local_cluster(**options) as cluster, cluster.client() as kv:
        assert kv.mget([f"key{number}" for number in range(10)]) == list(range(10))


@pytest.mark.parametrize(
    ("health", "short_shards", "status"), [("degraded", 0, 0), ("degraded", 1, 3), ("healing", 0, 3), ("healthy", 0, 0)]
)
def test_ready_with_ignore_disks_accepts_only_disk_trouble(monkeypatch, health, short_shards, status):
    reply = {"health": health, "short_shards": short_shards, "starting_shards": 0, "stalls": [], "memory": {}}
    monkeypatch.setattr(AdminLink, "status", lambda _: reply)
    assert run("admin", "ready", "--ignore-disks", "--manager=tcp://127.0.0.1:1").returncode == status
    assert run("admin", "ready", "--manager=tcp://127.0.0.1:1").returncode == (0 if health == "healthy" else 3)


def test_prepare_stop_exit_status_shows_timeout_success_or_refusal(steady_cluster):
    with steady_cluster(nodes=2, replicas=1, shards=64) as cluster:
        common = "--json", f"--manager={cluster.manager}"
        assert run("admin", "prepare-stop", "server1", "--max-wait=0", *common).returncode == 3
        done = run("admin", "prepare-stop", "server1", *common)
        assert (done.returncode, json.loads(done.stdout)) == (0, {"name": "server1", "can_stop": True})
        assert run("admin", "prepare-stop", "server2", *common).returncode == 2


def test_drained_node_exits_with_0_if_sigterm_arrives_during_its_exit(steady_cluster):
    program = "import atexit, signal\natexit.register(signal.raise_signal, signal.SIGTERM)\n"
    program += "from zkv.cli.node import main\nmain()"
    with steady_cluster(nodes=1, replicas=1, shards=2) as cluster:
        manager = f"--manager={cluster.manager}"
        flags = "--name=two", "--in-memory", manager
        with subprocess.Popen([sys.executable, "-P", "-c", program, *flags], env=environment()) as node:
            try:
                eventually(lambda: run("admin", "ready", "two", manager).returncode == 0, "the node has joined")
                assert run("admin", "prepare-stop", "two", manager).returncode == 0
                assert node.wait(WAIT_S) == 0
            finally:
                node.kill()


def test_ready_fails_for_a_silent_node_that_the_manager_still_lists_as_up(steady_cluster, monkeypatch):
    with steady_cluster(nodes=1, shards=2) as cluster:
        common = "admin", "ready", "server1", f"--manager={cluster.manager}"
        assert run(*common, f"--timeout={WAIT_S}").returncode == 0
        with AdminLink(cluster.manager, timeout_s=WAIT_S) as link:
            status = link.status()
        cluster.kill("server1")
        eventually(lambda: cluster.status()["nodes"][0]["state"] == "dead", "the node has exited")
        monkeypatch.setattr(AdminLink, "status", lambda _: status)  # as if no launcher had reported the exit
        refused = run(*common, "--timeout=0.2")
        assert (refused.returncode, "server1 does not reply" in refused.stdout) == (3, True)
