"""`zkv launch upgrade` on a cluster of this release. tests/compat/test_upgrade.py upgrades an older one."""

import json
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, run, succeed
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.upgrade import RollingUpgrade
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process


def pids(cluster):
    status = cluster.status()
    return [status["manager"]["pid"], *(node["pid"] for node in status["nodes"])]


def test_upgrade_restarts_nothing_that_is_current_unless_forced(local_cluster):
    cluster = local_cluster(nodes=2, replicas=2, shards=8, heartbeat_ms=30, **NO_FAILOVER)
    before, arguments = pids(cluster), ("upgrade", "--json", f"--run-dir={cluster.run_dir}")
    with cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
        assert json.loads(succeed("launch", *arguments))["restarted"] == []
        assert pids(cluster) == before
        assert json.loads(succeed("launch", *arguments, "--force"))["restarted"] == ["manager", "server1", "server2"]
        assert set(pids(cluster)).isdisjoint(before)
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))


def test_upgrade_refuses_to_restart_the_only_copy_in_memory(local_cluster):
    cluster = local_cluster(nodes=1, replicas=1, shards=8, heartbeat_ms=30, **NO_FAILOVER)
    with cluster.client() as kv:
        kv.put("key", 1)
        done = run("launch", "upgrade", "--json", "--force", f"--run-dir={cluster.run_dir}")
        assert (done.returncode, json.loads(done.stdout)["restarted"]) == (2, ["manager"])
        assert kv.get("key") == 1


def test_upgrade_does_not_begin_on_a_degraded_cluster(local_cluster):
    cluster = local_cluster(nodes=2, replicas=2, shards=8, heartbeat_ms=30, **NO_FAILOVER)
    cluster.kill("server2")
    before = pids(cluster)
    done = run("launch", "upgrade", "--json", "--force", f"--run-dir={cluster.run_dir}")
    assert (done.returncode, json.loads(done.stdout)["restarted"]) == (3, [])
    assert pids(cluster) == before


def test_upgrade_starts_the_node_that_an_interrupted_run_left_stopped(local_cluster):
    cluster = local_cluster(nodes=2, replicas=1, shards=8, heartbeat_ms=30, **NO_FAILOVER)

    def interrupt(line):
        if "server1" in line:  # the first line about it announces its drain
            raise KeyboardInterrupt

    with AdminLink(cluster.manager, timeout_s=WAIT_S) as link, pytest.raises(KeyboardInterrupt):
        RollingUpgrade(RunDir(Path(cluster.run_dir)), link, timeout_s=WAIT_S, announce=interrupt).run(force=True)
    assert json.loads(succeed("launch", "upgrade", "--json", f"--run-dir={cluster.run_dir}"))["restarted"] == [
        "server1"
    ]
    assert [node["state"] for node in cluster.status()["nodes"]] == ["up", "up"]
