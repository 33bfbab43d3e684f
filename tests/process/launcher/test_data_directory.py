"""Clusters that end, by whatever means, and are started again with their data."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import threading
import time
from contextlib import closing
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import eventually, gone, run, succeed
from zkv import Client, LocalCluster, ShardUnavailable, ZkvError
from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.datadir import open_data_dir, previous_cluster
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.wal.segments import WalDamaged
from zkv.runtime.wal.writer import WalWriter


def write_on(manager: str, first: str, acknowledged: dict[str, int], until: threading.Event) -> None:
    """Put numbers under some keys, one after the other, and note the last that was acknowledged."""
    with Client(manager, timeout_s=0.5) as kv:
        number = 0
        while not until.is_set():
            number += 1
            key = f"{first}{number % 20}"
            try:
                kv.put(key, number)
            except ZkvError:
                return
            acknowledged[key] = number


def test_every_acknowledged_write_is_there_after_a_full_stop(tmp_path: Path) -> None:
    """All processes are killed at once, under load, several times."""
    known: dict[str, int] = {}
    for turn in range(4):
        with LocalCluster(nodes=3, replicas=2, shards=16, data_dir=tmp_path) as cluster, cluster.client() as kv:
            found = kv.mget(list(known))
            assert all(value >= known[key] for key, value in zip(known, found, strict=True)), (known, found)
            assert kv.incr("starts") == turn + 1
            over = threading.Event()
            known = dict.fromkeys(known, 0)
            writers = [
                threading.Thread(target=write_on, args=(cluster.manager, name, known, over)) for name in ("a", "b")
            ]
            for writer in writers:
                writer.start()
            time.sleep(0.5)
            status = cluster.status()
            pids = [cluster.launcher_pid, status["manager"]["pid"], *(node["pid"] for node in status["nodes"])]
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            over.set()
            for writer in writers:
                writer.join()
            assert all(map(gone, pids))


def test_a_closed_cluster_goes_on_with_more_nodes_but_not_with_other_settings(tmp_path: Path) -> None:
    with LocalCluster(nodes=2, replicas=2, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
        counted = kv.incr("counter")
    for wrong in ({"nodes": 1, "replicas": 1, "shards": 8}, {"nodes": 2, "replicas": 2, "shards": 16}):
        with pytest.raises(LaunchError, match="holds the data of a cluster with"):
            LocalCluster(**wrong, data_dir=tmp_path)  # type: ignore[arg-type]
    with LocalCluster(nodes=3, replicas=2, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
        assert kv.incr("counter") == counted + 1
        cluster.wait_healthy()
        assert len({kv.locate(f"key{number}") for number in range(100)}) == 3


def test_the_next_start_may_have_another_memory_limit_and_more_copies(tmp_path: Path) -> None:
    with LocalCluster(3, 1, shards=8, memory_limit="64MiB", data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
    with LocalCluster(replicas=2, memory_limit="128MiB", data_dir=tmp_path) as cluster, cluster.client() as kv:
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
        cluster.wait_healthy()
        for _ in range(100):
            health = cluster.health()
            if {node["limit_bytes"] for node in health["nodes"]} == {128 * 2**20}:
                break
            time.sleep(0.1)
        assert {node["limit_bytes"] for node in health["nodes"]} == {128 * 2**20}
        assert sum(node["primaries"] + node["backups"] for node in health["nodes"]) == 16
    with LocalCluster(data_dir=tmp_path) as cluster:
        assert (len(cluster.names), cluster.health()["replicas"], cluster.health()["shards"]) == (3, 2, 8)


def test_the_data_of_a_cluster_that_runs_is_nobody_elses(tmp_path: Path) -> None:
    start = ("start", "--nodes", "2", "--shards", "8", "--port", "0", "--detach", "--data-dir", str(tmp_path / "data"))
    with LocalCluster(nodes=2, replicas=2, shards=8, data_dir=tmp_path / "data") as cluster, cluster.client() as kv:
        kv.put("key", "value")
        for more in ((), ("--fresh",)):
            refused = run("launch", *start, *more, "--run-dir", str(tmp_path / "run"))
            assert refused.returncode == 2
            assert "another cluster runs on the data" in refused.stderr
    with LocalCluster(nodes=2, replicas=2, shards=8, data_dir=tmp_path / "data") as cluster, cluster.client() as kv:
        assert kv.get("key") == "value"


def test_a_fresh_start_deletes_what_a_cluster_left_and_nothing_else(tmp_path: Path) -> None:
    ours = (tmp_path / "manager", tmp_path / "server-backups", tmp_path / "server1")
    for directory in ours:
        directory.mkdir()
        (directory / "notes.txt").write_text("mine")
    plan = ClusterSpec(run_dir=str(tmp_path / "run"), nodes=2, replicas=2, data_dir=str(tmp_path), fresh=True)
    (tmp_path / "server2").mkdir()
    (tmp_path / "manager" / "manager.sqlite").touch()
    (tmp_path / "server2" / "format").write_text("zkv node log 1\n")
    with open_data_dir(plan) as goes_on:
        assert not goes_on
    assert all((directory / "notes.txt").exists() for directory in ours)
    assert not (tmp_path / "server2").exists()


def test_a_lost_directory_changes_no_number_of_nodes(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, replicas=3, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.put("key", "value")
    shutil.rmtree(tmp_path / "server3")
    left = previous_cluster(str(tmp_path))
    assert left is not None
    assert (left["nodes"], left["replicas"]) == (3, 3)


def test_a_place_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    refused = run("launch", "start", "--port", "0", "--data-dir", "/proc/x", "--run-dir", str(tmp_path / "run"))
    assert refused.returncode == 2
    assert refused.stderr.startswith("Error: the data directory /proc/x cannot be used (")


def test_what_is_left_is_served_if_a_disk_is_lost(tmp_path: Path) -> None:
    """And what to do about the rest is said: nobody loses everything for a part."""
    keys = [f"key{number}" for number in range(40)]
    with LocalCluster(nodes=2, replicas=1, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput(dict.fromkeys(keys, 1))
    shutil.rmtree(tmp_path / "server2")
    again = LocalCluster(nodes=2, replicas=1, shards=8, data_dir=tmp_path, start_timeout_s=8.0)
    with again as cluster, cluster.client() as kv:
        assert "lacks_data" in cluster.status()
        assert "on the disks of server2" in succeed("admin", "status", "--manager", cluster.manager)
        found = kv.mget(keys, return_exceptions=True)
    assert found.count(1) > 5
    assert sum(isinstance(one, ShardUnavailable) for one in found) > 5


def test_a_cluster_holds_more_than_its_memory(tmp_path: Path) -> None:
    def value(number: int) -> bytes:
        return b"%d " % number + bytes(100_000)

    with pytest.raises(SettingError, match="overflow is disk, which needs"):
        LocalCluster(2, overflow="disk", memory_limit="4MiB")
    how: dict[str, Any] = {"data_dir": tmp_path, "overflow": "disk", "memory_limit": "4MiB", "shards": 8}
    with LocalCluster(2, 2, **how) as cluster, cluster.client(timeout_s=20) as kv:
        for first in range(0, 200, 10):
            kv.mput({f"key{number}": value(number) for number in range(first, first + 10)})
        kv.append("key7", b"more")
        kv.delete("key8")
        assert [kv.get(f"key{number}") for number in (0, 7, 8)] == [value(0), value(7) + b"more", None]
        assert {entry.key: entry.value for entry in kv.scan("key1")} == {
            f"key{number}": value(number) for number in (1, *range(10, 20), *range(100, 200))
        }
        eventually(  # the manager knows what the last heartbeats said
            lambda: all(one["bytes"] < 4 * 2**20 < 15 * 10**6 < one["away_bytes"] for one in cluster.health()["nodes"]),
            "values have left memory",
        )
    with LocalCluster(2, 2, **how) as cluster, cluster.client(timeout_s=20) as kv:
        found = kv.mget([f"key{number}" for number in range(200)])
        assert [found[number] for number in (0, 8, 199)] == [value(0), None, value(199)]
        assert found.count(None) == 1


def test_a_value_that_the_disk_has_lost_comes_from_another_node(tmp_path: Path) -> None:
    how: dict[str, Any] = {"data_dir": tmp_path, "overflow": "disk", "memory_limit": "1MiB", "shards": 8}
    with LocalCluster(2, 2, respawn=True, **how) as cluster, cluster.client(timeout_s=20) as kv:
        values = {f"key{number}": b"%d " % number + b"x" * 100_000 for number in range(50)}
        for key, value in values.items():
            kv.put(key, value)
        (log,) = (tmp_path / "server1").glob("*.wal")
        content = log.read_bytes()
        with log.open("r+b") as file:  # the same file: the node goes on with it
            file.write(content.replace(b"x" * 1000, b"y" * 1000))
        assert {key: kv.get(key) for key in values} == values
        said = cluster.run_dir.joinpath("server1.log").read_text()
        assert "has lost a value that this node had" in said


def test_nothing_is_evicted_while_values_can_leave_memory(tmp_path: Path) -> None:
    """Neither values from before `overflow` was set, nor those of a batch that is larger than the limit."""
    with LocalCluster(1, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"old{number}": bytes(10_000) for number in range(500)})
    cache = LocalCluster(data_dir=tmp_path, overflow="disk", memory_limit="1MiB", eviction="lru")
    with cache as cluster, cluster.client() as kv:
        eventually(lambda: cluster.health()["nodes"][0]["away_bytes"] > 4_000_000, "values leave")
        kv.mput({f"new{number}": bytes(10_000) for number in range(500)})
        kv.put("large", bytes(2_000_000))
        assert kv.count() == 1001
        assert kv.get("old0") == bytes(10_000)


def test_the_next_start_is_as_the_last_one_that_ran(tmp_path: Path) -> None:
    with LocalCluster(2, 1, shards=8, data_dir=tmp_path, durability="disk", zones=["a", "b"]) as cluster:
        cluster.add(zone="c", weight=2, memory_limit="1GiB", wait=False)
        cluster.drain("server1")
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(LaunchError, match="cannot be used"):
        LocalCluster(4, data_dir=tmp_path, memory_limit="1MiB", port=taken.getsockname()[1])
    traits = itemgetter("name", "zone", "weight", "limit_bytes", "durability")
    wanted = [("server2", "b", 1, 0, "disk"), ("server3", "c", 2, 2**30, "disk")]
    with LocalCluster(data_dir=tmp_path) as cluster:
        eventually(
            lambda: [traits(one) for one in cluster.health()["nodes"] if one["state"] == "up"] == wanted,
            "all as before",
        )
    (tmp_path / "plan.json").write_text("")
    left = previous_cluster(str(tmp_path))
    assert left is not None
    assert (left["nodes"], left["replicas"], left["settings"]) == (2, 1, {"shards": 8})


def test_a_cluster_starts_without_bad_disks_and_says_so(tmp_path: Path) -> None:
    with LocalCluster(3, 3, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.put("key", "value")
    (tmp_path / "server1" / "format").write_text("zkv node log 99\n")
    (tmp_path / "server2" / "00000001.wal").write_bytes(b"")
    with pytest.warns(RuntimeWarning, match=r"server1: .*another version|server2: .*is damaged") as said:
        cluster = LocalCluster(data_dir=tmp_path)
    with cluster, cluster.client() as kv:
        assert (len(said), kv.get("key")) == (2, "value")


def test_a_node_that_comes_back_is_not_sent_what_it_has(tmp_path: Path) -> None:
    values = {f"key{number}": os.urandom(50_000) for number in range(200)}
    with LocalCluster(2, 2, shards=8, data_dir=tmp_path, history_bytes=2**16) as cluster, cluster.client() as kv:
        for key, value in values.items():
            kv.put(key, value)
        cluster.kill("server2")
        values["key1"] = os.urandom(50_000)
        kv.put("key1", values["key1"])
        kv.delete("key2")
        del values["key2"]
        succeed("launch", "restart", "server2", "--run-dir", str(cluster.run_dir))
        assert cluster.wait_healthy()["moving"]["fill_bytes"] < 200 * 50_000 / 2
        cluster.kill("server1")
        assert {entry.key: entry.value for entry in kv.scan()} == values


@pytest.mark.parametrize("harm", [Path.unlink, lambda file: os.truncate(file, 30)], ids=["lost", "cut"])
def test_a_lost_extent_hides_no_damage(tmp_path: Path, harm: Any) -> None:
    tmp_path /= "node"
    for _ in range(2):
        with closing(WalWriter(tmp_path)) as log:
            log.begin(b"a summary of some length")
    (tmp_path / "extent").unlink()
    with closing(WalWriter(tmp_path)) as log:
        assert len([*log.records()]) == 2
    harm(tmp_path / "00000001.wal")
    with closing(WalWriter(tmp_path)) as log, pytest.raises(WalDamaged):
        list(log.records())


def test_the_plan_of_somebody_else_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "plan.json").write_text("{}")
    plan = ClusterSpec(run_dir=str(tmp_path / "run"), nodes=1, replicas=1, data_dir=str(tmp_path), fresh=True)
    with pytest.raises(LaunchError, match="is not zkv's"), open_data_dir(plan):
        pass


def test_no_slip_at_the_next_start_opens_or_empties_a_cluster(tmp_path: Path) -> None:
    secret, data, there = str(tmp_path / "own"), tmp_path / "data", ("--run-dir", str(tmp_path / "run"))
    succeed("admin", "secret", "new", secret)
    LocalCluster(1, 1, shards=4, data_dir=data, secret=secret).close()
    start = ("launch", "start", "--nodes=1", "--port=0", "--detach", f"--data-dir={data}", *there)
    try:
        assert "do you mean 128MiB" in run(*start, "--memory-limit=128").stderr
        assert "It is closed" in succeed(*start, "--durability=none")
        succeed("launch", "stop", *there)
        (data / "plan.json").unlink()
        assert previous_cluster(str(data))["secret"] == str(tmp_path / "own")
        (data / "server1/options.json").unlink()
        assert "a new one was made" in succeed(*start)
    finally:
        run("launch", "stop", *there)
