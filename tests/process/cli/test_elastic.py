"""Clusters of real processes that heal, grow, shrink, lose shards, and follow a shard map file."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import (
    PAST_STALL_S,
    STEADY,
    WAIT_S,
    as_flags,
    command,
    environment,
    eventually,
    gone,
    run,
    succeed,
)
from tests.support.wording import check_wording, raises
from zkv import LocalCluster
from zkv.core.shardmap import UP
from zkv.errors import LaunchError, ShardUnavailable, UsageError
from zkv.launcher.spec import Autoscale
from zkv.runtime.client.admin_link import AdminLink, AdminRefused

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's pidfd and /proc")]

Make = Callable[..., LocalCluster]
KEYS: dict[str | bytes, Any] = {f"key{number}": f"value{number}" for number in range(300)}


@pytest.fixture
def quick_cluster(steady_cluster: Make) -> Make:
    """Makes steady clusters with frequent heartbeats, because shards move every few heartbeats."""
    return partial(steady_cluster, heartbeat_ms=30)


def replica_counts(cluster: LocalCluster) -> set[int]:
    """Return the distinct numbers of in-sync replicas that are up, over all shards."""
    with AdminLink(cluster.manager) as link:
        map = link.map()
    return {sum(map.members[boot].state == UP for boot in shard.replicas) for shard in map.shards}


def words(text: str) -> set[str]:
    """Return the names and numbers in a message."""
    return set(re.findall(r"\w+", text))


def events_by_kind(cluster: LocalCluster) -> dict[str, list[dict[str, Any]]]:
    """Return the events so far, by kind."""
    found: dict[str, list[dict[str, Any]]] = {}
    for event in cluster.events():
        found.setdefault(event["kind"], []).append(event)
    return found


# --- healing ------------------------------------------------------------------------------------------------------


def test_cluster_heals_after_each_crash_until_too_few_nodes_remain(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=5, replicas=3, shards=16)
    with cluster.client() as kv:
        kv.mput(KEYS)
        for victim in ("server2", "server4"):
            cluster.kill(victim)
            status = cluster.wait_healthy()
            assert (status["short_shards"], status["moving"]["shards"], replica_counts(cluster)) == (0, 0, {3})
            assert status["balance"]["copies"] < 1
            assert kv.mget(list(KEYS)) == list(KEYS.values())
        cluster.kill("server1")
        eventually(lambda: cluster.health()["health"] == "degraded", "two nodes cannot hold three replicas")
        assert kv.mget(list(KEYS)) == list(KEYS.values())
        cluster.add()  # returns when all replicas are restored
        assert replica_counts(cluster) == {3}
        assert kv.mget(list(KEYS)) == list(KEYS.values())
    events = events_by_kind(cluster)
    assert [event["node"] for event in events["death"]] == ["server2", "server4", "server1"]
    for event in events["death"]:
        check_wording(event["evidence"])
    assert all(event["duration_ms"] >= 0 for kind in ("takeover", "fill") for event in events[kind])


def test_respawn_replaces_crashed_node_under_same_name(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=3, replicas=3, shards=32, respawn=True)
    before = cluster.status()["nodes"]
    with cluster.client() as kv:
        kv.mput(KEYS)
        cluster.kill("server1", "server2")
        status = cluster.wait_healthy()
        assert replica_counts(cluster) == {3}
        assert all(node["primaries"] for node in status["nodes"])
        assert kv.mget(list(KEYS)) == list(KEYS.values())
    after = cluster.status()["nodes"]
    assert [node["name"] for node in after] == ["server1", "server2", "server3"]
    assert [node["boot"] == other["boot"] for node, other in zip(before, after, strict=True)] == [False, False, True]
    assert [node["state"] for node in after] == ["up"] * 3
    cluster.kill("server3", signal="TERM")  # a node that gets SIGTERM leaves, and is not respawned
    eventually(lambda: cluster.status()["nodes"][2]["state"] == "left", "server3 leaves")


# --- growing and shrinking ----------------------------------------------------------------------------------------


@contextmanager
def load(cluster: LocalCluster) -> Iterator[dict[str, int]]:
    """Write and read during the block, and yield the last acknowledged values. Any error fails the test on exit."""
    stop = threading.Event()
    newest: dict[str, int] = {}
    wrong: list[object] = []

    def work(number: int) -> None:
        with cluster.client(timeout_s=WAIT_S) as kv:
            count = 0
            while not stop.wait(0.002):
                key = f"load{number}-{count % 50}"
                try:
                    kv.put(key, count)
                    newest[key] = count
                    if kv.get(key) != count:
                        wrong.append(f"{key} is not {count}")
                except Exception as error:  # noqa: BLE001  # any error is a test failure
                    wrong.append(error)
                count += 1

    workers = [threading.Thread(target=work, args=(number,)) for number in range(2)]
    for worker in workers:
        worker.start()
    try:
        eventually(lambda: len(newest) == 100, "the load has begun")
        yield newest
    finally:
        stop.set()
        for worker in workers:
            worker.join()
    assert wrong == []


def test_add_and_drain_under_load_cause_no_errors(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=3, replicas=2, shards=64)
    with load(cluster) as newest:
        assert cluster.add() == "server4"
        assert cluster.add(2, wait=False) == ["server5", "server6"]
        cluster.wait_healthy()
        held = {node["name"]: node["primaries"] + node["backups"] for node in cluster.health()["nodes"]}
        assert sorted(held) == cluster.names == [f"server{number}" for number in range(1, 7)]
        assert all(21 <= count <= 22 for count in held.values())  # 128 replicas on six nodes
        cluster.drain("server1")
        assert cluster.status()["nodes"][0]["state"] == "left"
        cluster.drain("server2")
        cluster.wait_healthy()
    with cluster.client() as kv:
        assert kv.mget(list(newest)) == list(newest.values())
    assert [node["name"] for node in cluster.health()["nodes"]] == ["server3", "server4", "server5", "server6"]
    events = events_by_kind(cluster)
    assert "death" not in events
    assert [event["node"] for event in events["drained"]] == ["server1", "server2"]


def test_invalid_drain_is_refused_and_forced_drain_completes(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=3, replicas=3, shards=16)
    manager = {"ZKV_MANAGER": cluster.manager}
    for arguments, values in (
        (("drain", "server9"), {"server9", "server1", "server2", "server3"}),
        (("drain", "server1"), {"2", "3"}),
        (("join", "server1"), {"server1"}),
    ):
        done = run("admin", *arguments, **manager)
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1)
        assert values <= words(done.stderr)
        check_wording(done.stderr)
    with raises(AdminRefused):
        cluster.drain("server9")

    reply = json.loads(succeed("admin", "drain", "server1", "--force", "--no-wait", "--json", **manager))
    assert (reply["name"], reply["drained"]) == ("server1", False)
    eventually(
        lambda: len(cluster.health()["nodes"]) == 2, "the node leaves although no other node can take its replicas"
    )
    assert replica_counts(cluster) == {2}


def test_join_cancels_drain(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=4, replicas=3, shards=16, fill_bytes_per_s=64 * 1024)
    manager = {"ZKV_MANAGER": cluster.manager}
    values: dict[str | bytes, Any] = {f"key{number}": bytes(64 * 1024) for number in range(48)}
    with cluster.client() as kv:
        kv.mput(values)
        output = succeed("admin", "drain", "server1", "--no-wait", **manager)  # takes many seconds
        assert cluster.manager in output
        assert {"server1", "12"} <= words(output)
        check_wording(output.rpartition(",")[0])  # the size that follows depends on the node's last report
        check_wording(run("admin", "drain", "server1", **manager).stderr)
        assert re.search(r"^server1 +draining ", succeed("admin", "status", **manager), re.MULTILINE)
        check_wording(succeed("admin", "join", "server1", **manager))
        status = cluster.health()
        assert (status["draining"], len(status["nodes"])) == ([], 4)
        assert kv.mget(list(values)) == list(values.values())


def test_cluster_heals_when_draining_node_crashes(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=3, replicas=2, shards=16, fill_bytes_per_s=64 * 1024)
    with cluster.client() as kv:
        kv.mput({f"key{number}": bytes(8 * 1024) for number in range(32)})
        cluster.drain("server1", wait=False)
        cluster.kill("server1")
        assert cluster.wait_healthy()["draining"] == []
        assert None not in kv.mget([f"key{number}" for number in range(32)])


def test_local_cluster_rejects_invalid_add_and_use_after_close(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=1, replicas=1, shards=4)
    for count in (0, -1):
        with raises(UsageError):
            cluster.add(count)
    with raises(LaunchError):
        cluster.add(zone="two words")
    cluster.close()
    for call in (cluster.wait_healthy, cluster.events, cluster.health, cluster.add):
        with raises(LaunchError):
            call()


def test_manually_started_node_joins_and_exits_after_drain(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=2, replicas=2, shards=16)
    found = environment(ZKV_RUN_DIR=str(cluster.run_dir))
    node = subprocess.Popen(command("node", "--name", "extra", "--weight", "2"), env=found, stderr=subprocess.DEVNULL)
    try:

        def share() -> bool:
            status = cluster.health()
            held = {listed["name"]: listed["primaries"] + listed["backups"] for listed in status["nodes"]}
            return held == {"server1": 8, "server2": 8, "extra": 16} and not status["moving"]["shards"]

        eventually(share, "extra is given twice the share of the others")
        output = succeed("admin", "drain", "extra", ZKV_MANAGER=cluster.manager)
        first, *_, last = output.splitlines()
        assert cluster.manager in first
        assert {"extra", "16"} <= words(first)
        check_wording(last)
        assert node.wait(WAIT_S) == 0
    finally:
        node.kill()
        node.wait()


ALWAYS_IDLE = """
import sys

