"""A cluster on two machines, simulated by network namespaces. Nodes and clients know only the manager's address."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.process.support import WAIT_S, eventually, succeed
from tests.support.processes import Children
from zkv import Client
from zkv.cli.admin import main as admin
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process


def test_nodes_advertise_addresses_reachable_from_both_machines(
    namespaces: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = str(tmp_path / "secret")
    succeed("admin", "secret", "new", secret)
    monkeypatch.setenv("ZKV_SECRET_FILE", secret)
    with namespaces.Network("one", "two") as network, Children() as processes:
        hosts = {name: network.address_of(name) for name in ("one", "two")}
        manager = f"tcp://{hosts['one']}:5550"

        def start(where: str, name: str, module: str, *arguments: str) -> tuple[subprocess.Popen[bytes], str]:
            command = network.command(where, python_command(module, *arguments, "--secret", secret))
            started: tuple[subprocess.Popen[bytes], str] = processes.start_ready(name, command)
            return started

        def node(where: str, name: str, *arguments: str) -> tuple[subprocess.Popen[bytes], str]:
            return start(where, name, "zkv.cli.node", "--name", name, "--manager", manager, *arguments)

        size = ("--nodes=3", "--replicas=1", "--shards=6", "--scatter-width=0")
        start("one", "manager", "zkv.cli.manager", "--in-memory", "--founding", "--bind=tcp://0.0.0.0:5550", *size)
        advertised = [node("one", "server1")[1], node("one", "server2", "--bind=tcp://0.0.0.0:5560")[1]]
        lost, last = node("two", "server3")
        assert [endpoint.rpartition(":")[0] for endpoint in (*advertised, last)] == [
            f"tcp://{hosts[where]}" for where in ("one", "one", "two")
        ]
        with pytest.raises(RuntimeError, match=f"tcp://{hosts['two']}:4000"):
            node("two", "server4", "--bind=tcp://127.0.0.1:4000")
        for where in ("one", "two"):
            with network.entered(where), Client(manager, timeout_s=WAIT_S) as kv:
                kv.mput({f"{where}{number}": number for number in range(30)})
                assert kv.count() == 30 * (1 + (where == "two"))

        lost.kill()
        lost.wait()
        with network.entered("one"), AdminLink(manager, timeout_s=WAIT_S) as link:
            eventually(lambda: "server3" in str(link.status()["awaited"]), "it is missing, but not proven dead")
            done = CliRunner().invoke(admin, ["declare-dead", "server3", "--yes", "--json", "--manager", manager])
            assert [dead_node["name"] for dead_node in json.loads(done.stdout)["dead"]] == ["server3"]
            assert len(link.reset(None)) == 2
