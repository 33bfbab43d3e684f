"""`zkv-launch` as a command: starting and stopping clusters. However a cluster stops, no process may remain."""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import (
    NO_FAILOVER,
    WAIT_S,
    answering,
    as_flags,
    command,
    environment,
    eventually,
    gone,
    is_up,
    marked_processes,
    run,
    succeed,
)
from tests.support.wording import check_wording
from zkv import Client
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.system import start_time_of

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="looks for processes as Linux shows them"),
]

ANY_CLUSTER = ("--shards", "64", "--port", "0", *as_flags(NO_FAILOVER))
SINGLE = ("--nodes", "1", *ANY_CLUSTER)
PAIR = ("--nodes", "2", "--rep", "2", *ANY_CLUSTER)
SMALL = ("--nodes", "3", "--rep", "2", *ANY_CLUSTER)
# With these flags, no node is declared dead by a timeout during a test.
NO_TIMEOUTS = ("--suspect-ms", "300000", "--dead-ms", "600000")


class Launched:
    """A launcher running in the foreground, as if in its own terminal."""

    def __init__(self, run_dir: Path, *arguments: str) -> None:
        self.run_dir = run_dir
        self.process = subprocess.Popen(
            command("launch", "start", "--run-dir", str(run_dir), *arguments),
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=0,
        )
        assert self.process.stdout is not None
        self.output = ""
        for line in self.process.stdout:
            self.output += line
            if line.startswith("  zkv stop"):  # the last of the example commands, printed when ready
                break
        else:
            self.end()
            pytest.fail(self.output)

    def command(self, what: str, *arguments: str) -> str:
        return succeed("launch", what, *arguments, "--run-dir", str(self.run_dir))

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = json.loads(self.command("status", "--json"))
        return status

    @property
    def manager(self) -> str:
        return str(self.status()["manager"]["endpoint"])

    def node(self, name: str) -> dict[str, Any]:
        found: dict[str, Any] = next(node for node in self.status()["nodes"] if node["name"] == name)
        return found

    def pids(self) -> list[int]:
        status = self.status()
        return [entry["pid"] for entry in [status["manager"], *status["nodes"]] if entry["up"]]

    def clean_exits(self) -> list[str]:
        """Return the processes that the launcher's log shows with exit status 0, in order."""
        return re.findall(r"launcher: (\w+) [a-z ]+ 0$", (self.run_dir / "launcher.log").read_text(), re.MULTILINE)

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
        self.process.communicate(timeout=WAIT_S)


Launch = Callable[..., Launched]


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Launch]:
    """Return a function that starts a foreground launcher, by default of one node. All are stopped after the test."""
    with ExitStack() as stack:

        def launch(*arguments: str, run_dir: Path = tmp_path / "run") -> Launched:
            launched = Launched(run_dir, *(arguments or SINGLE))
            stack.callback(launched.end)
            return launched

        yield launch


# --- starting and stopping ----------------------------------------------------------------------------------------