if "zkv.cli.node" in sys.orig_argv:
    from zkv.runtime.node import load_meter

    load_meter.INTERVAL_MS = float("inf")
"""
"""Makes nodes keep their first measurement, which is 0. They would count waiting for a busy processor as load."""


def test_autoscale_keeps_idle_cluster_at_minimum(
    steady_cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Idle nodes are drained down to the minimum. If a crash leaves fewer, a node is added.

    There is no hold time, which every late reply would restart. The cooldown lets the new node join.
    """
    (tmp_path / "sitecustomize.py").write_text(ALWAYS_IDLE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cluster = steady_cluster(nodes=3, replicas=2, shards=8, autoscale=Autoscale(2, 3, hold_s=0, cooldown_s=3))

    def nodes_in(state: str) -> list[str]:
        return [node["name"] for node in cluster.status()["nodes"] if node["state"] == state]

    eventually(lambda: nodes_in("left") and len(nodes_in("up")) == 2, "one node is drained")
    cluster.kill(nodes_in("up")[0])
    eventually(lambda: len(nodes_in("up")) == 2, "another one is added")
    cluster.wait_healthy()
    decisions = re.findall(r"autoscale.*server\d.*", (cluster.run_dir / "launcher.log").read_text())
    drained, added = decisions[0], next(line for line in decisions if "server4" in line)
    assert "2" in words(drained)
    assert "2" in words(added)
    check_wording(drained)
    check_wording(added)


def test_launch_add_applies_zone_weight_and_memory_limit(tmp_path: Path) -> None:
    run_dir = {"ZKV_RUN_DIR": str(tmp_path / "run")}
    size = ("--nodes", "2", "--rep", "2", "--shards", "32", "--zones", "A,B", "--memory-limit", "32MiB")
    succeed("launch", "start", *size, *as_flags(STEADY), "--heartbeat-ms=30", "--port", "0", "--detach", **run_dir)
    try:
        status = json.loads(succeed("launch", "status", "--json", **run_dir))
        output = succeed("launch", "add", "--wait", **run_dir)
        first, *_, last = output.splitlines()
        assert first.startswith("server3 ")
        check_wording(first)
        check_wording(last)
        flags = ("--zone", "B", "--weight", "2", "--memory-limit", "64MiB", "--json", "--wait")
        reply = json.loads(succeed("launch", "add", "1", *flags, **run_dir))
        assert [node["name"] for node in reply["nodes"]] == ["server4"]
        with AdminLink(status["manager"]["endpoint"]) as link:
            health = link.status()
            map = link.map()
        nodes = {node["name"]: (node["zone"], node["weight"]) for node in health["nodes"]}
        limits = {node["name"]: node["limit_bytes"] for node in health["nodes"]}
        assert limits == {**dict.fromkeys(limits, 32 * 2**20), "server4": 64 * 2**20}
        assert health["memory"]["fits_after_loss"] is True
        zones = [(name, zone) for name, (zone, _) in nodes.items()]
        assert [zone for _, zone in sorted(zones)] == ["A", "B", "A", "B"]
        assert nodes["server4"] == ("B", 2.0)
        for shard in map.shards:
            assert {map.members[boot].zone for boot in shard.replicas} == {"A", "B"}
        assert run("launch", "add", "--weight", "0", **run_dir).returncode == 2
    finally:
        succeed("launch", "stop", **run_dir)


# --- loss ---------------------------------------------------------------------------------------------------------


def test_reset_shards_is_refused_until_replicas_are_proven_dead(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=2, replicas=1, shards=8, suspect_ms=400, dead_ms=int(1000 * PAST_STALL_S))
    manager = {"ZKV_MANAGER": cluster.manager}
    with cluster.client() as kv:
        kv.mput(KEYS)
        key = next(key for key in KEYS if kv.locate(key) == "server1")
        check_wording(run("admin", "reset-shards", "--all-lost", "--yes", **manager).stderr)

        cluster.pause("server1")
        eventually(lambda: cluster.health()["lost_shards"], "its shards count as lost")
        refused = run("admin", "reset-shards", "--all-lost", "--yes", **manager)
        assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
        assert "server1" in refused.stderr
        check_wording(refused.stderr)
        cluster.resume("server1")
        cluster.wait_healthy()
        assert kv.mget(list(KEYS)) == list(KEYS.values())

        eventually(lambda: "healed" in events_by_kind(cluster), "the healed event is logged")
        cluster.kill("server1")
        lost = eventually(lambda: cluster.health()["lost_shards"], "its shards are lost")
        with pytest.raises(ShardUnavailable):
            kv.get(key)
        unconfirmed = run("admin", "reset-shards", "--all-lost", **manager)  # no terminal to confirm on
        assert (unconfirmed.returncode, "--yes" in unconfirmed.stderr) == (2, True)
        assert str(lost) in words(unconfirmed.stdout.splitlines()[0])
        check_wording(unconfirmed.stdout.splitlines()[0])
        assert cluster.health()["lost_shards"] == lost
        reply = json.loads(succeed("admin", "reset-shards", "--all-lost", "--yes", "--json", **manager))
        assert len(reply["reset"]) == lost
        status = cluster.wait_healthy()
        assert (status["resets"], status["lost_shards"]) == (lost, 0)
        assert kv.get(key) is None
        assert kv.put(key, "again").server == "server2"
    assert {"lost", "reset"} <= set(events_by_kind(cluster))


def test_on_loss_reset_recreates_lost_shards_automatically(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=2, replicas=1, shards=8, on_loss="reset", loss_grace_s=0.0)
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        cluster.kill("server1")
        status = cluster.wait_healthy()
        assert status["resets"] > 0
        values = kv.mget(list(KEYS))
    assert None in values
    assert {value for value in values if value is not None} <= set(KEYS.values())
    assert "reset" in events_by_kind(cluster)


# --- the shard map file -------------------------------------------------------------------------------------------


def test_cluster_follows_edits_of_shard_map_file(quick_cluster: Make, tmp_path: Path) -> None:
    file = tmp_path / "map.json"

    def write(**shards: list[str]) -> None:
        body = {"nodes": ["server1", "server2", "server3"], "shards": {key[1:]: names for key, names in shards.items()}}
        file.with_suffix(".new").write_text(json.dumps(body).replace("_", "-"))
        file.with_suffix(".new").replace(file)  # as an editor does

    def held() -> list[list[str]]:
        with AdminLink(cluster.manager) as link:
            map = link.map()
        done = not any(shard.learners for shard in map.shards) and cluster.health()["inactive_shards"] == 0
        return [[map.name_of(boot) for boot in shard.replicas] for shard in map.shards] if done else []

    write(s0_3=["server1", "server2"], s4_7=["server2", "server1"])
    cluster = quick_cluster(shard_map=file)
    assert cluster.names == ["server1", "server2", "server3"]
    assert held() == [["server1", "server2"]] * 4 + [["server2", "server1"]] * 4
    with cluster.client() as kv:
        kv.mput(KEYS)
        write(s0_3=["server3", "server2"], s4_7=["server2", "server1"])
        eventually(lambda: held() == [["server3", "server2"]] * 4 + [["server2", "server1"]] * 4, "the edit is applied")
        assert kv.mget(list(KEYS)) == list(KEYS.values())

        write(s0_3=[], s4_7=["server2", "server1"])
        eventually(lambda: cluster.health()["withheld_shards"] == 4, "four are withheld")
        assert cluster.health()["health"] == "unavailable"
        shown = succeed("admin", "map", ZKV_MANAGER=cluster.manager)
        assert re.search(r"^0-3 .*\(withheld.* server3, server2\)$", shown, re.MULTILINE)
        with pytest.raises(ShardUnavailable) as refused:
            kv.mget(list(KEYS))
        check_wording(str(refused.value).partition(" (shard ")[0])  # the details that follow depend on timing

        write(s0_3=["server7"], s4_7=["server2", "server1"])
        eventually(lambda: cluster.health()["layout"]["refused"], "the invalid edit is refused")
        assert cluster.health()["withheld_shards"] == 4  # the whole file is refused: nothing has changed

        write(s0_3=["server1", "server3"], s4_7=["server2", "server3"])
        eventually(lambda: held() == [["server1", "server3"]] * 4 + [["server2", "server3"]] * 4, "they are put back")
        assert kv.mget(list(KEYS)) == list(KEYS.values())
    assert {"layout", "layout_refused"} <= set(events_by_kind(cluster))
    with raises(AdminRefused):
        cluster.drain("server1")


# --- watching -----------------------------------------------------------------------------------------------------


def test_watch_and_follow_exit_cleanly_on_ctrl_c(steady_cluster: Make) -> None:
    cluster = steady_cluster(nodes=2, replicas=2, shards=16)
    options: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    options["env"] = environment(ZKV_MANAGER=cluster.manager, PYTHONUNBUFFERED="1")
    with (
        subprocess.Popen(command("admin", "status", "--watch", "--interval", "0.05", "--json"), **options) as watch,
        subprocess.Popen(command("admin", "events", "--follow", "--json"), **options) as follow,
    ):
        try:
            statuses, events = map(json.loads, watch.stdout), map(json.loads, follow.stdout)
            for _ in range(3):
                assert (next(statuses)["health"], "kind" in next(events)) == ("healthy", True)
            cluster.kill("server2")
            assert any(status["health"] != "healthy" for status in statuses)
            assert any(event["kind"] == "death" for event in events)
        finally:
            watch.send_signal(signal.SIGINT)
            follow.send_signal(signal.SIGINT)
        for process in (watch, follow):
            assert (process.communicate(timeout=WAIT_S)[1], process.returncode) == ("", 0)


def test_admin_inspection_commands_report_cluster_state(quick_cluster: Make) -> None:
    cluster = quick_cluster(nodes=3, replicas=2, shards=16)
    manager = {"ZKV_MANAGER": cluster.manager}
    assert json.loads(succeed("admin", "rebalance", "--dry-run", "--json", **manager))["balanced"] is True
    check_wording(succeed("admin", "rebalance", **manager))
    assert json.loads(succeed("admin", "advise", "--json", **manager))["advice"] in ("none", "drain", "add")
    assert [line.split()[3] for line in succeed("admin", "events", **manager).splitlines()].count("join") == 3
    events = [json.loads(line) for line in succeed("admin", "events", "--json", **manager).splitlines()]
    assert [event["number"] for event in events] == list(range(1, len(events) + 1))
    later = succeed("admin", "events", "--json", "--after", "1", "--limit", "2", **manager).splitlines()
    assert [json.loads(line)["number"] for line in later] == [2, 3]
    shards = json.loads(succeed("admin", "map", "--json", **manager))["shards"]
    assert [(shard["shard"], len(shard["replicas"]), shard["learners"]) for shard in shards] == [
        (number, 2, []) for number in range(16)
    ]
    pid = cluster.status()["nodes"][2]["pid"]
    cluster.kill("server3")
    assert gone(pid)
    cluster.wait_healthy()
    assert re.search(r"^server3 +dead ", succeed("admin", "status", **manager), re.MULTILINE)
