"""`LocalCluster`, and how a cluster of real processes behaves when its members die, pause and resume."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.process.support import NO_FAILOVER, STEADY, WAIT_S, environment, eventually, gone, is_up, succeed
from tests.support.gateway import OK, RawClient
from tests.support.wording import check_wording, raises
from zkv import LocalCluster
from zkv.errors import LaunchError, NotRunning, SettingError

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="looks for processes as Linux shows them"),
]

Make = Callable[..., LocalCluster]
RECONNECTED_S = 1.5
"""ZeroMQ retries a connection within this time."""
PACE_S = 0.005
"""The pause between the calls of a background load."""


def pids_of(cluster: LocalCluster) -> dict[str, int]:
    status = cluster.status()
    return {entry.get("name", "manager"): entry["pid"] for entry in [status["manager"], *status["nodes"]]}


def test_cluster_serves_until_close_and_then_leaves_nothing(tmp_path: Path) -> None:
    with LocalCluster(nodes=3, replicas=2, shards=64, **STEADY) as cluster, cluster.client() as kv:
        assert cluster.names == ["server1", "server2", "server3"]
        assert cluster.health()["inactive_shards"] == 0
        put = kv.put("key1", "value1")
        assert put.server in cluster.names
        assert kv.get("key1") == "value1"
        pids = [*pids_of(cluster).values(), cluster.launcher_pid]
        run_dir = cluster.run_dir
        assert (run_dir / "server1.log").exists()
        assert re.fullmatch(rf"<LocalCluster\D+3\D+{re.escape(cluster.manager)}>", repr(cluster))
    assert not any(is_up(pid) for pid in pids)
    assert not run_dir.exists()
    cluster.close()
    with raises(LaunchError):
        cluster.status()


def test_two_clusters_are_independent(local_cluster: Make) -> None:
    first, second = (local_cluster(nodes=1, replicas=1, shards=16, **STEADY) for _ in range(2))
    with first.client() as first_client, second.client() as second_client:
        first_client.put("key", "first")
        assert second_client.get("key") is None


def test_settings_are_passed_to_manager_and_explicit_run_directory_is_kept(tmp_path: Path) -> None:
    with LocalCluster(1, shards=16, lease_ms=700, drift_margin=0.125, run_dir=tmp_path / "mine") as cluster:
        assert cluster.health()["shards"] == 16
        manager = Path(f"/proc/{pids_of(cluster)['manager']}/cmdline").read_text().split("\0")
        assert manager[manager.index("--lease-ms") + 1] == "700"
        assert manager[manager.index("--drift-margin") + 1] == "0.125"
        assert "server1" in succeed("launch", "status", "--run-dir", str(cluster.run_dir))  # commands can use it too
    assert (tmp_path / "mine" / "server1.log").exists()


@pytest.mark.parametrize(
    ("options", "named"),
    [({"replicas": 4, "nodes": 3}, "replicas.*nodes"), ({"lease": 3}, r"\blease\b"), ({"port": -1}, "port.*-1")],
)
def test_invalid_settings_raise_setting_error(options: dict[str, int], named: str) -> None:
    with pytest.raises(SettingError, match=named):
        LocalCluster(**options)  # type: ignore[arg-type]


def test_port_in_use_raises_launch_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(LaunchError, match="--port"):
        LocalCluster(port=taken.getsockname()[1])


def test_failed_start_keeps_logs_and_names_their_directory(tmp_path: Path) -> None:
    with raises(LaunchError) as failed:
        LocalCluster(nodes=2, replicas=2, start_timeout_s=0.01)
    run_dir = Path(str(failed.value).split()[-1])
    check_wording(re.sub(r" \(.*\)", "", str(failed.value)))  # without the manager's last log line, which varies
    assert (run_dir / "manager.log").exists()
    for log in run_dir.iterdir():
        log.unlink()
    run_dir.rmdir()


# --- the cluster stops with its owner process -------------------------------------------------------------------------

SCRIPT = """
import os, sys, threading
from zkv import LocalCluster
made = []
def make():
    made.append(LocalCluster(nodes=1, shards=16))
    status = made[0].status()
    pids = [status["manager"]["pid"], made[0].launcher_pid, *(node["pid"] for node in status["nodes"])]
    print(*pids, made[0].run_dir, flush=True)
