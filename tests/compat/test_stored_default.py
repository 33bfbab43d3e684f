"""Today's code opens what a cluster without options has stored, with subclasses and the records of a cutover."""

import json

import pytest

from tests.compat import contents, cutover_data, subclass_data
from tests.compat.cases import last_is_essential
from tests.compat.launching import launched
from tests.compat.releases import RELEASES
from tests.compat.support import FIXTURES, WAIT_S, copy_of, read_json, versions_with
from tests.process.support import cluster_of_module, eventually, run, succeed
from tests.process.transfer.support import needs_redis
from zkv import AccessDenied, Client
from zkv.core.cluster_version import CURRENT

pytestmark = [pytest.mark.process, pytest.mark.every_commit]
VERSIONS = versions_with("default")


def check_contents(manager, **options):
    with Client(manager, WAIT_S, **options) as kv:
        subclass_data.check(kv)
    with Client(manager, WAIT_S, namespace=contents.NAMESPACE, **options) as shop:
        assert set(shop.keys()) == {"debit", "credit", "last", "log"}
        assert shop.mget(["debit", "credit", "last"]) == [90, 110, "acknowledged"]
        assert list(shop.deque("log")) == [10]
    with Client(manager, WAIT_S, namespace=cutover_data.NAMESPACE, **options) as moved:
        assert {entry.key: entry.value for entry in moved.scan()} == cutover_data.MOVED
        assert set(moved.keys(())) == {("zkv:cutover",), ("zkv:way-back",)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1) as cluster:
        yield cluster


def fill(cluster, file):
    """Replace all keys of the cluster with those of a dump or an export."""
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv._flush_all()
    command = ("admin", "load") if file.suffix == ".zkv" else ("client", "import")
    done = run(*command, str(file), "--manager", cluster.manager)
    assert done.returncode == 0, done.stderr


def test_fixtures_of_release_0_8_have_the_formats_that_it_added():
    assert set(RELEASES[8:]) <= set(VERSIONS)
    default = FIXTURES / "f7ad89cb" / "default"
    dump = (default / "dump.zkv").read_bytes()
    assert [text for text in (b"zkv 0.8.0", b"*base", b"*factory") if text not in dump] == []
    assert read_json("f7ad89cb", "default/run/data/plan.json")["durability"] == "disk"
    for node in ("server1", "server2", "server3"):
        assert max(default.glob(f"run/data/{node}/*.wal")).read_bytes().endswith(bytes(4096))


def test_one_shard_of_the_last_release_becomes_many_at_a_start_with_more_nodes(tmp_path):
    run_dir = copy_of("f7ad89cb", "default/run", tmp_path, has_crashed=True)
    here = {"ZKV_RUN_DIR": str(run_dir)}
    try:
        started = run("launch", "start", "--nodes=4", "--port=0", "--detach", **here)
        assert started.returncode == 0, started.stderr
        status = json.loads(run("admin", "status", "--json", **here).stdout)
        assert status["shards"] == 1024
        assert all(node["primaries"] for node in status["nodes"])
        manager = json.loads((run_dir / "cluster.json").read_bytes())["manager"]["endpoint"]
        check_contents(manager, secret=run_dir / "data/secret")
    finally:
        run("launch", "stop", **here)


@pytest.mark.parametrize("version", last_is_essential(VERSIONS))
def test_crashed_cluster_starts_with_its_shard_its_secret_and_exact_contents(version, tmp_path):
    run_dir = copy_of(version, "default/run", tmp_path, has_crashed=True)
    facts = read_json(version, "default/facts.json")
    secret = run_dir / "data/secret"

    def summary():
        status = json.loads(run("admin", "status", "--json", ZKV_RUN_DIR=str(run_dir)).stdout)
        return [status[name] for name in ("cluster", "shards", "replicas", "resets", "health", "cluster_version")]

    with launched(run_dir) as manager:
        check_contents(manager, secret=secret)
        with Client(manager, WAIT_S, secret=secret, namespace=contents.NAMESPACE) as shop:
            assert shop.entry("last").version == facts["version"]
            assert shop.put("last", "newer").version > facts["version"]
        with pytest.raises(AccessDenied), Client(manager, WAIT_S, secret="") as without_secret:
            without_secret.get("counter")
        expected = [facts["cluster"], 1, 3, 0, "healthy", CURRENT]
        eventually(lambda: summary() == expected, f"the cluster is {expected}")
    assert secret.read_bytes() == (FIXTURES / version / "default/run/data/secret").read_bytes()


@pytest.mark.parametrize("name", ["dump.zkv", "export.jsonl"])
@pytest.mark.parametrize("version", VERSIONS)
def test_file_is_restored_with_exact_types(version, name, cluster):
    fill(cluster, FIXTURES / version / "default" / name)
    check_contents(cluster.manager)


@needs_redis
@pytest.mark.parametrize("version", VERSIONS)
def test_records_of_a_cutover_refuse_what_would_undo_newer_writes(version, cluster):
    fill(cluster, FIXTURES / version / "default/dump.zkv")
    flags = "--namespace", cutover_data.NAMESPACE, "--manager", cluster.manager, "--yes"
    in_redis = {"user:1": "newer", "user:2": "stale", "invoice:1": "stays"}

    def refusal_of(*arguments):
        done = run("client", *arguments, *flags)
        assert done.returncode == 2, done.stderr
        return done.stderr

    with cutover_data.redis_server() as (url, source):
        source.mset(in_redis)
        assert "zkv delete --tuple zkv:cutover" in refusal_of("import", url, "--follow")
        assert "zkv delete --tuple zkv:way-back" in refusal_of("export", url, "--prefix", cutover_data.RETURNED)
        assert source.mget(in_redis) == list(in_redis.values())

        succeed("client", "delete", "--tuple", "zkv:way-back", *flags[:-1])
        assert repr(cutover_data.PATTERN) in refusal_of("export", url, "--other-keys", "delete")
        assert run("client", "export", url, "--prefix", "user:", *flags).returncode == 0
        assert source.mget(in_redis) == ["ada", "alan", "stays"]