def test_detached_cluster_from_start_to_stop(tmp_path: Path) -> None:
    run_dir = str(tmp_path / "run")
    output = succeed("launch", "start", *SMALL, "--detach", "--run-dir", run_dir)
    status = json.loads(succeed("launch", "status", "--json", "--run-dir", run_dir))

    assert set(status) == {"manager", "nodes"}
    assert set(status["manager"]) == {"endpoint", "pid", "up"}
    assert [set(node) for node in status["nodes"]] == [{"name", "pid", "endpoint", "up", "state", "boot"}] * 3
    assert [node["name"] for node in status["nodes"]] == ["server1", "server2", "server3"]
    for entry in [status["manager"], *status["nodes"]]:
        assert entry["up"] is True
        assert is_up(entry["pid"])
        assert re.fullmatch(r"tcp://127\.0\.0\.1:\d+", entry["endpoint"])
        assert re.search(rf"\b{entry['pid']} +{re.escape(entry['endpoint'])}$", output, re.MULTILINE)

    manager = status["manager"]["endpoint"]
    assert f"export ZKV_RUN_DIR={run_dir}\n" in output
    with AdminLink(manager) as link:
        cluster = link.status()
    assert cluster["inactive_shards"] == 0  # start returns only when every shard is served
    assert (cluster["shards"], cluster["replicas"]) == (64, 2)
    assert re.fullmatch(r"OK, server[123]\n", succeed("client", "put", "key1", "value1", ZKV_MANAGER=manager))

    assert (tmp_path / "run" / "cluster.json").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "run" / "control.sock").stat().st_mode & 0o777 == 0o600
    record = json.loads((tmp_path / "run" / "cluster.json").read_text())
    launcher = record["supervisor"]["pid"]
    assert [node["pid"] for node in record["nodes"]] == [node["pid"] for node in status["nodes"]]
    assert all(re.fullmatch(r"[0-9a-f]{16}", node["boot"]) for node in record["nodes"])

    stopped = succeed("launch", "stop", "--run-dir", run_dir)
    assert run_dir in stopped
    check_wording(stopped)
    assert all(not is_up(entry["pid"]) for entry in [status["manager"], *status["nodes"]])
    assert gone(launcher)
    assert sorted(path.name for path in (tmp_path / "run").iterdir()) == [
        "data",
        "last-start.json",
        "launcher.log",
        "lock",
        "manager.log",
        "server1.log",
        "server2.log",
        "server3.log",
    ]


