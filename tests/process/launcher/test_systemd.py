"""The unit files in launch/systemd: systemd accepts them, and their commands form a cluster. Also SIGHUP."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, eventually, gone, succeed
from tests.support.full_stops import assert_serves, wait_until_healthy, writing_until_the_stop
from tests.support.gateway import OK, RawClient, error_of
from tests.support.namespaces import Network, ip
from tests.support.processes import Children
from zkv import Client
from zkv.core.settings import split_endpoint

pytestmark = pytest.mark.process
UNITS = Path(__file__).parents[3] / "launch" / "systemd"


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="there is no systemd here (apt install systemd)")
def test_systemd_accepts_the_units_without_a_warning(tmp_path):
    for unit in UNITS.glob("*.service"):  # systemd also checks that the program exists
        (tmp_path / unit.name).write_text(re.sub(r"/opt/zkv/bin/\S+", sys.executable, unit.read_text()))
    units = [tmp_path / f"zkv-{name}.service" for name in ("manager", "node@server1", "gateway", "backup")]
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, timeout=WAIT_S)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "zkv" in line]) == (0, [])


def test_units_start_after_the_clock_is_set_and_stop_before_the_manager():
    for unit in UNITS.glob("*.service"):
        after = re.search(r"(?m)^After=(.*)", unit.read_text())[1].split()
        assert {"time-sync.target", "network-online.target", "zkv-manager.service"} <= {unit.name, *after}


def unit_command(home, unit, settings, instance=""):
    """Return the command line and the variables of a unit whose files are in `home`."""

    def localized(file):
        text = (UNITS / file).read_text().replace("%S", "/var/lib").replace("%i", instance)
        return text.replace("/var/lib/zkv", str(home)).replace("/etc/zkv", str(home))

    variables = dict(re.findall(r"^(\w+)=(.*)", localized(settings), re.MULTILINE))
    program, *arguments = shlex.split(re.search(r"^ExecStart=(.*)", localized(unit), re.MULTILINE)[1])
    return command(program.rpartition("zkv-")[2], *arguments), variables


class Machines:
    """A network namespace for each unit, which gets a new address at each boot. Nodes find the manager by its name."""

    def __init__(self, network, children, nodes):
        self.network = network
        self.children = children
        self.home = children.directory
        self.nodes = nodes
        self.running = {}
        (self.home / "hosts").touch()

    @property
    def manager(self):
        return f"tcp://{self.network.address_of('manager')}:5550"

    def boot(self, name, **more_variables):
        self.network.renumber(name)
        self.network.heal(name)
        if name == "manager":
            (self.home / "hosts").write_text(f"{self.network.address_of(name)} manager.example.com\n")
            words, variables = unit_command(self.home, "zkv-manager.service", "manager.env")
            variables |= {"ZKV_NODES": str(len(self.nodes)), "ZKV_SHARDS": "16"}
        else:
            words, variables = unit_command(self.home, "zkv-node@.service", "node.env", name)
        assignments = map("=".join, (variables | more_variables).items())
        with_hosts = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec env "$@"', "sh"]
        self.running[name] = self.children.start(name, self.network.command(name, [*with_hosts, *assignments, *words]))

    def power_off(self, name):
        process = self.running.pop(name)
        process.terminate()
        assert process.wait(WAIT_S) == 0
        self.network.cut(name)
        if name == "manager":
            (self.home / "hosts").write_text("")


@pytest.fixture
def machines(namespaces, monkeypatch, nodes):
    with Network("app", "manager", *nodes) as network, network.entered("app"), Children() as children:
        secret = str(children.directory / "cluster.secret")
        succeed("admin", "secret", "new", secret)
        monkeypatch.setenv("ZKV_SECRET_FILE", secret)
        yield Machines(network, children, nodes)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["abc", "abcd"])
@pytest.mark.parametrize("is_empty", [False, True], ids=["absent", "empty"])
def test_after_stopping_the_manager_first_any_one_disk_may_be_missing(machines, nodes, is_empty):
    units = [*nodes, "manager"]
    for name in units:
        machines.boot(name)
    wait_until_healthy(machines.manager, len(nodes))
    acknowledged = []
    for lost in units if is_empty else nodes:
        with writing_until_the_stop(machines.manager, acknowledged):
            machines.power_off("manager")
            for name in sorted(nodes, key=lambda name: name == lost):  # losing the last one is the worst case
                machines.power_off(name)
        if is_empty:
            shutil.rmtree(machines.home / ("manager" if lost == "manager" else f"nodes/{lost}"))
        for name in units:
            if is_empty or name != lost:
                machines.boot(name)
        assert_serves(machines.manager, acknowledged)
        if not is_empty:
            machines.boot(lost)
        wait_until_healthy(machines.manager, len(nodes))
    assert_serves(machines.manager, acknowledged)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["abc"])
def test_advertise_in_the_settings_of_a_node_chooses_its_network(machines, nodes):
    (variable,) = re.findall(r"(?m)^#(\w+=.*)", (UNITS / "node.env").read_text())
    name, endpoint = variable.split("=")
    address, _ = split_endpoint(endpoint)
    ip("-n", machines.network.path_of("a").name, "address", "add", f"{address}/24", "dev", "lo")
    machines.boot("manager")
    machines.boot("a", **{name: endpoint})
    eventually(lambda: f"listening on {endpoint}" in (machines.home / "a.log").read_text(), "a listens")


def test_commands_and_settings_of_the_units_form_a_cluster_that_survives_sighup(tmp_path):
    secret = str(tmp_path / "cluster.secret")
    succeed("admin", "secret", "new", secret)

    def start(stack, unit, settings, instance="", **overrides):
        words, variables = unit_command(tmp_path, unit, settings, instance)
        assert overrides.keys() <= variables.keys()
        log = tmp_path / f"{unit}{instance}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                words, env=environment(**variables | overrides), stdout=output, stderr=output, start_new_session=True
            )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process, log

    with ExitStack() as stack:
        free = {"ZKV_MANAGER_HEARTBEAT_PORT": "0", "ZKV_MANAGER_MAP_PORT": "0"}
        manager, log = start(stack, "zkv-manager.service", "manager.env", ZKV_MANAGER_BIND="tcp://127.0.0.1:0", **free)
        endpoint = eventually(lambda: re.search(r"tcp://127\S+", log.read_text()), "the manager listens")[0]
        overrides = {"ZKV_MANAGER": endpoint, "ZKV_NODE_PORT_RANGE": ""}
        nodes = [start(stack, "zkv-node@.service", "node.env", name, **overrides)[0] for name in "abc"]
        overrides = {"ZKV_MANAGER": endpoint, "ZKV_GATEWAY_BIND": "127.0.0.1:0"}
        gateway, log = start(stack, "zkv-gateway.service", "gateway.env", **overrides)
        port = int(eventually(lambda: re.search(r"redis://\S+:(\d+)", log.read_text()), "the gateway listens")[1])
        with Client(endpoint, timeout_s=WAIT_S, secret=secret) as kv, RawClient(port) as ask:
            assert kv.put("key", 1).server in "abc"
            backup, log = start(stack, "zkv-backup.service", "backup.env", ZKV_MANAGER=endpoint)
            eventually(lambda: "wrote and verified" in log.read_text(), "the first backup is made")
            for process in (manager, gateway, backup, *nodes):
                process.send_signal(signal.SIGHUP)
            assert kv.incr("key") == 2
            assert error_of(ask("GET", "key")).startswith("NOAUTH")
            user = str(tmp_path / "user.secret")
            succeed(
                "admin",
                "user",
                "add",
                "app",
                "--write=redis",
                f"--output={user}",
                f"--manager={endpoint}",
                f"--secret={secret}",
            )
            assert ask("AUTH", succeed("admin", "secret", "text", user).strip()) == OK
            assert ask("SET", "key", "value") == OK
    assert [process.returncode for process in (manager, gateway, backup, *nodes)] == [0] * 6
    assert len(list(tmp_path.glob("backups/*.zkv"))) == 1
    assert sorted(file.parent.name for file in tmp_path.glob("nodes/*/format")) == ["a", "b", "c"]


@pytest.mark.parametrize("has_terminal", [False, True])
def test_sighup_stops_a_launcher_only_if_it_has_a_terminal(tmp_path, has_terminal):
    variables = {"ZKV_RUN_DIR": str(tmp_path / "run")}
    words = command("launch", "start", "--nodes=1", "--shards=4", "--port=0", *as_flags(STEADY))
    with ExitStack() as stack:
        controller, terminal = (stack.enter_context(open(fd, "rb", buffering=0)) for fd in os.openpty())
        launcher = subprocess.Popen(
            ["setsid", *["--ctty"] * has_terminal, *words],
            env=environment(**variables),
            stdin=terminal,
            stdout=subprocess.PIPE,
        )
        stack.enter_context(launcher)
        stack.callback(launcher.terminate)
        assert b"is ready" in launcher.stdout.readline()

        def pids():
            status = json.loads(succeed("launch", "status", "--json", **variables))
            return [process["pid"] for process in (status["manager"], *status["nodes"])]

        before = pids()
        if has_terminal:
            controller.close()
            assert launcher.wait(WAIT_S) == 0
            assert all(map(gone, before))
        else:
            for pid in (launcher.pid, *before):
                os.kill(pid, signal.SIGHUP)
            succeed("client", "put", "key", "value", **variables)
            assert pids() == before
