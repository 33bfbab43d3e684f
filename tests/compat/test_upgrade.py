"""A running cluster of the last release is upgraded process by process, under load from clients of both releases."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.compat import releases
from tests.process.support import WAIT_S, command, environment, eventually, run, succeed
from zkv import Client, __version__
from zkv.core.cluster_version import CURRENT, PREVIOUS, release_of

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(releases.LAST), reason="needs git history"),
]

LAYOUTS = {
    "default": [],
    "two copies": ["--shards=64", "--rep=2"],
    "three copies, not synced": ["--shards=64", "--rep=3", "--durability=process", "--insecure"],
    "one copy in memory": ["--shards=64", "--rep=1", "--durability=none"],
}
CASES = [
    pytest.param(layout, marks=pytest.mark.every_commit if layout == "two copies" else pytest.mark.slow)
    for layout in LAYOUTS
]
NODES = ["server1", "server2", "server3"]


class Installation:
    """A directory with the package, and a cluster that the last release has started from it."""

    def __init__(self, site, run_dir):
        self._site = site
        self.run_dir = run_dir

    def install(self, source):
        """Replace the package as pip does."""
        shutil.rmtree(self._site / "zkv", ignore_errors=True)
        shutil.copytree(source / "zkv", self._site / "zkv")

    def run(self, name, *arguments):
        env = environment(PYTHONPATH=str(self._site), ZKV_RUN_DIR=str(self.run_dir))
        return subprocess.run(command(name, *arguments), env=env, capture_output=True, text=True, timeout=10 * WAIT_S)

    def launch(self, *arguments):
        done = self.run("launch", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def manager(self):
        return json.loads((self.run_dir / "cluster.json").read_bytes())["manager"]["endpoint"]

    def status(self):
        return json.loads(run("admin", "status", "--json", ZKV_RUN_DIR=str(self.run_dir)).stdout)

    def stop_node(self, name):
        def is_up():
            nodes = json.loads(succeed("launch", "status", "--json", f"--run-dir={self.run_dir}"))["nodes"]
            return any(node["name"] == name and node["up"] for node in nodes)

        self.launch("kill", name, "--signal=TERM")
        eventually(lambda: not is_up(), f"{name} has exited")

    def restart(self, *names):
        """Restart these processes one at a time, as an operator does without `zkv launch upgrade`."""
        for name in names:
            if name != "manager":
                self.stop_node(name)
            self.launch("restart", name)
            eventually(self._are_nodes_ready, f"all nodes are ready after the restart of {name}")

    def _are_nodes_ready(self):
        return all(run("admin", "ready", node, ZKV_RUN_DIR=str(self.run_dir)).returncode == 0 for node in NODES)

    def await_versions(self, cluster, manager, nodes):
        """Wait until the status shows this cluster version, and these releases of the manager and of each node."""

        def versions():
            status = self.status()
            running = sorted((node["name"], node["version"]) for node in status["nodes"] if node["state"] == "up")
            return status["cluster_version"], status["version"], [version for _, version in running]

        expected = cluster, manager, nodes
        eventually(lambda: versions() == expected, f"the versions are {expected}")


@pytest.fixture
def installation(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("ZKV_RUN_DIR", str(tmp_path / "run"))  # clients find the secret there
    # Not in tmp_path, where the check for leftovers would take the package `state` for a manager's directory.
    installation = Installation(tmp_path_factory.mktemp("site"), tmp_path / "run")
    installation.install(releases.source_of(releases.LAST))
    yield installation
    installation.launch("stop", "--yes")


def start_load(stack, installation, source, prefix):
    program = [sys.executable, "-P", Path(__file__).with_name("upgrade_load.py"), installation.manager(), prefix]
    env = environment(PYTHONPATH=str(source), ZKV_RUN_DIR=str(installation.run_dir))
    load = stack.enter_context(
        subprocess.Popen(program, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    )
    assert load.stdout.readline() == "started\n"
    return load


@contextmanager
def under_load(installation):
    """Run a client of each release, and check that no call fails. The yielded dict then has their reports."""
    reports = {}
    with ExitStack() as stack:
        sources = {"old": releases.source_of(releases.LAST), "new": releases.ROOT}
        loads = {prefix: start_load(stack, installation, source, prefix) for prefix, source in sources.items()}
        yield reports
        reports |= {prefix: json.loads(load.communicate(timeout=WAIT_S)[0]) for prefix, load in loads.items()}
    print(reports)  # noqa: T201  # shown with pytest -s
    assert [(report["version"], report["errors"]) for report in reports.values()] == [
        (releases.LAST_VERSION, []),
        (__version__, []),
    ]
    assert_nothing_lost(installation.manager(), reports)


def assert_nothing_lost(manager, reports):
    with Client(manager, timeout_s=WAIT_S) as kv:
        for prefix, report in reports.items():
            numbers = list(range(report["rounds"]))
            assert kv.mget([f"{prefix}:{number}" for number in numbers]) == numbers
            assert kv.get(f"{prefix}:count") == len(numbers)
            assert kv.mget([f"{prefix}:debit", f"{prefix}:credit"]) == [-len(numbers), len(numbers)]
            assert list(kv.deque(f"{prefix}:rounds")) == numbers
            assert kv.queue(prefix).counts()["ready"] == len(numbers)


@pytest.mark.parametrize("layout", CASES)
def test_rolling_upgrade_fails_no_call_and_loses_no_write(installation, layout):
    flags = LAYOUTS[layout]
    installation.launch("start", "--port=0", "--detach", *flags)
    with under_load(installation) as reports:
        installation.install(releases.ROOT)
        assert json.loads(installation.launch("upgrade", "--json"))["restarted"] == ["manager", *NODES]
        installation.await_versions(CURRENT, __version__, [__version__] * 3)

    if "--durability=none" not in flags:
        installation.launch("stop")
        installation.launch("start", "--port=0", "--detach")
        assert_nothing_lost(installation.manager(), reports)


@pytest.mark.every_commit
def test_clients_of_both_releases_work_while_joint_shards_part_and_gather(installation):
    installation.install(releases.ROOT)
    installation.launch("start", "--port=0", "--detach")
    with under_load(installation):
        assert installation.status()["joint"]
        installation.launch("add", "--wait")
        assert not installation.status()["joint"]
        assert installation.run("admin", "drain", "server4").returncode == 0
        eventually(lambda: installation.status()["joint"], "the shards have gathered")


@pytest.mark.slow
def test_going_back_while_a_node_runs_the_last_release_fails_no_call(installation):
    old, new = releases.LAST_VERSION, __version__
    installation.launch("start", "--port=0", "--detach")
    with under_load(installation) as reports:
        installation.install(releases.ROOT)
        installation.restart("manager", "server1", "server2")
        installation.await_versions(PREVIOUS, new, [new, new, old])
        assert installation.status()["held_back_by"] == ["server3"]

        installation.install(releases.source_of(releases.LAST))
        installation.restart("server1", "server2", "manager")
        installation.await_versions(PREVIOUS, old, [old] * 3)

    installation.launch("stop")
    installation.launch("start", "--port=0", "--detach")
    assert_nothing_lost(installation.manager(), reports)


@pytest.mark.slow
def test_nodes_may_be_upgraded_before_their_manager(installation):
    installation.launch("start", "--port=0", "--detach")
    with under_load(installation):
        installation.install(releases.ROOT)
        installation.restart(*NODES)
        installation.await_versions(PREVIOUS, releases.LAST_VERSION, [__version__] * 3)
        installation.restart("manager")
        installation.await_versions(CURRENT, __version__, [__version__] * 3)


@pytest.mark.slow
def test_servers_of_the_last_release_are_refused_once_the_version_has_risen(installation):
    installation.launch("start", "--port=0", "--detach")
    assert installation.run("client", "put", "color", "green").returncode == 0
    installation.install(releases.ROOT)
    installation.launch("upgrade")

    installation.install(releases.source_of(releases.LAST))
    installation.stop_node("server1")
    installation.run("launch", "restart", "server1")
    log = installation.run_dir / "server1.log"
    eventually(lambda: f"start the node with zkv {release_of(CURRENT)}" in log.read_text(), "the node is refused")
    installation.launch("stop")
    refusal = installation.run("launch", "start", "--port=0", "--detach")
    assert refusal.returncode != 0
    assert f"start the manager with zkv {release_of(CURRENT)}" in refusal.stderr

    installation.install(releases.ROOT)
    installation.launch("start", "--port=0", "--detach")
    assert installation.run("client", "get", "color", "--raw").stdout == "green"


@pytest.mark.slow
def test_release_before_the_last_refuses_todays_data_and_leaves_it_intact(installation):
    installation.install(releases.ROOT)
    installation.launch("start", "--port=0", "--detach", "--nodes=1")
    assert installation.run("client", "put", "color", "green").returncode == 0
    installation.launch("stop")

    installation.install(releases.source_of(releases.RELEASES[-2]))
    refusal = installation.run("launch", "start", "--port=0", "--detach")
    assert refusal.returncode != 0
    assert "start the manager with" in refusal.stderr

    installation.install(releases.ROOT)
    installation.launch("start", "--port=0", "--detach")
    assert installation.run("client", "get", "color", "--raw").stdout == "green"


@pytest.mark.slow
def test_launcher_before_the_last_release_is_not_asked_to_start_a_process(installation):
    installation.install(releases.source_of(releases.RELEASES[-2]))
    installation.launch("start", "--port=0", "--detach", "--nodes=1")
    installation.install(releases.source_of(releases.LAST))
    installation.launch("upgrade")
    assert installation.run("client", "put", "color", "green").returncode == 0
    processes = installation.run("launch", "status", "--json").stdout

    installation.install(releases.ROOT)
    for words in (["upgrade"], ["add"], ["restart", "manager"]):
        refusal = installation.run("launch", *words)
        assert refusal.returncode != 0
        assert "`zkv stop` and `zkv start`" in refusal.stderr
    assert installation.run("launch", "status", "--json").stdout == processes

    installation.launch("stop")
    installation.launch("start", "--port=0", "--detach")
    assert installation.run("client", "get", "color", "--raw").stdout == "green"