def test_commands_and_client_find_cluster_through_run_directory(
    launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = launch()
    run_dir = {"ZKV_RUN_DIR": str(cluster.run_dir)}
    closed_port = "tcp://127.0.0.1:1"
    assert "OK" in succeed("client", "put", "key1", "value1", **run_dir)
    assert "server1" in succeed("admin", "status", **run_dir)
    assert json.loads(succeed("bench", "--operations", "10", "--keys", "10", "--json", **run_dir))
    assert "server1" in succeed("launch", "status", **run_dir)
    monkeypatch.setenv("ZKV_RUN_DIR", str(cluster.run_dir))
    with Client() as kv:
        assert kv.get("key1") == "value1"

    # ZKV_MANAGER overrides ZKV_RUN_DIR, and --manager overrides both.
    assert closed_port in run("client", "get", "key1", "--timeout", "0.2", **run_dir, ZKV_MANAGER=closed_port).stderr
    assert "value1" in succeed(
        "client", "get", "key1", "--manager", cluster.manager, **run_dir, ZKV_MANAGER=closed_port
    )

    # If the cluster of ZKV_RUN_DIR has exited, commands do not fall back to the default port.
    record = cluster.run_dir / "cluster.json"
    left = record.read_text()
    cluster.end()
    record.write_text(left)  # as a killed launcher would leave it
    done = run("client", "flush", "--all", "--yes", **run_dir)
    assert (done.returncode, done.stdout) == (3, "")
    assert str(cluster.run_dir) in done.stderr
    check_wording(done.stderr)
    with Client() as kv:  # no error, because the cluster may be started later
        assert kv.manager == "tcp://127.0.0.1:5550"
    record.unlink()


@pytest.mark.parametrize("request_", [["status"], ["stop"], ["kill", "server1"], ["restart", "manager"]])
def test_request_without_cluster_exits_with_status_3(tmp_path: Path, request_: list[str]) -> None:
    done = run("launch", *request_, "--run-dir", str(tmp_path / "run"))
    assert done.returncode == 3
    assert str(tmp_path / "run") in done.stderr
    check_wording(done.stderr)
    assert not (tmp_path / "run").exists()


def test_status_shows_killed_node_as_dead(launch: Launch) -> None:
    cluster = launch(*PAIR)
    pid = cluster.node("server2")["pid"]
    output = cluster.command("kill", "server2")
    assert re.search(rf"server2 .*\b{pid}\b.*{re.escape(str(cluster.run_dir))}", output)
    check_wording(output)
    assert cluster.node("server2").items() >= {"pid": None, "up": False, "state": "dead"}.items()
    assert re.search(r"^server2 +- +dead +tcp://", cluster.command("status"), re.MULTILINE)
    done = run("launch", "kill", "server2", "--run-dir", str(cluster.run_dir))
    assert (done.returncode, "server2" in done.stderr) == (3, True)
    check_wording(done.stderr)


def test_run_directory_may_be_longer_than_socket_address(tmp_path: Path) -> None:
    run_dir = str(tmp_path / ("long" * 30))
    succeed("launch", "start", *SINGLE, "--detach", "--run-dir", run_dir)
    assert "server1" in succeed("launch", "status", "--run-dir", run_dir)
    succeed("launch", "stop", "--run-dir", run_dir)


def test_kill_and_stop_prompt_on_terminal_before_losing_keys(launch: Launch) -> None:
    """The other tests run these commands without a terminal, where they do not prompt."""
    cluster = launch(*PAIR, "--durability", "none")
    run_dir = {"ZKV_RUN_DIR": str(cluster.run_dir)}
    succeed("client", "put", "key1", "value1", **run_dir)
    done = answering("n", "launch", "kill", "server1", "server2", **run_dir)
    assert re.search(rf"\b2\b.*{re.escape(str(cluster.run_dir))}.*\b2\b", done.stdout)
    check_wording(done.stdout)
    done = answering("n", "launch", "stop", **run_dir)
    assert re.search(rf"{re.escape(str(cluster.run_dir))}.*\b1\b", done.stdout)
    check_wording(done.stdout)
    assert done.returncode == 130
    assert "value1" in succeed("client", "get", "key1", **run_dir)
    assert "?" not in answering("n", "launch", "stop", "--yes", **run_dir).stdout
    assert cluster.process.wait(WAIT_S) == 0


# --- no orphaned processes --------------------------------------------------------------------------------------------


def test_ctrl_c_stops_manager_then_nodes(launch: Launch) -> None:
    cluster = launch(*PAIR)
    pids = cluster.pids()
    group = os.getpgid(cluster.process.pid)
    assert all(os.getpgid(pid) != group for pid in pids)  # so Ctrl-C reaches only the launcher
    os.killpg(group, signal.SIGINT)
    assert cluster.process.wait(WAIT_S) == 0
    assert not any(is_up(pid) for pid in pids)
    exits = cluster.clean_exits()
    assert exits[0] == "manager"  # otherwise it would take the first node out of its shards (SAFETY 72)
    assert sorted(exits[1:]) == ["server1", "server2"]


def test_ctrl_c_during_start_cleans_up(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    process = subprocess.Popen(
        command("launch", "start", *SINGLE, "--run-dir", str(run_dir)),
        env=environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    eventually((run_dir / "manager.log").exists, "the manager is started")
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=WAIT_S)
    assert "Traceback" not in errors
    assert not (run_dir / "cluster.json").exists()


def test_stop_shuts_down_paused_processes_cleanly(launch: Launch) -> None:
    cluster = launch()
    pids = cluster.pids()
    cluster.command("kill", "server1", "manager", "--signal", "STOP")
    cluster.command("stop")
    assert not any(is_up(pid) for pid in pids)
    assert cluster.process.wait(WAIT_S) == 0
    assert {"server1", "manager"} <= set(cluster.clean_exits())  # not killed after a timeout


def test_killed_launcher_leaves_no_process_and_allows_new_start(launch: Launch) -> None:
    cluster = launch(*PAIR)
    pids = cluster.pids()
    port = cluster.manager.rpartition(":")[2]
    cluster.command("kill", "server2", "--signal", "STOP")  # so that it cannot handle SIGTERM
    cluster.process.kill()
    assert all(gone(pid) for pid in pids)
    cluster.process.wait(WAIT_S)
    assert (cluster.run_dir / "cluster.json").exists()  # the killed launcher could not remove it
    assert (cluster.run_dir / "control.sock").exists()
    assert run("launch", "status", "--run-dir", str(cluster.run_dir)).returncode == 3

    again = launch(*PAIR, "--port", port)
    assert again.manager.rpartition(":")[2] == port
    assert not set(again.pids()) & set(pids)
    assert run("client", "get", "key1", ZKV_MANAGER=again.manager).returncode == 1  # a new, empty cluster


def test_start_kills_a_recorded_process_only_if_it_is_a_server_of_this_directory(
    launch: Launch, tmp_path: Path
) -> None:
    """After a copy or a reboot, the same pid and start time may belong to another directory or program."""
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (run_dir / "lock").touch()
    left, entries = {}, []
    with ExitStack() as stack:
        for number, differs in enumerate(("nothing", "start_time", "directory", "program"), start=1):
            program = [sys.executable, "-c", "input()", "other" if differs == "program" else "zkv.cli.node"]
            directory = tmp_path if differs == "directory" else run_dir
            left[differs] = process = stack.enter_context(
                subprocess.Popen(program, stdin=subprocess.PIPE, cwd=directory)
            )
            stack.callback(process.kill)
            start_time = "1" if differs == "start_time" else start_time_of(process.pid)
            entries.append({"name": f"server{number}", "pid": process.pid, "start_time": start_time})
        (run_dir / "cluster.json").write_text(json.dumps({"format": 1, "manager": None, "nodes": entries}))
        launch()
        statuses = {differs: process.poll() for differs, process in left.items()}
    assert statuses == {"nothing": -signal.SIGKILL, "start_time": None, "directory": None, "program": None}


# --- refused requests -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("detach", [["--detach"], []])
def test_start_on_port_in_use_is_refused(tmp_path: Path, detach: list[str]) -> None:
    before = marked_processes().keys()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = run("launch", "start", "--port", str(port), *detach, "--run-dir", str(tmp_path / "run"))
    assert done.returncode == 2
    assert str(port) in done.stderr
    check_wording(done.stderr)
    assert marked_processes().keys() <= before


def test_start_in_foreign_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "state").write_text("precious")
    done = run("launch", "start", *SMALL, "--run-dir", str(tmp_path / "mine"))
    assert done.returncode == 2
    check_wording(done.stderr)
    assert (tmp_path / "mine" / "state").read_text() == "precious"
    (tmp_path / "mine" / "state").unlink()


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["start", "--nodes", "2", "--rep", "3"], "--replicas.*--nodes"),
        (["start", "--nodes", "0"], r"--nodes\b.*\b0\b"),
        (["start", "--lease-ms", "100000"], "--lease-ms.*100000"),
        (["start", "--port", "70000"], "70000"),
        (["kill"], "NAME"),
        (["kill", "server1", "--after", "-1"], "--after"),
        (["kill", "server1", "--signal", "HUP"], "HUP"),
        (["restart"], r"manager\|NAME"),
    ],
)
def test_invalid_arguments_exit_with_status_2(tmp_path: Path, arguments: list[str], named: str) -> None:
    done = run("launch", *arguments, "--run-dir", str(tmp_path / "run"))
    assert done.returncode == 2
    assert re.search(named, done.stderr)
    assert not (tmp_path / "run").exists()


