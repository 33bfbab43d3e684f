"""`LocalCluster.partition`: how a cluster of real processes behaves under network partitions."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.process.support import WAIT_S, eventually
from tests.support.wording import raises
from zkv import LocalCluster
from zkv.errors import LaunchError, TimedOut, UsageError
from zkv.runtime.client.admin_link import AdminLink

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="looks for processes as Linux shows them"),
]

Make = Callable[..., LocalCluster]
QUICK = {"heartbeat_ms": 30}
"""Shards move every few heartbeats."""
KEYS = {f"key{number}": number for number in range(64)}


def states(cluster: LocalCluster) -> dict[str, str]:
    """Return name -> state in the manager's view, for the nodes whose processes are running."""
    boots = {node["boot"] for node in cluster.status()["nodes"] if node["up"]}
    return {node["name"]: node["state"] for node in cluster.health()["nodes"] if node["boot"] in boots}


def wait_until_all_are_up(cluster: LocalCluster) -> None:
    """A node that stalls is down for a moment, because these clusters must detect silence."""
    eventually(lambda: states(cluster) == dict.fromkeys(cluster.names, "up"), "all nodes are up")


def shared_shards(cluster: LocalCluster, *names: str) -> int:
    """Return the number of shards that have a replica on each of these nodes."""
    with AdminLink(cluster.manager) as link:
        shard_map = link.map()
    boots = {boot for boot, member in shard_map.members.items() if member.name in names}
    return sum(boots <= set(shard.replicas) for shard in shard_map.shards)


def kinds(cluster: LocalCluster) -> list[str]:
    return [event["kind"] for event in cluster.events()]


class Writer(threading.Thread):
    """Writes a counter under one key, and records the last acknowledged write."""

    def __init__(self, cluster: LocalCluster, key: str) -> None:
        super().__init__()
        self.key = key
        self.acknowledged: tuple[int, int] = (0, -1)
        self._cluster = cluster
        self._over = threading.Event()
        self.start()

    def run(self) -> None:
        with self._cluster.client(timeout_s=WAIT_S) as kv:
            count = 0
            while not self._over.wait(0.005):
                self.acknowledged = (kv.put(self.key, count).version, count)
                count += 1

    def wait_for_writes(self) -> None:
        """Wait for ten more writes."""
        seen = self.acknowledged[1]
        eventually(lambda: self.acknowledged[1] > seen + 10 or not self.is_alive(), f"{self.key} is written")
        assert self.is_alive()

    def end(self) -> None:
        self._over.set()
        self.join()


@pytest.fixture
def writers() -> Iterator[Callable[..., list[Writer]]]:
    """Return a function that starts writers. They are stopped after the test."""
    made: list[Writer] = []

    def make(cluster: LocalCluster, *keys: str) -> list[Writer]:
        made.extend(Writer(cluster, key) for key in keys)
        return list(made)

    yield make
    for writer in made:
        writer.end()


def assert_acknowledged(kv: Any, writers: list[Writer]) -> None:
    """Stop the writers, and check that each key holds its last acknowledged write."""
    for writer in writers:
        writer.end()
        entry = kv.entry(writer.key)
        assert (entry.version, entry.value) == writer.acknowledged


def test_partitioned_primary_is_replaced_and_rejoins(local_cluster: Make, writers: Callable[..., list[Writer]]) -> None:
    """A partitioned primary must stop acknowledging writes, so that no acknowledged write is lost."""
    cluster = local_cluster(nodes=3, replicas=2, shards=16, **QUICK)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        busy = writers(cluster, "key0", "key1", "key2", "key3")
        for writer in busy:
            writer.wait_for_writes()
        victim = kv.locate("key0")
        cluster.partition(victim)
        for writer in busy:
            writer.wait_for_writes()
        cluster.wait_healthy()
        assert kv.exists("key0")
        assert kv.locate("key0") != victim
        assert states(cluster)[victim] == "down"
        assert cluster.status()["nodes"][cluster.names.index(victim)]["up"]

        cluster.reconnect()
        cluster.wait_healthy()
        wait_until_all_are_up(cluster)
        assert_acknowledged(kv, busy)
        rest = [key for key in KEYS if key not in {writer.key for writer in busy}]
        assert kv.mget(rest) == [KEYS[key] for key in rest]


