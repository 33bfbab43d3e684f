"""A small cluster gets joint shards by itself and grows while it serves. One with one shard says how to outgrow it."""

import json
import shutil
from itertools import pairwise

import pytest

from tests.compat.support import server
from tests.process.support import NO_FAILOVER, WAIT_S, as_flags, eventually, run, succeed
from zkv import Client, LocalCluster
from zkv.errors import LaunchError
from zkv.launcher.files.datadir import spec_files
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.wal.verify import stored_state

pytestmark = [pytest.mark.process, pytest.mark.default_layout, pytest.mark.every_commit]

ITEMS = {f"key{number}": number for number in range(100)}


def size_of(health):
    return len(health["nodes"]), health["replicas"], health["shards"]


def test_plain_start_has_joint_shards_that_an_added_node_spreads_and_its_drain_gathers(tmp_path):
    here = {"ZKV_RUN_DIR": str(tmp_path / "run")}

    def health():
        return json.loads(succeed("admin", "status", "--json", **here))

    try:
        succeed("launch", "start", "--detach", "--port=0", *as_flags(NO_FAILOVER), **here)
        assert size_of(health()) == (3, 3, 1024)
        assert "1024 joint shards" in succeed("admin", "status", **here).replace(",", "")
        succeed("client", "put", "color", "green", **here)

        assert "a transaction will take several rounds" in succeed("launch", "add", "--wait", **here)
        assert not health()["joint"]
        assert all(node["primaries"] for node in health()["nodes"])

        succeed("admin", "drain", "server4", **here)
        eventually(lambda: health()["joint"], "the shards have gathered")
        assert succeed("client", "get", "color", "--raw", **here).strip() == "green"
    finally:
        run("launch", "stop", **here)


def test_changed_setting_spreads_the_shards_and_outlasts_a_restart(steady_cluster, tmp_path):
    with steady_cluster(nodes=2, data_dir=tmp_path / "data") as cluster:
        changed = succeed("admin", "set", "--joint-shards=never", ZKV_RUN_DIR=str(cluster.run_dir))
        assert "--joint-shards never" in changed
        cluster.wait_healthy()
        assert all(node["primaries"] for node in cluster.health()["nodes"])
    cluster = steady_cluster(data_dir=tmp_path / "data")
    cluster.wait_healthy()
    assert not cluster.health()["joint"]


def test_added_node_names_the_way_out_of_one_shard_unless_it_replaces_a_dead_one(steady_cluster, tmp_path):
    steady_cluster(shards=1, data_dir=tmp_path / "data").close()
    cluster = steady_cluster(data_dir=tmp_path / "data")
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(ITEMS)
        cluster.kill(kv.locate("key0"))
        cluster.add()
        cluster.wait_healthy()
        with pytest.warns(RuntimeWarning, match="shards=1024"):
            assert cluster.add() == "server5"
        assert "zkv start --shards 1024" in succeed("admin", "status", ZKV_RUN_DIR=str(cluster.run_dir))
        assert kv.mget(list(ITEMS)) == list(ITEMS.values())


def test_failed_change_of_the_shards_says_how_to_start_the_old_cluster(steady_cluster, tmp_path):
    data = tmp_path / "data"
    with steady_cluster(nodes=1, shards=1, data_dir=data) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(ITEMS)
    (data / "server1" / "notes.txt").write_text("mine")
    with pytest.raises(LaunchError, match="The cluster is unchanged, and `zkv start --shards 1` starts it"):
        LocalCluster(shards=1024, reshard=True, data_dir=data)
    with steady_cluster(shards=1, data_dir=data).client(timeout_s=WAIT_S) as kv:
        assert kv.mget(list(ITEMS)) == list(ITEMS.values())


def test_add_does_not_warn_a_caller_who_has_chosen_one_shard(steady_cluster):
    assert steady_cluster(nodes=1, shards=1).add() == "server2"


@pytest.mark.parametrize("lost", [["plan.json"], ["manager"], ["plan.json", "manager"]], ids=" and ".join)
@pytest.mark.parametrize(("options", "shards"), [({"shards": 1}, 1), ({}, 1024)], ids=["one", "joint"])
def test_cluster_keeps_its_shards_without_its_run_directory_and_other_files(tmp_path, options, shards, lost):
    data = tmp_path / "data"
    with LocalCluster(2, data_dir=data, **NO_FAILOVER, **options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(ITEMS)
    for path in (data / name for name in lost):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    for _ in range(2):  # the second start reads the files that the first has rebuilt
        with LocalCluster(data_dir=data) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
            assert size_of(cluster.health()) == (2, 2, shards)
            assert cluster.health()["joint"] == (shards > 1)
            assert kv.mget(list(ITEMS)) == list(ITEMS.values())


def test_start_does_not_inherit_the_layout_of_a_first_start_that_was_killed_early(steady_cluster, tmp_path):
    data = tmp_path / "data"
    with server("manager", "--state-dir", data / "manager", "--bind=tcp://127.0.0.1:0", "--nodes=3", "--shards=1"):
        eventually(lambda: stored_state(data / "manager"), "the manager stores its settings")
    killed = ClusterSpec(str(tmp_path / "run"), 3, 3, data_dir=str(data), settings={"shards": 1})
    for path, content in spec_files(killed, {}, formed=False).items():
        path.write_bytes(content.data)
    assert size_of(steady_cluster(nodes=2, replicas=1, data_dir=data).health()) == (2, 1, 1024)


def test_dump_loads_from_many_shards_into_one_and_back(steady_cluster, tmp_path):
    clusters = [steady_cluster(nodes=1), steady_cluster(nodes=1, shards=1), steady_cluster(nodes=2, replicas=1)]
    assert [cluster.health()["shards"] for cluster in clusters] == [1024, 1, 1024]
    with Client(clusters[0].manager, timeout_s=WAIT_S) as kv:
        kv.mput(ITEMS)
        for number in range(20):
            kv.queue(f"queue{number}").put(number)
    for index, (source, target) in enumerate(pairwise(clusters)):
        file = str(tmp_path / f"{index}.zkv")
        assert run("admin", "dump", file, ZKV_MANAGER=source.manager).returncode == 0
        assert run("admin", "load", file, ZKV_MANAGER=target.manager).returncode == 0
        with Client(target.manager, timeout_s=WAIT_S) as kv:
            assert kv.mget(list(ITEMS)) == list(ITEMS.values())
            assert [kv.queue(f"queue{number}").counts()["ready"] for number in range(20)] == [1] * 20