# --- deaths -------------------------------------------------------------------------------------------------------


def assert_reported(cluster: Launched, name: str) -> None:
    """Wait for the manager's event about the death of `name`, and check that its evidence is the launcher's report."""
    boot = cluster.node(name)["boot"]
    with AdminLink(cluster.manager, timeout_s=WAIT_S) as link:
        (death,) = eventually(
            lambda: [event for event in link.events()[0] if event["kind"] == "death" and event["boot"] == boot],
            "the death is reported",
        )
    check_wording(death["evidence"])


def test_reaped_node_is_reported_to_manager(launch: Launch) -> None:
    cluster = launch(*PAIR, *NO_TIMEOUTS)
    os.kill(cluster.node("server2")["pid"], signal.SIGKILL)  # bypassing the launcher
    assert_reported(cluster, "server2")
    with AdminLink(cluster.manager) as link:
        states = {node["name"]: node["state"] for node in link.status()["nodes"]}
    assert states == {"server1": "up", "server2": "dead"}


def test_death_is_reported_to_a_manager_that_was_down(launch: Launch) -> None:
    cluster = launch(*PAIR, *NO_TIMEOUTS, "--no-manager-restart")
    cluster.command("kill", "manager")
    cluster.command("kill", "server2")
    assert cluster.status()["manager"]["up"] is False  # the launcher still replies
    cluster.command("restart", "manager")
    assert_reported(cluster, "server2")


