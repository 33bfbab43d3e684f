"""The pytest plugin: an application under test reaches the test's cluster, and never the developer's."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.support import STEADY
from zkv import LocalCluster

pytestmark = pytest.mark.process

APPLICATION = """
import os
from zkv import AsyncClient, Client

kv = Client(timeout_s=30)
configured = Client(os.environ["ZKV_MANAGER"], timeout_s=30)
async_kv = AsyncClient(timeout_s=30)
sent = Client(timeout_s=30)  # is only pickled, as for a process pool

def visit():
    with Client(timeout_s=30) as client:
        return client.incr("visits")
"""

CONFTEST = """
import pytest
import application

@pytest.fixture(autouse=True)
def seed(request):
    if "zkv_cluster" in request.fixturenames:
        assert application.kv.put("seed", 1, if_absent=True)
        yield
        assert application.kv.delete("seed")
    else:
        yield
"""

HEAD = """
import asyncio, os, pickle, subprocess, sys
import pytest, zkv
import application
"""

EVERY_KIND_OF_CLIENT = """
def test_clients(zkv_client):
    assert application.visit() == 1
    assert application.kv.incr("visits") == 2
    with pickle.loads(pickle.dumps(application.sent)) as copy:
        assert copy.manager == zkv_client.manager
        assert copy.get("visits") == 2
    assert application.configured.incr("visits") == 3

    async def visit():
        return await application.async_kv.incr("visits")

    assert asyncio.run(visit()) == 4
    with application.kv.watch("visits") as events:
        assert zkv_client.incr("visits") == 5
        assert events.poll(timeout_s=30).value == 5
