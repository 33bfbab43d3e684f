"""The steps of "Diverged maps" in docs/operating/troubleshooting.md keep the data of both sides (SAFETY 30)."""

import json
import shutil
from contextlib import contextmanager

import pytest

from tests.process.support import BRIEFLY_STEADY, WAIT_S, eventually, run
from zkv import LocalCluster
from zkv.core.shardmap import shard_of

pytestmark = [pytest.mark.process, pytest.mark.slow]
PLACEMENT = {"0": ["server1"], "1": ["server2"], "2-3": ["server1", "server2"]}
KEY_OF_SHARD = {shard_of(f"key{number}", 4): f"key{number}" for number in range(50)}
ON_FIRST, ON_SECOND, ON_BOTH = (KEY_OF_SHARD[shard] for shard in range(3))


def command(cluster, *words):
    return run(*words, ZKV_RUN_DIR=str(cluster.run_dir)).returncode == 0


def give_up_unheard(cluster):
    eventually(lambda: "unheard" in cluster.health(), "the manager waits for an operator")
    assert command(cluster, "admin", "declare-dead", *(node["name"] for node in cluster.health()["unheard"]), "--yes")


def diverge(cluster, data):
    """Let each node accept writes while the other is stopped. The manager ends up on the side of server2."""
    cluster.kill("server2")
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput({ON_FIRST: "first", ON_BOTH: "first"})
    cluster.kill("manager", "server1")
    shutil.rmtree(data / "manager")
    cluster.restart_manager()
    assert command(cluster, "launch", "restart", "server2")
    give_up_unheard(cluster)
    eventually(lambda: cluster.health()["inactive_shards"] == 1, "server2 serves")
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput({ON_SECOND: "second", ON_BOTH: "second"})
    command(cluster, "launch", "restart", "server1")
    eventually(lambda: cluster.health().get("diverged") == ["server1"], "the maps have diverged")


@contextmanager
def serve_side(data):
    """Start the cluster on the directories that are left, and reset the shards that they lack."""
    with LocalCluster(data_dir=data, allow_lost_shards=True) as cluster:
        if "unheard" in cluster.health():
            give_up_unheard(cluster)
        eventually(lambda: command(cluster, "admin", "reset-shards", "--all-lost", "--yes"), "the shard is reset")
        assert "diverged" not in cluster.wait_healthy()
        yield cluster


def move(names, source, target):
    target.mkdir(exist_ok=True)
    for name in names:
        (source / name).rename(target / name)


def test_operator_keeps_the_writes_of_two_sides_that_each_lack_a_shard(tmp_path):
    data, placement, dump = tmp_path / "data", tmp_path / "map.json", str(tmp_path / "named.zkv")
    placement.write_text(json.dumps({"nodes": ["server1", "server2"], "shards": PLACEMENT}))
    with LocalCluster(data_dir=data, shard_map=placement, manager_restart=False, **BRIEFLY_STEADY) as cluster:
        diverge(cluster, data)
    move(["manager", "server2"], data, tmp_path / "served")
    with serve_side(data) as cluster:
        assert command(cluster, "admin", "dump", dump)
    move(["manager", "server1", "server2"], data, tmp_path / "named")
    move(["manager", "server2"], tmp_path / "served", data)
    with serve_side(data) as cluster, cluster.client() as kv, cluster.client(namespace="other") as other:
        assert command(cluster, "admin", "load", dump, "--if-absent")
        assert kv.mget([ON_FIRST, ON_SECOND, ON_BOTH]) == ["first", "second", "second"]
        assert command(cluster, "admin", "load", dump, "--namespace=", "--into=other")
        assert other.get(ON_BOTH) == "first"