def test_nodes_partitioned_from_each_other_stop_sharing_shards(
    local_cluster: Make, writers: Callable[..., list[Writer]]
) -> None:
    """Both reach the manager, which must separate them once their peer reports have persisted (SAFETY 32)."""
    cluster = local_cluster(nodes=3, replicas=2, shards=16, **QUICK)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        eventually(lambda: shared_shards(cluster, "server1", "server2"), "they share shards")
        cluster.partition("server1", apart_from="server2")
        kv.mput({key: value + 1 for key, value in KEYS.items()})
        busy = writers(cluster, "key0", "key1", "key2", "key3")
        for writer in busy:
            writer.wait_for_writes()
        eventually(lambda: not shared_shards(cluster, "server1", "server2"), "they share no shard any more")
        eventually(lambda: cluster.health()["health"] == "healthy", "others take the copies")
        wait_until_all_are_up(cluster)
        cluster.reconnect()
        assert_acknowledged(kv, busy)
        eventually(lambda: shared_shards(cluster, "server1", "server2"), "they share shards again")


def test_side_with_manager_takes_over_all_shards(local_cluster: Make) -> None:
    """Two nodes are partitioned off together, and the other three still reach the manager."""
    cluster = local_cluster(nodes=5, replicas=3, shards=16, **QUICK)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        cluster.partition("server1", "server2")
        kv.mput({key: value + 1 for key, value in KEYS.items()})
        assert {kv.locate(key) for key in KEYS} <= {"server3", "server4", "server5"}
        cluster.reconnect()
        assert kv.mget(list(KEYS)) == [value + 1 for value in KEYS.values()]


def test_writes_continue_while_manager_is_partitioned(
    local_cluster: Make, writers: Callable[..., list[Writer]]
) -> None:
    cluster = local_cluster(nodes=3, replicas=2, shards=16, **QUICK)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        busy = writers(cluster, "key0", "key1")
        for writer in busy:
            writer.wait_for_writes()
        cluster.partition("manager")
        eventually(lambda: "doubt" in kinds(cluster), "the manager suspects its own network")
        for writer in busy:
            writer.wait_for_writes()
        cluster.reconnect()
        cluster.wait_healthy()
        assert_acknowledged(kv, busy)


def test_partition_from_clients_times_out_calls_but_keeps_cluster_healthy(steady_cluster: Make) -> None:
    cluster = steady_cluster(nodes=1, replicas=1, shards=16)
    with cluster.client() as kv:
        kv.put("key", 1)
        cluster.partition("server1", apart_from=["clients"])
        with pytest.raises(TimedOut) as timed_out:
            kv.put("key", 2, timeout_s=0.3)
        assert timed_out.value.outcome_unknown
        assert cluster.wait_healthy()["health"] == "healthy"  # the node still reaches the manager
        cluster.reconnect()
        assert kv.get("key") == 1


def test_partition_applies_to_respawned_node(local_cluster: Make) -> None:
    """A partition refers to a node's name, not to its process."""
    cluster = local_cluster(nodes=3, replicas=2, shards=16, respawn=True, **QUICK)
    cluster.partition("server1")
    cluster.kill("server1")
    eventually(
        lambda: cluster.status()["nodes"][0]["endpoint"] is not None and "server1" not in states(cluster),
        "the node is respawned",
    )
    # `add` returns when server4 has its share. By then server1 would have joined too, if it were not partitioned.
    assert cluster.add() == "server4"
    assert "server1" not in states(cluster)
    cluster.reconnect()
    cluster.wait_healthy()
    wait_until_all_are_up(cluster)


def test_partition_does_not_wait_for_paused_node(local_cluster: Make) -> None:
    cluster = local_cluster(nodes=3, replicas=2, shards=16, **QUICK)
    with cluster.client(timeout_s=WAIT_S) as kv:
        cluster.pause("server1")
        cluster.partition("server1")
        kv.mput(KEYS)
        cluster.resume("server1")
        cluster.wait_healthy()
        assert states(cluster)["server1"] == "down"  # it is running, but partitioned
        assert kv.mget(list(KEYS)) == list(KEYS.values())


def test_invalid_partition_is_refused(local_cluster: Make) -> None:
    cluster = local_cluster(nodes=1, shards=16)
    with pytest.raises(LaunchError, match="'server3'"):
        cluster.partition("server3")
    with pytest.raises(LaunchError, match="'server3'"):
        cluster.partition("server1", apart_from="server3")
    with raises(UsageError):
        cluster.partition()
    with raises(UsageError):
        cluster.partition("server1", apart_from=["server1"])
    assert not (cluster.run_dir / "cuts.json").exists()
    cluster.reconnect()  # has no effect without a partition
