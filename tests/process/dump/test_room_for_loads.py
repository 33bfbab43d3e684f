"""A load or an import that lacks room says so before it writes, and one that evicts says what is gone."""

import json

import pytest

from tests.process.support import WAIT_S, run, succeed

pytestmark = pytest.mark.process

TOOLS = {"dump": (("admin", "dump"), ("admin", "load")), "export": (("client", "export"), ("client", "import"))}
KILOBYTE = "x" * 1000


@pytest.fixture(params=TOOLS)
def tools(request, tmp_path):
    """Return functions that save and restore the namespace shop. The second returns the exit status and the JSON."""
    saving, restoring = ((*words, str(tmp_path / "file"), "--namespace=shop") for words in TOOLS[request.param])

    def restore(kv):
        done = run(*restoring, "--json", "--manager", kv.manager)
        return done.returncode, json.loads(done.stdout)

    return lambda kv: succeed(*saving, "--manager", kv.manager), restore


def test_quota_counts_the_difference_and_evictions_are_reported(steady_cluster, tools):
    cluster, (save, restore) = steady_cluster(1, shards=4), tools
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as kv:
        kv.mput({f"cart:{number}": KILOBYTE for number in range(200)})
        kv.deque("line").extend(range(2000))
        save(kv)
        cluster.set_namespace("shop", quota="700KiB", eviction="none")
        assert restore(kv)[0] == 0

        kv.delete("line"), kv.put("cart:0", "newer"), kv.put("other", 300 * KILOBYTE)
        status, result = restore(kv)
        assert (status, result["error"], result["done"], kv.get("cart:0")) == (3, "OutOfMemory", 0, "newer")

        kv.flush("")
        cluster.set_namespace("shop", quota="500KiB", eviction="lru")
        status, result = restore(kv)
        assert result["evicted"] == result["missing"] == 201 - kv.count() > 0
        assert status == 5


def test_node_needs_room_for_the_old_and_the_new_collection(steady_cluster, tools):
    cluster, (save, restore) = steady_cluster(1, shards=4, memory_limit_bytes=4 * 2**20), tools
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as kv:
        kv.deque("line").extend([KILOBYTE] * 2000), kv.put("plain", "old")
        save(kv)
        kv.put("plain", "newer")
        status, result = restore(kv)
        assert (status, result["done"], kv.get("plain"), len(kv.deque("line"))) == (3, 0, "newer", 2000)
        kv.delete("line")
        assert (restore(kv)[0], len(kv.deque("line"))) == (0, 2000)


def test_dry_run_warns_of_a_load_that_lacks_room(steady_cluster, tmp_path):
    cluster = steady_cluster(1, shards=4, memory_limit_bytes=4 * 2**20)
    words = str(tmp_path / "file"), "--json", "--manager", cluster.manager
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.deque("line").extend([KILOBYTE] * 2000)
        succeed("admin", "dump", *words)
        assert "--memory-limit" in json.loads(run("admin", "load", *words, "--dry-run").stdout)["warning"]
        kv.delete("line")
        assert json.loads(run("admin", "load", *words, "--dry-run").stdout)["warning"] is None


@pytest.mark.parametrize("tool", TOOLS)
def test_evicted_keys_are_a_failure_without_a_namespace(steady_cluster, tmp_path, tool):
    cluster, (saving, restoring) = steady_cluster(1, shards=4), TOOLS[tool]
    words = str(tmp_path / "file"), "--json", "--manager", cluster.manager
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as kv:
        kv.mput({f"cart:{number}": KILOBYTE for number in range(200)})
        succeed(*saving, *words)
        kv.flush("")
        cluster.set_namespace("shop", quota="100KiB", eviction="lru")
        assert run(*restoring, *words).returncode == 5
