"""Starts, stops and requests on a machine that is 40 times slower, in virtual time. No process is started."""

import heapq
import itertools
import signal
import socket
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.support.busy_machine import BusyMachine
from zkv.errors import ManagerUnreachable, NoAnswer
from zkv.launcher.control.channel import call
from zkv.launcher.factory import create_supervisor
from zkv.launcher.files.rundir import FORMAT, RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.processes import Process
from zkv.launcher.shutdown import Shutdown
from zkv.launcher.spec import MANAGER, ClusterSpec, NodeTraits
from zkv.launcher.start_wait import STALL_S, StartWait
from zkv.runtime import deadlines
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.discovery import address_of, pids_in

SLOWDOWN = 40
LAUNCHER_PID, MANAGER_PID, NODE_PID = 1, 2, 3


@pytest.fixture
def machine(monkeypatch):
    return BusyMachine(monkeypatch)


class VirtualLoop:
    call_at = Loop.call_at

    def __init__(self, machine):
        self._machine = machine
        self._timers = []
        self._order = itertools.count()

    def call_later(self, delay_s, callback):
        heapq.heappush(self._timers, (self._machine.now_s + max(delay_s, 0.01), next(self._order), callback))

    def run(self):
        while self._timers:
            due_s, _, callback = heapq.heappop(self._timers)
            self._machine.advance(due_s - self._machine.now_s)
            callback()


class Server(Process):
    """A process that exits `exit_s` after a signal, or only when it is killed if that is None."""

    def __init__(self, name, pid, loop, history, exit_s):
        super().__init__(name)
        self.pid = pid
        self.start_time = "1"
        self.endpoint = "tcp://127.0.0.1:1"
        self._loop = loop
        self._history = history
        self._exit_s = exit_s
        self.shutdown = None

    def signal(self, number):
        if number == signal.SIGKILL:
            self._exit("is killed")
        elif number != signal.SIGCONT:
            self._history.append(f"{self.name} is asked")
            if self._exit_s is not None:
                self._loop.call_later(self._exit_s, lambda: self._exit("exits"))

    def _exit(self, how):
        if self.up:
            self.up = False
            self._history.append(f"{self.name} {how}")
            self.shutdown.on_exit(self, how)


def stop(machine, *, node_exit_s):
    loop = VirtualLoop(machine)
    history = []
    manager = Server(MANAGER, MANAGER_PID, loop, history, exit_s=SLOWDOWN)
    node = Server("server1", NODE_PID, loop, history, exit_s=node_exit_s)
    cluster = Mock(spec=[], phase="stopping", nodes=Mock(children=lambda: [node]))
    shutdown = Shutdown(cluster, loop, managers=lambda: [manager], slack_s=lambda: 0.0, on_last_stage=Mock())
    manager.shutdown = node.shutdown = shutdown
    shutdown.begin()
    loop.run()
    return history


def test_stop_keeps_its_order_and_kills_no_slow_process(machine):
    machine.slowdowns = {MANAGER_PID: SLOWDOWN, NODE_PID: SLOWDOWN}
    history = stop(machine, node_exit_s=SLOWDOWN)
    assert history == ["manager is asked", "manager exits", "server1 is asked", "server1 exits"]


@pytest.mark.parametrize("node_slowdown", [1, SLOWDOWN], ids=["blocked", "in an endless loop"])
def test_stop_kills_a_hung_node_on_a_busy_machine(machine, node_slowdown):
    machine.slowdowns = {MANAGER_PID: SLOWDOWN, NODE_PID: node_slowdown}
    assert stop(machine, node_exit_s=None)[-1] == "server1 is killed"


@pytest.mark.parametrize(("timeout_s", "gives_up_s"), [(None, SLOWDOWN * STALL_S), (60, 60)])
def test_start_waits_for_slow_processes_unless_it_has_a_timeout(machine, timeout_s, gives_up_s):
    machine.slowdowns = {NODE_PID: SLOWDOWN}
    wait = StartWait(0, timeout_s, lambda: [NODE_PID], is_resuming=False)
    while wait.left_s(machine.now_s, is_loading=False) > 0:
        machine.advance(0.25)
    assert machine.now_s == pytest.approx(gives_up_s, rel=0.02)


