"""Servers keep working when `pip install` replaces their files."""

import json
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from urllib.request import ProxyHandler, build_opener

import pytest

import zkv
from tests.compat.releases import LAST, ROOT, extract, is_available
from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, eventually, succeed
from tests.support.gateway import RawClient

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
SCRIPT = "redis.call('rpush', 'list', 'a')\nreturn redis.call('lrange', 'list', 0, -1)"


@contextmanager
def serving(site, program, manager):
    """Run a program of the package in `site`, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        line = command(program, f"--manager={manager}", f"--listen-fd={listener.fileno()}")
        with subprocess.Popen(line, env=environment(PYTHONPATH=str(site)), pass_fds=[listener.fileno()]) as process:
            try:
                yield listener.getsockname()[1]
            finally:
                process.terminate()
    assert process.returncode == 0


@contextmanager
def gateway_client(site, manager):
    with serving(site, "gateway", manager) as port, RawClient(port) as ask:
        assert ask("echo", "ready") == b"ready"
        yield ask


def fetch(port, path):
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}", timeout=WAIT_S) as response:
        return response.read()


@pytest.mark.skipif(not is_available(LAST), reason="the release is not available")
def test_gateway_of_the_last_release_runs_scripts_with_the_files_of_this_release(tmp_path_factory):
    site = extract(LAST, tmp_path_factory.mktemp("site"))
    with (
        zkv.LocalCluster(nodes=1, replicas=1, shards=2, **STEADY) as cluster,
        gateway_client(site, cluster.manager) as ask,
    ):
        shutil.rmtree(site / "zkv")
        shutil.copytree(ROOT / "zkv", site / "zkv")
        assert ask("eval", SCRIPT, 0) == [b"a"]


@pytest.mark.skipif(not is_available(LAST), reason="the release is not available")
def test_launcher_of_the_last_release_restarts_todays_processes_with_its_flags(tmp_path_factory):
    site, run_dir = extract(LAST, tmp_path_factory.mktemp("site")), tmp_path_factory.mktemp("run")
    place = f"--run-dir={run_dir}"
    start = "launch", "start", "--detach", "--port=0", place
    options = "--nodes=2", "--replicas=2", "--shards=2", *as_flags(STEADY)
    subprocess.run(command(*start, *options), env=environment(PYTHONPATH=str(site)), check=True)
    try:
        shutil.rmtree(site / "zkv")
        shutil.copytree(ROOT / "zkv", site / "zkv")
        manager = json.loads(succeed("launch", "status", "--json", place))["manager"]["endpoint"]
        succeed("client", "put", "color", "green", f"--manager={manager}")
        succeed("launch", "restart", "manager", place)
        succeed("admin", "set", "--memory-limit=1GiB", f"--manager={manager}")  # it waits for the nodes' fingerprints
        assert json.loads(succeed("launch", "upgrade", "--json", place))["restarted"] == ["server1", "server2"]
    finally:
        succeed("launch", "stop", place)

    succeed(*start)
    try:
        manager = json.loads(succeed("launch", "status", "--json", place))["manager"]["endpoint"]
        assert succeed("client", "get", "color", "--raw", f"--manager={manager}") == "green"
    finally:
        succeed("launch", "stop", place)


def test_servers_use_no_file_of_the_next_release(tmp_path, tmp_path_factory):
    site, run_dir = tmp_path_factory.mktemp("site"), tmp_path_factory.mktemp("run")
    shutil.copytree(ROOT / "zkv", site / "zkv")
    place = f"--run-dir={run_dir}"
    start = command("launch", "start", "--detach", "--nodes=2", "--replicas=2", "--shards=2", "--port=0", place)
    subprocess.run([*start, "--insecure", *as_flags(STEADY)], env=environment(PYTHONPATH=str(site)), check=True)
    with ExitStack() as stack:
        stack.callback(succeed, "launch", "stop", place)
        manager = json.loads(succeed("launch", "status", "--json", place))["manager"]["endpoint"]
        ask = stack.enter_context(gateway_client(site, manager))
        web_port = stack.enter_context(serving(site, "web", manager))
        fetch(web_port, "/metrics")

        for path in [*site.rglob("*.py"), *site.rglob("*.lua"), *site.rglob("*.css")]:
            path.write_text("import os; os._exit(9)")

        assert ask("eval", SCRIPT, 0) == [b"a"]
        writes = ["hset", "h", "a", 1], ["zadd", "z", 1, "a"], ["xadd", "x", "1-1", "a", 1], ["publish", "news", 1]
        assert ask.pipeline([["watch", "h"], ["multi"], *writes, ["exec"]])[-1] == [1, 1, b"1-1", 0]
        assert ask("blpop", "list", 0) == [b"list", b"a"]
        assert sorted(ask("keys", "*")) == [b"h", b"x", b"z"]
        assert b"redis_version" in ask("info")
        assert b"server2" in fetch(web_port, "/")
        succeed("admin", "dump", str(tmp_path / "dump"), f"--manager={manager}")
        succeed("launch", "status", place)
    logs = [path.read_text() for path in run_dir.rglob("*.log")]
    assert logs
    assert [log for log in logs if "Error" in log] == []


def test_encrypted_cluster_and_its_backups_need_no_file_of_the_package(tmp_path_factory):
    site, run_dir, backups = (tmp_path_factory.mktemp(name) for name in ("site", "run", "backups"))
    shutil.copytree(ROOT / "zkv", site / "zkv")
    place = f"--run-dir={run_dir}"
    options = "--nodes=2", "--replicas=1", "--shards=2", "--secure", f"--backup-dir={backups}", "--backup-every=1s"
    start = command("launch", "start", "--detach", "--port=0", place, *options, *as_flags(STEADY))
    subprocess.run(start, env=environment(PYTHONPATH=str(site)), check=True)
    try:
        eventually(lambda: list(backups.glob("*.zkv")), "the first backup")
        shutil.rmtree(site / "zkv")

        succeed("client", "put", "color", "green", ZKV_RUN_DIR=str(run_dir))
        succeed("admin", "drain", "server2", ZKV_RUN_DIR=str(run_dir))
        assert succeed("client", "get", "color", "--raw", ZKV_RUN_DIR=str(run_dir)) == "green"
        known = set(backups.glob("zkv-*"))
        eventually(lambda: set(backups.glob("zkv-*")) - known, "another backup")
    finally:
        succeed("launch", "stop", place)
    assert [path.name for path in run_dir.rglob("*.log") if "Error" in path.read_text()] == []
