"""Today's code opens the stale copies, missing nodes, inline collections and models that the releases have stored.

In the fixture, server1 has only stale copies. The in-sync replicas are on server2, and also have the key "newer".
"""

import json
import shutil

import pytest

from tests.compat import outage_data, wal_contents
from tests.compat.cases import last_is_essential
from tests.compat.releases import RELEASES
from tests.compat.support import FIXTURES, WAIT_S, cli, copy_of, read_json, server, versions_with
from tests.process.support import STEADY, eventually, run, succeed
from zkv import Client, LocalCluster
from zkv.core.protocol.inline import is_inline

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
VERSIONS = versions_with("outage")


def status_of(manager):
    return json.loads(succeed("admin", "status", "--json", "--manager", manager))


@pytest.fixture
def run_dir(version, tmp_path):
    run_dir = copy_of(version, "outage/run", tmp_path)
    yield run_dir
    run("launch", "stop", "--yes", f"--run-dir={run_dir}")


def start(run_dir, status=0):
    cli("launch", "start", "--run-dir", run_dir, "--port=0", "--detach", status=status)
    return json.loads(succeed("launch", "status", "--json", f"--run-dir={run_dir}"))["manager"]["endpoint"]


def test_fixtures_of_release_0_5_have_the_formats_that_it_added():
    assert set(RELEASES[5:]) <= set(VERSIONS)
    outage = FIXTURES / "67b0c9e3" / "outage"
    assert b"zkv 0.5.0" in (outage / "dump.zkv").read_bytes()
    records = list(wal_contents.records_in(outage / "run"))
    assert any(is_inline(value) for record in records for value in getattr(record, "values", ()))
    assert any(getattr(record, "settings", {}).get("stale_copies") for record in records)


@pytest.mark.parametrize("version", VERSIONS)
def test_in_sync_replicas_are_preferred_to_stale_copies(run_dir):
    with Client(start(run_dir), WAIT_S) as kv:
        assert kv.delete("newer")
        outage_data.check(kv)


@pytest.mark.parametrize(("version", "has_manager_state"), last_is_essential(VERSIONS, [True, False]))
def test_stale_copies_are_adopted_with_exact_contents(version, run_dir, has_manager_state):
    for name in ["server2", "server3"] + ["manager"] * (not has_manager_state):
        shutil.rmtree(run_dir / "data" / name)
    manager = start(run_dir, status=3)
    knows_that_it_is_a_copy = version not in RELEASES[:8]  # since 0.8, the state records the inode of its file
    if knows_that_it_is_a_copy or not has_manager_state:
        for node in status_of(manager)["unheard"]:
            succeed("admin", "declare-dead", node["name"], "--yes", "--manager", manager)
        eventually(lambda: status_of(manager)["lost_shards"], "the shards are lost")
    succeed("admin", "adopt-shards", "--all-lost", "--yes", "--manager", manager)
    with Client(manager, WAIT_S) as kv:
        outage_data.check(kv)


@pytest.mark.parametrize("version", VERSIONS)
def test_missing_nodes_are_reported_until_they_are_forgotten(version, tmp_path):
    state = copy_of(version, "outage/run/data/manager", tmp_path)
    before = read_json(version, "outage/facts.json")["missing_nodes"]
    since_ms = {node["name"]: node["since_ms"] for node in before}
    assert set(since_ms) == {"server2", "server3"}
    with server("manager", "--state-dir", state, "--bind=tcp://127.0.0.1:0") as manager:

        def missing():
            return {node["name"]: node["since_ms"] for node in status_of(manager)["missing_nodes"]}

        eventually(lambda: since_ms.items() <= missing().items(), "the nodes are missing since the same times")
        succeed("admin", "forget", "server3", "--manager", manager)
        assert "server3" not in missing()


@pytest.mark.parametrize("pattern", ["dump.zkv", "export.jsonl", "backups/*.zkv"])
@pytest.mark.parametrize("version", VERSIONS)
def test_file_is_restored_with_exact_contents(version, pattern):
    (file,) = (FIXTURES / version / "outage").glob(pattern)
    with LocalCluster(nodes=1, shards=8, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        command = ("admin", "load") if file.suffix == ".zkv" else ("client", "import")
        done = run(*command, str(file), "--manager", cluster.manager)
        assert done.returncode == 0, done.stderr
        outage_data.check(kv)
