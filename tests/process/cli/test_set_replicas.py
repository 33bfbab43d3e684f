"""`zkv admin set --replicas` on real processes, and the starts that follow it (SAFETY 74)."""

import json
import shutil

import pytest

from tests.process.support import STEADY, answering, eventually, run, succeed

KEYS = {f"key{number}": number for number in range(200)}


def wait_for_replicas(cluster, replicas, needed):
    def is_done():
        status = cluster.health()
        copies = sum(node["primaries"] + node["backups"] for node in status["nodes"] if node["state"] == "up")
        found = (status["health"], status["replicas"], status["min_in_sync"], copies)
        return found == ("healthy", replicas, needed, replicas * status["shards"])

    eventually(is_done, f"each shard has {replicas} replicas")


def add_node(cluster):
    return run("launch", "add", "--wait", "--run-dir", str(cluster.run_dir))


@pytest.mark.essential
def test_one_node_gets_replicas_and_drops_them_only_after_a_confirmation(local_cluster):
    cluster = local_cluster(nodes=1, shards=1, **STEADY)
    command = "admin", "set", "--manager", cluster.manager
    with cluster.client(timeout_s=30) as kv:
        kv.mput(KEYS)
        assert "only 1 of its 2 nodes" in add_node(cluster).stderr
        assert run(*command, "--replicas", "3").returncode == 2
        succeed(*command, "--replicas", "2")
        assert "only 2 of its 3 nodes" in add_node(cluster).stderr
        reply = json.loads(succeed(*command, "--replicas", "3", "--json"))
        assert (reply["settings"]["replicas"], reply["settings"]["min_in_sync"]) == (3, 2)
        wait_for_replicas(cluster, 3, 2)

        assert run(*command, "--min-in-sync", "1").returncode == 2
        assert answering("n", *command, "--replicas", "1").returncode == 130
        wait_for_replicas(cluster, 3, 2)
        succeed(*command, "--replicas", "1", "--yes")
        wait_for_replicas(cluster, 1, 1)
        kv.put("more", 1)
        assert kv.mget(list(KEYS)) == list(KEYS.values())


@pytest.mark.slow
def test_next_starts_keep_the_replicas_even_if_they_repeat_the_first_options(local_cluster, tmp_path):
    data_dir = tmp_path / "data"

    def start(**options):
        return local_cluster(data_dir=data_dir, **STEADY, **options)

    def set_replicas(cluster, replicas):
        succeed("admin", "set", "--replicas", str(replicas), "--yes", "--manager", cluster.manager)

    def check_and_stop(cluster, replicas, needed):
        wait_for_replicas(cluster, replicas, needed)
        with cluster.client(timeout_s=30) as kv:
            assert kv.count() == len(KEYS)
        cluster.close()

    cluster = start(nodes=3, replicas=1, shards=4)
    with cluster.client(timeout_s=30) as kv:
        kv.mput(KEYS)
    set_replicas(cluster, 3)
    cluster.close()  # possibly before the new replicas are filled
    check_and_stop(start(), 3, 2)
    with pytest.warns(RuntimeWarning, match="ignores --rep 1,"):
        check_and_stop(start(nodes=3, replicas=1, shards=8, reshard=True), 3, 2)
    with pytest.warns(RuntimeWarning, match="ignores --rep 1 and --nodes 1"):
        check_and_stop(start(nodes=1, replicas=1), 3, 2)
    check_and_stop(start(replicas=2), 2, 1)

    cluster = start()
    set_replicas(cluster, 3)
    check_and_stop(cluster, 3, 2)
    shutil.rmtree(data_dir / "manager")
    cluster = start()
    wait_for_replicas(cluster, 3, 2)
    set_replicas(cluster, 1)
    check_and_stop(cluster, 1, 1)
    with pytest.warns(RuntimeWarning, match="ignores --rep 2"):
        check_and_stop(start(replicas=2), 1, 1)