def test_death_is_reported_to_a_manager_that_was_paused(launch: Launch) -> None:
    cluster = launch(*PAIR, *NO_TIMEOUTS)
    cluster.command("kill", "manager", "--signal", "STOP")
    cluster.command("kill", "server2")
    cluster.command("status")
    cluster.command("kill", "manager", "--signal", "CONT")
    assert_reported(cluster, "server2")


def test_kill_with_after_delays_the_signal(launch: Launch) -> None:
    cluster = launch(*PAIR)
    pids = {name: cluster.node(name)["pid"] for name in ("server1", "server2")}
    output = cluster.command("kill", "server2", "--after", "3600")
    assert re.search(rf"server2 .*\b{pids['server2']}\b.*SIGKILL.*3600", output)
    check_wording(output)
    cluster.command("kill", "server1", "--after", "0.05")
    assert gone(pids["server1"])
    eventually(lambda: not cluster.node("server1")["up"], "server1 is reaped")
    assert is_up(pids["server2"])


# --- the manager --------------------------------------------------------------------------------------------------


def test_manager_that_dies_is_restarted_on_its_port_with_its_state(launch: Launch) -> None:
    cluster = launch()
    before = cluster.status()["manager"]
    with AdminLink(before["endpoint"]) as link:
        map_before = link.status()
    cluster.command("kill", "manager")
    eventually(lambda: cluster.status()["manager"]["up"], "the manager is up again")
    after = cluster.status()["manager"]
    assert after["endpoint"] == before["endpoint"]
    assert after["pid"] != before["pid"]
    with AdminLink(after["endpoint"], timeout_s=WAIT_S) as link:
        map_after = link.status()
    assert map_after["cluster"] == map_before["cluster"]
    assert map_after["map_version"] >= map_before["map_version"]


def test_manager_is_restarted_after_repeated_kills(launch: Launch) -> None:
    cluster = launch()
    for _ in range(3):
        pid = eventually(lambda: cluster.status()["manager"]["pid"], "the manager is up")
        cluster.command("kill", "manager")
        assert not is_up(pid)
    eventually(lambda: cluster.status()["manager"]["up"], "the manager is up again")
    succeed("client", "put", "key1", "value1", "--timeout", "20", ZKV_MANAGER=cluster.manager)


def test_restart_replaces_running_manager_on_same_port(launch: Launch) -> None:
    cluster = launch()
    before = cluster.status()["manager"]
    output = cluster.command("restart", "manager")
    after = cluster.status()["manager"]
    assert re.search(rf"{re.escape(after['endpoint'])} .*\b{after['pid']}\b", output)
    check_wording(output)
    assert (after["endpoint"], after["pid"] != before["pid"]) == (before["endpoint"], True)


def test_manager_stays_down_with_no_manager_restart(launch: Launch) -> None:
    cluster = launch(*SINGLE, "--no-manager-restart")
    endpoint = cluster.manager
    cluster.command("kill", "manager")
    assert cluster.status()["manager"] == {"endpoint": endpoint, "pid": None, "up": False}
    assert re.search(r"^manager +- +dead +tcp://", cluster.command("status"), re.MULTILINE)
    done = run("client", "get", "key1", "--timeout", "0.3", ZKV_MANAGER=endpoint)
    assert done.returncode == 3
    assert done.stderr.count("\n") == 1
    cluster.command("restart", "manager")
    assert cluster.status()["manager"]["up"] is True
    assert run("client", "get", "key1", ZKV_MANAGER=endpoint).returncode == 1


