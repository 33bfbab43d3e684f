"""Servers that are started by hand apply their variables, or log why they do not."""

import pytest

from tests.process.support import STEADY, WAIT_S, as_flags, command, eventually
from tests.support.processes import Children, free_ports
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process


def wait_for_log(children, name, text):
    eventually(lambda: text in (children.directory / f"{name}.log").read_text(), f"{name} logs {text}")


def test_restarted_manager_applies_or_explains_its_variables():
    endpoint = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    manager = command("manager", f"--bind={endpoint}", "--nodes=1", "--replicas=1", "--shards=2", *as_flags(STEADY))
    stored, amend = "ZKV_MANAGER_STATE_DIR=state", "ZKV_MANAGER_AMEND=true"
    starts = [
        ([stored, f"ZKV_MANAGER_ADVERTISE={endpoint}"], "ZKV_MANAGER_ADVERTISE", "none"),
        ([stored, "ZKV_EVICTION=lru"], "ZKV_EVICTION", "none"),
        ([stored, amend, "ZKV_EVICTION=lru"], "eviction from none to lru", "lru"),
        ([stored, amend, "ZKV_EVICTION=lru"], "ZKV_EVICTION", "ttl"),
        (["ZKV_MANAGER_IN_MEMORY=1", amend, "ZKV_EVICTION=lru", "ZKV_OVERFLOW=disk"], "ZKV_EVICTION", "ttl"),
    ]
    with Children() as children:
        children.start("node", command("node", "--name=a", f"--manager={endpoint}"))
        for number, (variables, logged, eviction) in enumerate(starts):
            process = children.start(f"manager{number}", ["env", "ZKV_INSECURE=1", *variables, *manager])
            wait_for_log(children, f"manager{number}", logged)
            with AdminLink(endpoint, timeout_s=WAIT_S) as link:
                eventually(lambda: link.status()["health"] == "healthy", "the cluster is healthy")
                assert link.status()["eviction"] == eviction
                if eviction == "lru":
                    link.change_settings({"eviction": "ttl"})
                eventually(lambda: link.status()["nodes"][0]["has_settings"], "the node has the settings")
            if "ZKV_OVERFLOW=disk" in variables:
                wait_for_log(children, "node", "--overflow")
            process.terminate()
            assert process.wait(WAIT_S) == 0


@pytest.mark.parametrize(
    "server",
    [
        "manager --in-memory --bind=tcp://127.0.0.1:0",
        "node --name=a",
        "gateway --bind=127.0.0.1:0",
        "web --port=0",
        "admin backup --backup-dir=backups --backup-every=1h",
    ],
)
def test_server_warns_about_misspelt_and_overridden_variables(server):
    if server.startswith("web"):
        pytest.importorskip("nicegui")
    variables = f"ZKV_MANAGER=tcp://127.0.0.1:{free_ports(1)[0]}", "ZKV_RUN_DIR=run", "ZKV_EVICTON=lru"
    arguments = command(*server.split(), "--log-level=warning")
    with Children() as children:
        process = children.start("server", ["env", *variables, "ZKV_LOG_LEVEL=debug", *arguments])
        wait_for_log(children, "server", "ZKV_EVICTON")
        wait_for_log(children, "server", "ZKV_LOG_LEVEL")
        process.kill()