def test_progress_of_a_start_ends_the_allowance_for_earlier_starvation(machine):
    machine.slowdowns = {NODE_PID: SLOWDOWN}
    wait = StartWait(0, None, lambda: [NODE_PID], is_resuming=False)
    for _ in range(100):
        machine.advance(1)
        wait.left_s(machine.now_s, is_loading=False)
    wait.record_progress(machine.now_s)
    assert wait.left_s(machine.now_s, is_loading=False) == STALL_S


@pytest.mark.parametrize(("lacks_data", "without_data"), [(False, set()), (True, set()), (False, {"server1"})])
def test_log_says_that_every_shard_is_served_only_if_that_is_true(tmp_path, monkeypatch, lacks_data, without_data):
    logger = Mock()
    monkeypatch.setattr("zkv.launcher.supervisor.logger", logger)
    launcher = create_supervisor(ClusterSpec(str(tmp_path), 1, 1), on_ready=Mock(), say=Mock())
    launcher._previous_nodes = {"server1": NodeTraits()}
    launcher._files = launcher._finish_start = launcher._fail = Mock()
    launcher._start_watch = Mock(lacks_data=lacks_data, logs=Mock(warnings={}, without_data=without_data))
    with closing(launcher._loop):
        launcher._on_served({"nodes": []})
    assert logger.info.called == (not lacks_data and not without_data)


def record_cluster(path, endpoint="tcp://127.0.0.1:1"):
    def process(pid, start_time="1"):
        return {"pid": pid, "start_time": start_time, "endpoint": endpoint}

    exited, elsewhere = process(None, None), process(4, None)
    nodes = [process(NODE_PID), exited, elsewhere]
    run_dir = RunDir(path)
    run_dir.write(
        {"format": FORMAT, "supervisor": process(LAUNCHER_PID), "manager": process(MANAGER_PID), "nodes": nodes}
    )
    return run_dir


def test_only_the_running_processes_of_the_named_cluster_on_this_machine_are_awaited(tmp_path):
    assert pids_in(tmp_path) == []
    record_cluster(tmp_path)
    assert pids_in(tmp_path) == [LAUNCHER_PID, MANAGER_PID, NODE_PID]
    assert pids_in(tmp_path, managers="tcp://localhost:1", with_nodes=False) == [LAUNCHER_PID, MANAGER_PID]
    assert pids_in(tmp_path, managers="tcp://127.0.0.1:2") == []


@pytest.fixture
def hurried(machine, monkeypatch):
    """A machine on which a second passes whenever a caller begins to block, which it then does only briefly."""
    next_wait_s = deadlines.Deadline.next_wait_s

    def pass_a_second(deadline):
        machine.advance(1)
        return min(next_wait_s(deadline), 0.001)

    monkeypatch.setattr(deadlines.Deadline, "next_wait_s", pass_a_second)
    return machine


@pytest.mark.parametrize(("slow_pid", "factor"), [(LAUNCHER_PID, 4), (NODE_PID, 4), (4, 1)])
def test_request_to_the_launcher_waits_longer_if_one_of_its_processes_is_slow(hurried, tmp_path, slow_pid, factor):
    hurried.slowdowns = {slow_pid: 4}
    run_dir = record_cluster(tmp_path)
    with socket.socket(socket.AF_UNIX) as silent, address_of(str(run_dir.socket)) as address:
        silent.bind(address)
        silent.listen()
        with pytest.raises(NoAnswer):
            call(run_dir, {"do": "stop"}, timeout_s=20)
    assert hurried.now_s == pytest.approx(20 * factor, rel=0.1)


@pytest.mark.parametrize(("slow_pid", "factor"), [(MANAGER_PID, 4), (NODE_PID, 1)])
def test_request_to_the_manager_waits_longer_if_the_manager_is_slow(hurried, tmp_path, monkeypatch, slow_pid, factor):
    hurried.slowdowns = {slow_pid: 4}
    monkeypatch.setattr(AdminLink, "_diagnose", lambda _: None)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        record_cluster(tmp_path, endpoint)
        with AdminLink(endpoint, 20, secret="", run_dir=tmp_path) as link, pytest.raises(ManagerUnreachable):
            link.status()
    assert hurried.now_s == pytest.approx(20 * factor, rel=0.1)