"""


def script(rest: str) -> tuple[subprocess.Popen[str], list[int], Path]:
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT + rest],
        env=environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    *pids, run_dir = process.stdout.readline().split()
    return process, [int(pid) for pid in pids], Path(run_dir)


@pytest.mark.parametrize("forked", [False, True])
def test_cluster_stops_when_owner_is_killed(forked: bool) -> None:
    """This holds even if a forked child of the owner survives and keeps the pipes open."""
    fork = "if os.fork() == 0: import time; time.sleep(1000)\nsys.stdin.read()\n"
    process, pids, run_dir = script("make()\n" + (fork if forked else "sys.stdin.read()\n"))
    with process:
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        if forked:
            eventually(lambda: len(children.read_text().split()) == 2, "the copy is made")
        copies = {int(pid) for pid in children.read_text().split()} - set(pids)
        process.kill()
        assert all(gone(pid) for pid in pids)
        assert not run_dir.exists()
        for pid in copies:
            os.kill(pid, signal.SIGKILL)


def test_cluster_stops_when_owner_exits_without_close() -> None:
    process, pids, run_dir = script("make()\n")
    with process:
        assert process.wait(WAIT_S) == 0
    assert all(gone(pid) for pid in pids)
    assert not run_dir.exists()


def test_cluster_survives_exit_of_creating_thread_and_of_forked_child() -> None:
    process, pids, _ = script(
        "thread = threading.Thread(target=make)\n"
        "thread.start()\n"
        "thread.join()\n"
        "if os.fork() == 0: sys.exit()\n"
        "os.wait()\n"
        "print('joined', flush=True)\n"
        "sys.stdin.read()\n"
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == "joined\n"
        assert all_survive(pids)
        process.communicate("")


def all_survive(pids: list[int]) -> bool:
    """Return whether none exits soon. If the kernel treated the thread as their parent, it would kill them at once."""
    return not any(gone(pid, 0.05) for pid in pids)


def test_cluster_stops_when_launcher_is_killed(local_cluster: Make) -> None:
    cluster = local_cluster(nodes=1, shards=16)
    pids = pids_of(cluster)
    os.kill(cluster.launcher_pid, signal.SIGKILL)
    assert all(gone(pid) for pid in pids.values())
    with pytest.raises(NotRunning):
        cluster.status()
    cluster.close()
    assert not cluster.run_dir.exists()


# --- members die, pause and resume ------------------------------------------------------------------------------------


def test_kill_waits_for_death_and_rejects_invalid_requests(local_cluster: Make) -> None:
    cluster = local_cluster(nodes=3, replicas=3, shards=64, **STEADY)
    pids = pids_of(cluster)
    with cluster.client() as kv:
        keys: dict[str | bytes, str] = {f"key{number}": f"value{number}" for number in range(50)}
        kv.mput(keys)
        cluster.kill("server1", "server3")
        assert not is_up(pids["server1"])
        assert not is_up(pids["server3"])
        assert kv.mget(list(keys)) == list(keys.values())
    with raises(LaunchError):
        cluster.kill("server1")
    with pytest.raises(LaunchError, match="'server9'"):
        cluster.kill("server9")
    with pytest.raises(LaunchError, match=r"'HUP'.*KILL"):
        cluster.kill("server2", signal="HUP")
    with raises(LaunchError):
        cluster.kill(["server1", "server2"])  # type: ignore[arg-type]
    assert cluster.health()["nodes"], "the launcher is still running"


def test_peers_stop_reconnecting_to_dead_node(local_cluster: Make) -> None:
    """A ZeroMQ socket reconnects forever, so sockets to dead nodes would accumulate and waste CPU time."""
    cluster = local_cluster(nodes=3, replicas=2, shards=16, **STEADY)
    with cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
        endpoint = next(node["endpoint"] for node in cluster.status()["nodes"] if node["name"] == "server1")
        cluster.kill("server1")
        cluster.wait_healthy()
        assert len(kv.mget([f"key{number}" for number in range(100)])) == 100
        with socket.create_server(("127.0.0.1", int(endpoint.rpartition(":")[2]))) as port:
            port.settimeout(RECONNECTED_S)
            with pytest.raises(TimeoutError):
                port.accept()


def test_paused_primary_is_replaced_and_resumes_without_stale_read(local_cluster: Make) -> None:
    cluster = local_cluster(nodes=3, replicas=2, shards=64)
    with cluster.client(timeout_s=WAIT_S) as kv:
        first = kv.put("key", 1)
        cluster.pause(first.server)
        second = kv.put("key", 2)
        assert second.server != first.server
        assert second.version > first.version
        cluster.resume(first.server)
        assert kv.get("key") == 2


@pytest.mark.parametrize(
    "duration_s",
    [
        2.0,  # more than three leases
        pytest.param(60.0, marks=pytest.mark.slow),
    ],
)
def test_cluster_serves_without_manager(local_cluster: Make, duration_s: float) -> None:
    cluster = local_cluster(nodes=3, replicas=3, shards=16, manager_restart=False, **NO_FAILOVER)
    before = cluster.health()
    with cluster.client(timeout_s=WAIT_S) as kv:  # a client that has the shard map does not need the manager
        kv.put("key0", "before")
        cluster.kill("manager")
        count = 0
        until = time.monotonic() + duration_s
        while time.monotonic() < until:
            key = f"key{count % 97}"
            kv.put(key, count)
            assert kv.get(key) == count
            count += 1
            time.sleep(PACE_S)
        assert cluster.status()["manager"]["up"] is False

        cluster.restart_manager()
        after = cluster.health()
        assert after["cluster"] == before["cluster"]
        assert after["map_version"] >= before["map_version"]

        primary = kv.put("key0", "again").server
        cluster.kill(primary)
        put = kv.put("key0", "last")
        assert put.server != primary
        assert kv.get("key0") == "last"


def test_client_without_a_subscription_finds_the_new_primary(local_cluster: Make) -> None:
    """The client receives no shard map broadcasts, so after an unanswered request it asks the manager and retries."""
    cluster = local_cluster(nodes=3, replicas=3, shards=16, min_in_sync=1, **STEADY)
    with cluster.client(subscribe=False, timeout_s=WAIT_S) as kv:
        first = kv.put("key1", "value1")
        cluster.kill(first.server)
        assert kv.get("key1") == "value1"
        second = kv.put("key1", "value2")
        assert second.server != first.server
        assert second.version > first.version
        cluster.kill(second.server)
        third = kv.put("key1", "value3")
        assert third.server not in (first.server, second.server)


def test_gateway_url_of_a_cluster_with_data_has_the_password(tmp_path):
    with LocalCluster(1, shards=4, data_dir=tmp_path / "data", gateway=True) as cluster:
        url = urlsplit(cluster.gateway_url)
        with RawClient(url.port) as ask:
            assert "NOAUTH" in str(ask("SET", "key", "value"))
            assert ask("AUTH", url.password) == ask("SET", "key", "value") == OK
