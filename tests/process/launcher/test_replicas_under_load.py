"""Under load, a cluster goes from one replica to three and back, with kills on the way, and no call fails."""

import pytest

from tests.process.support import STEADY, WAIT_S, eventually, succeed
from tests.support.mixed_load import MixedLoad

pytestmark = [pytest.mark.process, pytest.mark.slow]
KEYS = {f"old:{number}": bytes([number % 256]) * 1000 for number in range(2000)}
FILL_BYTES_PER_S = 2**20
"""A backfill of `KEYS` then lasts long enough for a kill to interrupt it."""


def set_replicas(cluster, replicas):
    succeed("admin", "set", f"--replicas={replicas}", "--yes", f"--manager={cluster.manager}")


def kill_and_restart(cluster, name, load):
    cluster.kill(name)
    load.wait_for_calls()
    succeed("launch", "restart", name, f"--run-dir={cluster.run_dir}")


def wait_for_replicas(cluster, replicas):
    def is_done():
        status = cluster.health()
        copies = sum(node["primaries"] + node["backups"] for node in status["nodes"] if node["state"] == "up")
        return status["health"] == "healthy" and copies == replicas * status["shards"]

    eventually(is_done, f"each shard has {replicas} replicas")


# With 16 shards, each node has the only replica of some at first, so the first kill can hit only the manager.
@pytest.mark.parametrize(("shards", "victim"), [(1, "server3"), (16, "manager")])
def test_no_call_fails_from_one_replica_to_three_and_back(local_cluster, tmp_path, shards, victim):
    cluster = local_cluster(1, shards=shards, data_dir=tmp_path / "data", fill_bytes_per_s=FILL_BYTES_PER_S, **STEADY)
    load = MixedLoad()
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        with load.running(kv):
            cluster.add()
            cluster.add()
            set_replicas(cluster, 3)
            kill_and_restart(cluster, victim, load)
            wait_for_replicas(cluster, 3)

            kill_and_restart(cluster, "server1", load)
            set_replicas(cluster, 1)
            kill_and_restart(cluster, "manager", load)
            wait_for_replicas(cluster, 1)
    with cluster.client(timeout_s=WAIT_S) as kv:
        load.check(kv)
        assert kv.mget(list(KEYS)) == list(KEYS.values())
