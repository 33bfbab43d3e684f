"""`zkv admin set` on real processes."""

import json
import shutil

import pytest

from tests.process.support import NO_FAILOVER, answering, eventually, run, succeed
from zkv import OutOfMemory

MIB = 2**20


def admin_set(cluster, *arguments):
    return json.loads(succeed("admin", "set", *arguments, "--json", "--manager", cluster.manager))


def limits(cluster):
    return [node["limit_bytes"] for node in cluster.health()["nodes"] if node["state"] == "up"]


def test_write_succeeds_as_soon_as_the_command_has_raised_the_limit(steady_cluster):
    cluster = steady_cluster(nodes=2, replicas=1, shards=4, memory_limit="1MiB")
    with cluster.client(timeout_s=30) as kv:
        with pytest.raises(OutOfMemory, match="zkv admin set --memory-limit"):
            kv.put("large", bytes(2 * MIB))
        reply = admin_set(cluster, "--memory-limit", "8MiB")
        kv.put("large", bytes(2 * MIB))
        assert reply == {
            "settings": {"memory_limit_bytes": 8 * MIB, "eviction": "none", "replicas": 1, "min_in_sync": 1},
            "own_limits": {},
            "unconfirmed": [],
        }

        cluster.add(memory_limit="16MiB")
        cluster.wait_healthy()
        assert admin_set(cluster, "--memory-limit", "9MiB")["own_limits"] == {"server3": 16 * MIB}
        eventually(lambda: limits(cluster) == [9 * MIB, 9 * MIB, 16 * MIB], "the heartbeats show the limits")


def test_limit_below_the_data_needs_a_confirmation(steady_cluster):
    cluster = steady_cluster(nodes=1, shards=4)
    lower = "admin", "set", "--memory-limit", "1MiB", "--manager", cluster.manager
    with cluster.client(timeout_s=30) as kv:
        kv.mput({f"key{number}": bytes(10_000) for number in range(200)})
        eventually(lambda: cluster.health()["nodes"][0]["keys"] == 200, "a heartbeat counts the keys")
        assert run(*lower).returncode == 2
        assert run("admin", "set", "--memory-limit", "512", "--yes", "--manager", cluster.manager).returncode == 2
        assert answering("n", *lower).returncode == 130
        assert run("admin", "set", "--manager", cluster.manager, ZKV_MEMORY_LIMIT="1MiB").returncode == 0
        assert admin_set(cluster)["settings"]["memory_limit_bytes"] == 0
        succeed(*lower, "--yes")
        with pytest.raises(OutOfMemory):
            kv.put("more", 1)
        assert kv.count() == 200


def test_next_start_keeps_the_settings_unless_it_gives_them(local_cluster, tmp_path):
    def start(**options):
        return local_cluster(nodes=1, shards=4, data_dir=tmp_path / "data", **NO_FAILOVER, **options)

    def settings(cluster):
        values = admin_set(cluster)["settings"]
        return values["memory_limit_bytes"], values["eviction"]

    with start(memory_limit="4MiB") as cluster:
        admin_set(cluster, "--memory-limit", "8MiB", "--eviction", "lru")
    with start() as cluster:
        assert settings(cluster) == (8 * MIB, "lru")
    with start(memory_limit="4MiB") as cluster:
        assert settings(cluster) == (4 * MIB, "lru")


def test_start_without_the_managers_state_does_not_evict_under_the_former_limit(local_cluster, tmp_path):
    def start(**options):
        return local_cluster(nodes=1, shards=4, data_dir=tmp_path / "data", **NO_FAILOVER, **options)

    with start(memory_limit="1MiB", eviction="lru") as cluster, cluster.client(timeout_s=30) as kv:
        admin_set(cluster, "--memory-limit", "8MiB")
        kv.mput({f"key{number}": bytes(10_000) for number in range(200)})
    shutil.rmtree(tmp_path / "data" / "manager")
    with start() as cluster, cluster.client(timeout_s=30) as kv:
        assert admin_set(cluster)["settings"]["memory_limit_bytes"] == 8 * MIB
        assert kv.count() == 200


def test_options_of_the_next_start_are_checked_against_the_changed_limit(local_cluster, tmp_path):
    def start(**options):
        return local_cluster(nodes=1, shards=4, data_dir=tmp_path / "data", **NO_FAILOVER, **options)

    with start() as cluster:
        admin_set(cluster, "--memory-limit", "8MiB")
    with start(overflow="disk") as cluster:
        assert admin_set(cluster)["settings"]["memory_limit_bytes"] == 8 * MIB