def test_port_of_dead_manager_is_released_with_no_manager_restart(launch: Launch) -> None:
    """Connections are refused immediately, and a manager started manually on that port finds its cluster."""
    cluster = launch(*SINGLE, "--no-manager-restart")
    endpoint = cluster.manager
    port = int(endpoint.rpartition(":")[2])
    succeed("client", "put", "key1", "value1", ZKV_MANAGER=endpoint)
    cluster.command("kill", "manager")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    secret = json.loads((cluster.run_dir / "cluster.json").read_text())["secret"]
    manual = command("manager", "--state-dir", str(cluster.run_dir / "state"), "--bind", endpoint, "--secret", secret)
    with subprocess.Popen(manual, env=environment(), stderr=subprocess.DEVNULL) as manager:
        try:
            eventually(lambda: run("client", "get", "key1", ZKV_MANAGER=endpoint).returncode == 0, "the manager serves")
            refused = run("launch", "restart", "manager", "--run-dir", str(cluster.run_dir))
            assert refused.returncode == 2
            assert str(port) in refused.stderr
            check_wording(refused.stderr)
        finally:
            manager.terminate()
    cluster.command("restart", "manager")
    assert succeed("client", "get", "key1", "--raw", ZKV_MANAGER=endpoint).strip() == "value1"


# --- tests that leave the cluster as it is, and so share one -------------------------------------------------------


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Launched]:
    launched = Launched(tmp_path_factory.mktemp("shared") / "run", *PAIR)
    yield launched
    launched.end()


@pytest.mark.parametrize("detach", [["--detach"], []])
def test_second_start_in_same_run_directory_is_refused(cluster: Launched, detach: list[str]) -> None:
    pids = cluster.pids()
    done = run("launch", "start", *SMALL, *detach, "--run-dir", str(cluster.run_dir))
    assert done.returncode == 2
    assert str(cluster.process.pid) in done.stderr
    assert f"zkv stop --run-dir {cluster.run_dir}" in done.stderr
    check_wording(done.stderr)
    assert cluster.pids() == pids


def test_second_cluster_on_same_port_is_refused(cluster: Launched, tmp_path: Path) -> None:
    port = cluster.manager.rpartition(":")[2]
    done = run("launch", "start", "--port", port, "--detach", "--run-dir", str(tmp_path / "second"))
    assert done.returncode == 2
    assert re.search(rf"\b{port}\b.*--port", done.stderr)
    assert done.stderr.count("\n") == 1


def test_kill_of_unknown_name_lists_known_names(cluster: Launched) -> None:
    done = run("launch", "kill", "server4", "--run-dir", str(cluster.run_dir))
    assert done.returncode == 2
    assert re.fullmatch(r"Error: .*'server4'.* server1, server2, manager\n", done.stderr)


def test_stop_and_cont_signals_pause_and_resume_node(cluster: Launched) -> None:
    pid = cluster.node("server1")["pid"]

    def state() -> str:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]

    assert "SIGSTOP" in cluster.command("kill", "server1", "--signal", "stop")
    eventually(lambda: state() == "T", "server1 is stopped")
    assert cluster.node("server1")["up"] is True
    cluster.command("kill", "server1", "--signal", "CONT")
    eventually(lambda: state() != "T", "server1 resumes")


def test_children_do_not_inherit_run_directory_lock(cluster: Launched) -> None:
    """Otherwise a child that outlives its launcher for a moment would prevent the next start."""
    for pid in cluster.pids():
        for fd in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # the process has closed it since the listing
                assert os.readlink(fd) != str(cluster.run_dir / "lock")
    with (cluster.run_dir / "lock").open() as lock, pytest.raises(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_idle_launcher_does_not_busy_poll(cluster: Launched) -> None:

    def switches() -> int:
        text = Path(f"/proc/{cluster.process.pid}/status").read_text()
        return int(re.findall(r"^voluntary_ctxt_switches:\s+(\d+)", text, re.MULTILINE)[0])

    cluster.command("status")  # once it replies, the start is complete
    start_s, before = time.monotonic(), switches()
    time.sleep(0.5)  # the measurement interval
    assert switches() - before <= 10 * (time.monotonic() - start_s)
