"""The status and the monitor tell what the nodes serve while the manager is down."""

import json
from functools import partial
from itertools import count

import pytest

from tests.process.support import STEADY, WAIT_S, eventually, run
from zkv.monitor.observer import Observer
from zkv.runtime.client.admin_link import AdminLink


@pytest.mark.essential
def test_status_without_a_manager_shows_the_shards_that_are_served(local_cluster, monkeypatch):
    monkeypatch.setattr("zkv.runtime.client.admin_link._REPLY_S", WAIT_S)
    monkeypatch.setattr("zkv.cli.common.admin_context.CONNECT_RETRY_S", 0)
    cluster = local_cluster(nodes=3, replicas=2, shards=12, manager_restart=False, **STEADY)
    zkv = partial(run, ZKV_RUN_DIR=str(cluster.run_dir))
    with AdminLink(cluster.manager, WAIT_S, absent_s=0) as link:
        observer = Observer(link)
        observer.poll(0)
        shard_map = observer.view.map
        assert zkv("launch", "kill", "manager").returncode == 0

        text = zkv("admin", "status")
        assert (text.returncode, text.stdout.partition(":")[0]) == (3, "unmanaged")
        assert "zkv launch restart manager" in text.stdout
        assert "zkv start" not in text.stdout + text.stderr
        ready = zkv("admin", "ready", "--json")
        assert (ready.returncode, json.loads(ready.stdout)["ready"]) == (3, False)

        assert zkv("launch", "kill", "server3").returncode == 0
        names = [set(map(shard_map.name_of, shard.replicas)) for shard in shard_map.shards]
        stopped = [number for number, held in enumerate(names) if "server3" in held]
        assert 0 < len(stopped) < 12
        node = next(member.endpoint for member in shard_map.members.values() if member.name == "server1")
        by_address = run("admin", "status", "--json", f"--manager={cluster.manager},{node}", "--timeout=1")
        for done in (zkv("admin", "status", "--json"), by_address):
            status = json.loads(done.stdout)
            assert (status["health"], status["unserved_shards"]) == ("unavailable", stopped)
            assert [node["state"] for node in status["nodes"]] == ["up", "up", "silent"]

        def poll():
            observer.poll(observer.view.samples[-1].time_ms + 1000)
            return observer.view

        eventually(lambda: poll().unserved_shards == stopped, "the monitor has heard both nodes")
        assert f"{len(stopped)} of 12" in observer.view.summary

        assert zkv("launch", "restart", "manager").returncode == 0
        eventually(lambda: poll().is_fresh, "the manager is back")
        assert observer.view.unserved_shards is None


def test_status_without_a_manager_says_that_writes_are_refused(local_cluster, monkeypatch):
    monkeypatch.setattr("zkv.runtime.client.admin_link._REPLY_S", WAIT_S)
    monkeypatch.setattr("zkv.cli.common.admin_context.CONNECT_RETRY_S", 0)
    cluster = local_cluster(nodes=2, replicas=2, min_in_sync=2, shards=4, manager_restart=False, **STEADY)
    with AdminLink(cluster.manager, WAIT_S, absent_s=0) as link, cluster.client(timeout_s=WAIT_S) as kv:
        cluster.kill("server2")
        kv.mget([f"key{number}" for number in range(50)])
        eventually(lambda: [report["thin_shards"] for report in link.timings(link.status(), 1).values()] == [4], "thin")
        observer = Observer(link)
        observer.poll(0)
        cluster.kill("manager")

        assert "4 of 4 shards REFUSE writes" in run("admin", "status", ZKV_RUN_DIR=str(cluster.run_dir)).stdout
        times_ms = count(1000, 1000)
        eventually(lambda: observer.poll(next(times_ms)) or "REFUSE" in observer.view.summary, "the monitor says so")
