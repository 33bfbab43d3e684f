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
from tests.support.gateway import OK, RawClient, error_of
from zkv import Client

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


def test_commands_and_settings_of_the_units_form_a_cluster_that_survives_sighup(tmp_path):
    secret = str(tmp_path / "cluster.secret")
    succeed("admin", "secret", "new", secret)

    def start(stack, unit, settings, instance="", **overrides):
        def localized(file):
            text = (UNITS / file).read_text().replace("%S", "/var/lib").replace("%i", instance)
            return text.replace("/var/lib/zkv", str(tmp_path)).replace("/etc/zkv", str(tmp_path))

        variables = dict(re.findall(r"^(\w+)=(.*)", localized(settings), re.MULTILINE))
        assert overrides.keys() <= variables.keys()
        program, *arguments = shlex.split(re.search(r"^ExecStart=(.*)", localized(unit), re.MULTILINE)[1])
        log = tmp_path / f"{unit}{instance}.log"
        with log.open("w") as output:
            words = command(program.rpartition("zkv-")[2], *arguments)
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
