"""Without a cluster, every command and the client recommend one command."""

import re
import shlex
import socket

import click
import pytest

from tests.docs.pages import ROOT
from tests.unit.cli.support import all_paths, find_command, run
from zkv import Client
from zkv.cli.common.options import to_failure
from zkv.core.settings import DEFAULT_MANAGER
from zkv.errors import NOT_LISTENING, ManagerUnreachable, unreachable
from zkv.runtime.client import discovery

NEED_NO_CLUSTER = (
    "start",
    "launch start",
    "scratch",
    "completion",
    "manager",
    "admin points",
    "admin verify",
    "admin recover",
    "admin secret",
)
WAIT_FOR_A_CLUSTER = ("node", "web", "gateway", "worker", "admin backup")
NEED_A_DUMPED_CLUSTER = ("admin reshard load",)
ARGUMENTS = {
    "cas": "a 1 --version 1",
    "touch": "a --ttl 1",
    "mput": "a=1",
    "lock": "a -- true",
    "import": "keys.jsonl",
    "admin set": "--eviction lru",
    "mget": "a",
    "stream trim": "a --maxlen 1",
    "mdelete": "a",
    "flush": "a --yes",
    "queue revive": "a --all",
    "queue discard": "a 1",
    "admin adopt-shards": "1",
    "admin reset-shards": "1",
    "admin load": shlex.quote(str(ROOT / "tests/compat/fixtures/676ffb17/dump.zkv")),
    "admin restore": "zkv-undo-20270109T140200Z-00000000-all.undo",
    "admin reshard dump": "new --shards 2",
    "admin user add": "shop --write shop --output file",
    "admin user grant": "shop --write shop",
    "admin user revoke": "shop --write shop",
    "admin user export": "shop --output file",
    "admin namespace set": "shop --quota 1MiB",
}
"""The arguments of the commands for which "1" in each required position is not enough."""
TIMEOUTS_S = (0.05, 0.5, 10)
"""On a busy machine, a short timeout can end before the client has found out that nothing listens."""
NAMES = [
    name
    for path in all_paths()
    if not (name := " ".join(path)).startswith(("client", *NEED_NO_CLUSTER, *WAIT_FOR_A_CLUSTER))
    and name not in NEED_A_DUMPED_CLUSTER
    and (name == "bench" or not isinstance(find_command(*path), click.Group))
]


def commands_in(text):
    return re.findall(r"`(.*?)`", str(text))


@pytest.fixture(autouse=True)
def new_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("ZKV_MANAGER", "ZKV_RUN_DIR"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "keys.jsonl").write_text('{"key": "a", "value": 1}\n')


@pytest.fixture(params=["default", "run directory"])
def no_cluster(request, new_home, tmp_path, monkeypatch):
    """Move the default endpoint to a port at which nothing can listen, and possibly name an unused run directory."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        for prefix in (
            "zkv.client.options.",
            "zkv.runtime.client.discovery.",
            "zkv.cli.common.options.",
            "zkv.errors._",
        ):
            monkeypatch.setattr(f"{prefix}DEFAULT_MANAGER", f"tcp://127.0.0.1:{reserved.getsockname()[1]}")
        with Client() as kv:  # commands such as flush must never reach a developer's own cluster
            assert DEFAULT_MANAGER not in (discovery.find_manager(), kv.manager)
        if request.param == "run directory":
            monkeypatch.setenv("ZKV_RUN_DIR", str(tmp_path / "run"))
        yield request.param


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_command_recommends_only_start(name, no_cluster, monkeypatch):
    required = [arg for arg in find_command(*name.split()).params if isinstance(arg, click.Argument) and arg.required]
    arguments = " ".join(getattr(argument.type, "choices", "1")[0] for argument in required)
    for timeout_s in TIMEOUTS_S:
        monkeypatch.setenv("ZKV_TIMEOUT", str(timeout_s))
        result = run(f"{name} {ARGUMENTS.get(name, arguments)}")
        if "zkv start" in result.stderr:
            break
    status = 75 if name == "lock" and no_cluster == "default" else 3
    assert (result.exit_code, commands_in(result.stderr)) == (status, ["zkv start --detach"]), result.stderr
    assert ", or " not in result.stderr


def test_client_recommends_only_start(no_cluster):
    for timeout_s in TIMEOUTS_S:
        with pytest.raises(ManagerUnreachable) as raised, Client(timeout_s=timeout_s) as kv:
            kv.get("a")
        if raised.value.certain:
            break
    assert commands_in(raised.value) == ["zkv start --detach"]


@pytest.mark.parametrize(
    ("endpoint", "commands"),
    [
        (DEFAULT_MANAGER, ["zkv start --detach"]),
        ("tcp://localhost:6000", ["zkv start --detach --port 6000"]),
        ("tcp://db:5550", []),
        ("tcp://127.0.0.1:1,tcp://127.0.0.1:2", []),
    ],
)
def test_start_is_recommended_only_if_it_would_serve_the_endpoint(endpoint, commands):
    error = unreachable(endpoint, NOT_LISTENING)
    assert commands_in(error) == commands_in(to_failure(error)) == commands


def test_running_cluster_without_its_manager_needs_only_a_restart(monkeypatch):
    monkeypatch.setattr(discovery, "_manager_in", lambda run_dir: DEFAULT_MANAGER)
    assert commands_in(to_failure(unreachable(DEFAULT_MANAGER, NOT_LISTENING))) == ["zkv launch restart manager"]
