"""What the health check says about real processes."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec

import psutil
import pytest

from tests.process.support import BRIEFLY_STEADY, STEADY, WAIT_S, as_flags, command, environment, eventually
from tests.support.processes import Children
from tests.support.services import missing, start_etcd
from zkv import Client
from zkv.runtime.health.check import HEALTH_FILE_ENV, HEALTHY, SILENT, read_health
from zkv.runtime.health.report import STARTING

pytestmark = pytest.mark.process


def command_line(name, *arguments):
    return [sys.executable, "-Pm", "zkv", name, *arguments] if name == "worker" else command(name, *arguments)


class Container:
    """A process with a health file of its own."""

    def __init__(self, directory, label, name, *arguments):
        self.file = directory / f"{label}.health"
        self.log = directory / f"{label}.log"
        with self.log.open("w") as log:
            variables = environment(**{HEALTH_FILE_ENV: str(self.file)})
            self.process = subprocess.Popen(
                command_line(name, *arguments), env=variables, stdout=log, stderr=log, cwd=directory
            )

    def health(self):
        return read_health(str(self.file))

    def next_report(self):
        """Return the first report from now on, apart from the one that precedes the event loop."""
        eventually(self.file.exists, "the file is created")
        os.utime(self.file, (0, 0))
        eventually(lambda: not self.health().startswith((SILENT, STARTING)), "the loop reports")
        return self.health()

    def await_health(self, *, is_healthy=True):
        eventually(lambda: (self.health() == HEALTHY) == is_healthy, f"{self.file.name} has changed")

    def await_endpoint(self):
        return eventually(lambda: re.search(r"listening on (\S+)", self.log.read_text()), "it listens")[1]

    def stop(self):
        self.process.terminate()
        self.process.send_signal(signal.SIGCONT)
        self.process.wait(WAIT_S)


def pause(pid, file):
    """Stop a process, and make its last report old, so that the test need not wait for that."""
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: all(state == "T" for state in thread_states(pid)), "all threads have stopped")
    os.utime(file, (0, 0))


def thread_states(pid):
    for thread in psutil.Process(pid).threads():
        with open(f"/proc/{pid}/task/{thread.id}/stat") as stat:
            yield stat.read().rpartition(")")[2].split()[0]


@pytest.fixture
def container(tmp_path):
    with ExitStack() as cleanup:

        def start(*arguments):
            started = Container(tmp_path, *arguments)
            cleanup.callback(started.stop)
            return started

        yield start


@pytest.mark.slow
def test_manager_and_nodes_are_healthy_while_they_do_their_jobs(container):
    flags = ("--bind=tcp://127.0.0.1:0", "--nodes=3", "--replicas=3", "--shards=4", *as_flags(BRIEFLY_STEADY))
    manager = container("manager", "manager", "--in-memory", *flags)
    endpoint = manager.await_endpoint()

    def start_node(name):
        return container(name, "node", f"--name={name}", f"--manager={endpoint}")

    nodes = [start_node("a")]
    assert nodes[0].next_report() != HEALTHY
    assert manager.next_report() != HEALTHY
    nodes += [start_node("b"), start_node("c")]
    for server in (manager, *nodes):
        server.await_health()

    with Client(endpoint, timeout_s=WAIT_S) as kv:
        kv.put("key", 1)
        pause(nodes[2].process.pid, nodes[2].file)
        kv.mput({f"key{number}": number for number in range(50)})
    assert nodes[2].health() != HEALTHY
    eventually(lambda: manager.next_report() == HEALTHY, "the manager is healthy with two nodes")

    manager.process.kill()
    assert [nodes[0].next_report() for _ in range(2)] == [HEALTHY] * 2
    for node in nodes:
        node.process.kill()


@pytest.mark.slow
def test_node_is_unhealthy_when_another_cluster_has_replaced_its_own(container):
    flags = ("--in-memory", "--nodes=1", "--replicas=1", "--shards=4")
    manager = container("manager", "manager", "--bind=tcp://127.0.0.1:0", *flags)
    endpoint = manager.await_endpoint()
    leftover = container("leftover", "node", "--name=a", f"--manager={endpoint}")
    with Client(endpoint, timeout_s=WAIT_S) as kv:
        kv.put("key", 1)
    leftover.await_health()
    manager.process.kill()
    manager.process.wait()
    pause(leftover.process.pid, leftover.file)
    container("successor", "manager", f"--bind={endpoint}", *flags)
    container("node", "node", "--name=b", f"--manager={endpoint}").await_health()
    leftover.process.send_signal(signal.SIGCONT)
    eventually(lambda: "belongs to cluster" in leftover.health(), "the node reports the other cluster")


@pytest.mark.slow
@pytest.mark.skipif(bool(missing("etcd")), reason=str(missing("etcd")))
def test_standby_is_healthy_while_it_reaches_etcd(container):
    with Children() as children:
        url, (etcd,) = start_etcd(children, 1)
        flags = (f"--state={url}", "--bind=tcp://127.0.0.1:0", "--nodes=1", "--replicas=1", "--founding", "--insecure")
        leader = container("leader", "manager", *flags)
        eventually(lambda: "not every shard" in leader.health(), "the first manager leads")
        standby = container("standby", "manager", *flags)
        standby.await_health()
        etcd.kill()
        eventually(lambda: "etcd" in standby.health(), "the standby misses etcd")


@pytest.mark.slow
def test_launcher_is_healthy_only_while_keys_and_services_are_served(container, tmp_path):
    flags = ("--nodes=1", "--port=0", "--gateway-port=0", f"--run-dir={tmp_path / 'run'}", *as_flags(BRIEFLY_STEADY))
    launcher = container("launcher", "launch", "start", *flags)
    launcher.await_health()
    children = psutil.Process(launcher.process.pid).children()
    for module, name in (("gateway", "gateway"), ("manager", "manager"), ("node", "server1")):
        (pid,) = (child.pid for child in children if f"zkv.cli.{module}" in child.cmdline())
        (file,) = tmp_path.glob(f"launcher.health.*.{name}")
        pause(pid, file)
        launcher.await_health(is_healthy=False)
        os.kill(pid, signal.SIGCONT)
        launcher.await_health()
    launcher.stop()
    assert not [*tmp_path.glob("launcher.health*")]


@pytest.mark.parametrize(
    "arguments",
    [
        ("gateway", "--bind=127.0.0.1:0"),
        ("worker", "builtins:print", "--queue=jobs"),
        pytest.param(("web", "--port=0"), marks=pytest.mark.skipif(not find_spec("nicegui"), reason="needs zkv[web]")),
    ],
    ids=["gateway", "worker", "web"],
)
def test_service_keeps_reporting_from_its_loop(container, local_cluster, arguments):
    cluster = local_cluster(nodes=1, replicas=1, **STEADY)
    service = container("service", *arguments, f"--manager={cluster.manager}")
    service.await_health()
    assert service.next_report() == HEALTHY


def test_backup_schedule_is_healthy_until_a_backup_fails(container, local_cluster, tmp_path):
    cluster = local_cluster(nodes=1, replicas=1, **STEADY)
    directory = tmp_path / "backups"
    directory.mkdir()
    flags = (f"--backup-dir={directory}", "--backup-every=1s", "--timeout=1", f"--manager={cluster.manager}")
    schedule = container("backup", "admin", "backup", *flags)
    eventually(lambda: "wrote and verified" in schedule.log.read_text(), "a backup is made")
    schedule.await_health()
    cluster.close()
    eventually(lambda: schedule.health().startswith("the backup failed"), "the failure is reported")