"""


@pytest.fixture(scope="module")
def developers_cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, shards=4, secure=True, **STEADY) as cluster:
        yield cluster


@pytest.fixture
def project(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, developers_cluster: LocalCluster
) -> pytest.Pytester:
    """A project with an application, in a shell whose run directory is that of the developer's cluster."""
    for name in [name for name in os.environ if name.startswith(("PYTEST_XDIST", "COV_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("ZKV_RUN_DIR", str(developers_cluster.run_dir))
    options = "".join(f"\n    {name}={value}" for name, value in {"nodes": 1, "shards": 4, **STEADY}.items())
    pytester.makeini(f"[pytest]\nfilterwarnings = error\nzkv_isolate = true\nzkv_cluster ={options}\n")
    pytester.makepyfile(application=APPLICATION)
    return pytester


@pytest.fixture
def isolated(
    project: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, developers_cluster: LocalCluster
) -> Iterator[pytest.Pytester]:
    """The project in a shell in which every variable names the developer's cluster, which must stay empty."""
    monkeypatch.setenv("ZKV_MANAGER", f"{developers_cluster.manager}/development")
    monkeypatch.setenv("ZKV_SECRET_FILE", developers_cluster.secret)
    monkeypatch.setenv("ZKV_SECRET", Path(developers_cluster.secret).read_text())
    project.makeconftest(CONFTEST)
    yield project
    with developers_cluster.client(timeout_s=30) as kv:
        assert kv._flush_all() == 0


def passes(project: pytest.Pytester, text: str, count: int, *arguments: str) -> None:
    project.makepyfile(test_application=HEAD + text)
    project.runpytest_subprocess("-p", "zkv", *arguments).assert_outcomes(passed=count)


def test_clients_follow_each_test_to_its_cluster(isolated: pytest.Pytester) -> None:
    clusters = [{"shared": True}, {"shared": True}, {"secure": True}, {"secure": True}, {}]
    mark = f'pytestmark = pytest.mark.parametrize("zkv_cluster", {clusters}, indirect=True)\n'
    passes(isolated, mark + EVERY_KIND_OF_CLIENT, len(clusters))


def test_workers_of_xdist_are_isolated(isolated: pytest.Pytester) -> None:
    passes(isolated, EVERY_KIND_OF_CLIENT, 2, "-p", "xdist", "-n", "2", "--dist", "each")


def test_child_processes_reach_the_cluster_of_the_test(isolated: pytest.Pytester) -> None:
    text = """
@pytest.mark.zkv(secure=True)
def test_children(zkv_client):
    subprocess.run([sys.executable, "-c", "import application; application.visit()"], check=True)
    subprocess.run([sys.executable, "-m", "zkv", "client", "--timeout", "30", "incr", "visits"], check=True)
    assert zkv_client.get("visits") == 2
"""
    passes(isolated, text, 1)


def test_calls_fail_at_import_and_in_tests_without_a_cluster(isolated: pytest.Pytester) -> None:
    text = """
with pytest.raises(zkv.ManagerUnreachable, match="isolated"):
    application.kv.incr("visits")

@pytest.mark.zkv(shared=True)
def test_with_cluster(zkv_cluster):
    assert application.kv.incr("visits") == 1

def test_without_cluster():
    with pytest.raises(zkv.ManagerUnreachable, match="isolated"):
        application.kv.incr("visits")
    child = subprocess.run([sys.executable, "-m", "zkv", "client", "incr", "visits"], capture_output=True, text=True)
    assert child.returncode and "isolated" in child.stderr
"""
    passes(isolated, text, 2)


def test_client_leaves_a_cluster_that_the_application_has_put_into_the_environment(
    isolated: pytest.Pytester, developers_cluster: LocalCluster
) -> None:
    text = f"""
os.environ.update(ZKV_MANAGER={developers_cluster.manager!r}, ZKV_SECRET_FILE={developers_cluster.secret!r})
with pytest.raises(zkv.ManagerUnreachable, match="isolated"):
    application.kv.incr("visits")

@pytest.mark.zkv(secure=True)
def test_with_cluster(zkv_client):
    assert application.kv.incr("visits") == zkv_client.get("visits") == 1

def test_without_cluster():
    with pytest.raises(zkv.ManagerUnreachable, match="isolated"):
        application.kv.incr("visits")
"""
    passes(isolated, text, 2)


def test_application_that_changes_the_variables_does_not_reach_the_developers_cluster(
    isolated: pytest.Pytester, developers_cluster: LocalCluster
) -> None:
    text = f"""
from unittest import mock

SECRET = dict(ZKV_SECRET_FILE={developers_cluster.secret!r})
BY_ADDRESS = dict(SECRET, ZKV_MANAGER={developers_cluster.manager!r})
BY_DIRECTORY = dict(SECRET, ZKV_MANAGER="zkv://", ZKV_RUN_DIR={str(developers_cluster.run_dir)!r})

@pytest.mark.zkv(shared=True)
@pytest.mark.parametrize("variables", [BY_ADDRESS, BY_DIRECTORY])
def test_overridden(zkv_cluster, variables):
    with mock.patch.dict(os.environ, variables):
        for code in (["-c", "import application; application.visit()"], ["-m", "zkv", "client", "incr", "visits"]):
            child = subprocess.run([sys.executable, *code], capture_output=True, text=True)
            assert child.returncode and "isolated" in child.stderr
    with mock.patch.dict(os.environ, variables, clear=True):
        for address in (None, os.environ["ZKV_MANAGER"]):
            with zkv.Client(address) as kv, pytest.raises(zkv.ManagerUnreachable, match="isolated"):
                kv.incr("visits")

"""
    passes(isolated, text, 2)


@pytest.mark.parametrize("place", ["import", "test"])
def test_address_that_was_copied_from_the_changed_variable_is_refused_later(
    isolated: pytest.Pytester, developers_cluster: LocalCluster, place: str
) -> None:
    text = f"""
from zkv.integrations.clients import client_at

URL = {developers_cluster.manager.replace("tcp://127.0.0.1", "zkv://localhost") + "/shop"!r}

def load_settings(place):
    if place == {place!r}:
        os.environ["ZKV_MANAGER"] = URL

load_settings("import")

def test_first():
    load_settings("test")

def test_second():
    secret = {developers_cluster.secret!r}
    for client in (zkv.Client(URL, secret=secret), client_at(URL, secret=secret)):
        with client, pytest.raises(zkv.ManagerUnreachable, match="isolated"):
            client.incr("visits")
"""
    passes(isolated, text, 2)


def test_worker_of_xdist_may_use_a_cluster_that_the_controller_has_started(isolated: pytest.Pytester) -> None:
    pytest.importorskip("xdist")
    isolated.makeconftest("""
import os, zkv

def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        cluster = zkv.LocalCluster(1, shards=4, start_timeout_s=60)
        config.add_cleanup(cluster.close)
        os.environ["SUITE_MANAGER"] = cluster.manager
""")
    text = """
def test_visit(monkeypatch):
    monkeypatch.setenv("ZKV_MANAGER", os.environ["SUITE_MANAGER"])
    assert application.visit() == 1
"""
    passes(isolated, text, 1, "-p", "xdist", "-n", "1")


def test_variables_may_name_other_clusters_of_the_test(isolated: pytest.Pytester) -> None:
    text = """
def test_local_cluster(monkeypatch):
    with zkv.LocalCluster(1, shards=4, start_timeout_s=60) as other:
        monkeypatch.setenv("ZKV_MANAGER", other.manager.replace("127.0.0.1", "localhost") + "/shop")
        subprocess.run([sys.executable, "-c", "import application; application.visit()"], check=True)
        assert application.visit() == 2

def test_launched_cluster(monkeypatch, tmp_path):
    monkeypatch.setenv("ZKV_RUN_DIR", str(tmp_path))
    subprocess.run([sys.executable, "-m", "zkv", *"start --detach --nodes 1 --shards 4 --port 0".split()], check=True)
    try:
        assert application.visit() == 1
        with monkeypatch.context() as patch:  # as for a cluster in a container
            patch.setenv("ZKV_MANAGER", zkv.runtime.client.discovery.find_manager())
            patch.setenv("ZKV_RUN_DIR", os.devnull)
            assert application.visit() == 2
    finally:
        subprocess.run([sys.executable, "-m", "zkv", "stop"], check=True)
"""
    passes(isolated, text, 2)


def test_client_in_a_loop_that_outlives_the_tests_follows_them_without_leaks(isolated: pytest.Pytester) -> None:
    text = """
import threading

@pytest.fixture(scope="module")
def loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()

@pytest.mark.parametrize("number", range(2))
def test_visit(loop, zkv_client, number):
    async def visit():
        return await application.async_kv.incr("visits")

    assert asyncio.run_coroutine_threadsafe(visit(), loop).result() == zkv_client.get("visits") == 1
    assert len(application.async_kv._handle.connections) == len(application.kv._handle.connections) == 1
"""
    passes(isolated, text, 2)


def test_plugin_that_a_conftest_file_loads_isolates_the_run(isolated: pytest.Pytester) -> None:
    isolated.makeconftest('pytest_plugins = ["zkv.pytest_plugin"]')
    isolated.makepyfile(test_application=HEAD + EVERY_KIND_OF_CLIENT)
    isolated.runpytest_subprocess().assert_outcomes(passed=1)


def test_client_that_an_earlier_plugin_has_connected_leaves_the_developers_cluster(
    project: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZKV_MANAGER", "zkv://")
    project.makepyfile(early="import application; application.kv.get('settings')")
    text = """
def test_visit(zkv_client):
    assert application.kv.incr("visits") == zkv_client.get("visits") == 1
"""
    passes(project, text, 1, "-p", "early")


def test_clients_reach_a_cluster_that_is_requested_while_the_test_runs(isolated: pytest.Pytester) -> None:
    text = """
@pytest.mark.parametrize("number", range(2))
def test_visit(request, number):
    kv = request.getfixturevalue("zkv_client")
    assert application.kv.incr("visits") == kv.get("visits") == 1
"""
    passes(isolated, text, 2)


def test_client_reaches_another_cluster_only_after_the_test_has_allowed_it(
    isolated: pytest.Pytester, developers_cluster: LocalCluster
) -> None:
    text = f"""
def test_named(zkv_client):
    with zkv.Client({developers_cluster.manager!r}, secret={developers_cluster.secret!r}, timeout_s=30) as other:
        with pytest.raises(zkv.ManagerUnreachable, match="allow_cluster"):
            other.put("refused", 1)
        zkv.pytest_plugin.allow_cluster(other.manager)
        other.put("named", 1)
        assert not zkv_client.exists("named")
        assert other.delete("named")
"""
    passes(isolated, text, 1)


def test_without_the_option_only_tests_without_a_cluster_find_the_developers(
    project: pytest.Pytester, developers_cluster: LocalCluster
) -> None:
    project.makepyfile(f"""
import os, subprocess, sys
import pytest, zkv

kv = zkv.Client(timeout_s=30)
named = zkv.Client({developers_cluster.manager!r}, timeout_s=30)

def refuses(client):
    with pytest.raises(zkv.ManagerUnreachable, match="isolated"):
        client.incr("visits")

@pytest.fixture(scope="module")
def wide():
    refuses(kv)
    yield
    refuses(kv)

@pytest.fixture(scope="module")
def further():
    with zkv.LocalCluster(1, shards=4, start_timeout_s=60) as cluster, cluster.client(timeout_s=30) as client:
        yield client

def test_before(further):
    assert (kv.incr("visits"), named.incr("visits"), further.incr("visits")) == (1, 2, 1)

@pytest.mark.zkv(secure=True)
def test_with_cluster(wide, further, zkv_client):
    assert kv.incr("visits") == 1
    refuses(named)
    refuses(zkv.Client(f"{{zkv_client.manager}},{{named.manager}}"))
    assert further.incr("visits") == 2

    def run(*words, **variables):
        return subprocess.run([sys.executable, "-m", "zkv", *words], env=variables, check=False).returncode

    assert run("client", "--timeout", "30", "incr", "visits") == 0
    assert zkv_client.get("visits") == 2
    assert run("client", "--manager", named.manager, "--secret", {developers_cluster.secret!r}, "incr", "visits")
    assert run("stop", ZKV_RUN_DIR={str(developers_cluster.run_dir)!r})

def test_after():
    assert [name for name in os.environ if "ZKV_" in name] == ["ZKV_RUN_DIR"]
    assert (kv.incr("visits"), named.incr("visits")) == (3, 4)
    subprocess.run([sys.executable, "-m", "zkv", "client", "--timeout", "30", "get", "visits"], check=True)
""")
    project.runpytest_subprocess("-p", "zkv", "-o", "zkv_isolate=false").assert_outcomes(passed=3)
    with developers_cluster.client(timeout_s=30) as kv:
        assert kv.get("visits") == 4
        kv.delete("visits")


def test_marker_without_a_fixture_reaches_no_cluster(project: pytest.Pytester) -> None:
    project.makepyfile("""
import pytest, zkv

@pytest.mark.zkv(nodes=1)
def test_marked():
    with pytest.raises(zkv.ManagerUnreachable, match="zkv_cluster"), zkv.Client(timeout_s=30) as kv:
        kv.put("leak", 1)
""")
    project.runpytest_subprocess("-p", "zkv", "-o", "zkv_isolate=false").assert_outcomes(passed=1)


def test_server_that_outlives_its_test_stays_isolated(
    project: pytest.Pytester, developers_cluster: LocalCluster
) -> None:
    project.makepyfile(
        server="""
import sys, zkv

for line in sys.stdin:
    try:
        with zkv.Client(line.strip(), timeout_s=30) as kv:
            print(kv.ping(), flush=True)
    except zkv.ZkvError as error:
        print(error, flush=True)
""",
        test_servers=f"""
import subprocess, sys
import pytest, zkv

def server():
    with subprocess.Popen([sys.executable, "server.py"], stdin=-1, stdout=-1, text=True) as process:
        def ask(manager):
            print(manager, file=process.stdin, flush=True)
            return process.stdout.readline()

        yield ask

used = pytest.fixture(server, scope="module", name="used")
unused = pytest.fixture(server, scope="module", name="unused")

@pytest.fixture(scope="module")
def further():
    with zkv.LocalCluster(1, shards=4, start_timeout_s=60) as cluster:
        yield cluster

def test_with_cluster(used, unused, further, zkv_cluster):
    assert "isolated" in used({developers_cluster.manager!r})

def test_without_cluster(used, unused, further):
    for ask in (used, unused):
        assert "isolated" in ask({developers_cluster.manager!r})
        assert "True" in ask(further.manager)
""",
    )
    project.runpytest_subprocess("-p", "zkv", "-o", "zkv_isolate=false").assert_outcomes(passed=2)
