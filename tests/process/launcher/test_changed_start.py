"""Starts with other options than the last start on the same data: all that the manual allows, and starts that fail."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, eventually, run
from tests.support.wording import raises
from zkv import Client, LocalCluster
from zkv.errors import LaunchError, SettingError
from zkv.launcher.spec import ClusterSpec, NodeTraits
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process
ROOT = Path(__file__).parents[3]
DATA = {f"key{number}": bytes(10_000) for number in range(200)}


def store(data_dir, nodes, replicas, **options):
    options = {"shards": 12, "heartbeat_ms": 30, **NO_FAILOVER, **options}
    with LocalCluster(nodes, replicas, data_dir=data_dir, **options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(DATA)


def has_data(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        return kv.mget(list(DATA)) == list(DATA.values())


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def test_resized_cluster_has_all_replicas_when_the_start_returns(tmp_path):
    store(tmp_path, 1, 1, secure=True, memory_limit="64MiB")
    for nodes, replicas in ((3, 3), (2, 1), (2, 2), (1, 1), (3, 2)):
        with LocalCluster(nodes, replicas, data_dir=tmp_path) as cluster:
            assert cluster.names == [f"server{number + 1}" for number in range(nodes)]
            copies = [node["primaries"] + node["backups"] for node in cluster.health()["nodes"]]
            assert [count for count in copies if count] == [12 * replicas // nodes] * nodes
            for name in cluster.names[: replicas - 1]:
                cluster.kill(name)
            assert has_data(cluster)


def test_cluster_of_one_node_gets_the_default_replicas_when_it_grows(tmp_path):
    store(tmp_path, 1, None)
    with LocalCluster(3, data_dir=tmp_path) as cluster:
        cluster.kill("server1")
        cluster.kill("server2")
        assert has_data(cluster)


def test_shrink_that_cannot_fit_is_refused_and_changes_no_file(tmp_path):
    store(tmp_path, 3, 2, memory_limit="2200KiB")
    before = files_in(tmp_path)
    with raises(SettingError):
        LocalCluster(1, data_dir=tmp_path)
    with raises(LaunchError):
        LocalCluster(2, data_dir=tmp_path)
    with raises(LaunchError):
        LocalCluster(2, data_dir=tmp_path, autoscale=(3, 5))
    for changes in ({"nodes": 2, "eviction": "lru"}, {"nodes": 4, "replicas": 4, "memory_limit": "1800KiB"}):
        with raises(LaunchError):
            LocalCluster(data_dir=tmp_path, **changes)
    assert files_in(tmp_path) == before
    with LocalCluster(2, data_dir=tmp_path, memory_limit="4MiB") as cluster:
        assert has_data(cluster)
    with LocalCluster(data_dir=tmp_path) as cluster:
        assert cluster.names == ["server1", "server2"]


def test_repeated_start_completes_an_interrupted_growth(tmp_path):
    data = tmp_path / "data"
    store(data, 1, 1)
    flags = ("--nodes=2", "--rep=2", "--fill-bytes-per-s=100000", "--port=0", "--detach", f"--run-dir={tmp_path}")
    with ThreadPoolExecutor() as pool:
        started = pool.submit(run, "launch", "start", *flags)
        eventually(lambda: "server2" in (data / "plan.json").read_text(), "the new size is stored")
        run("launch", "stop", f"--run-dir={tmp_path}")
    assert started.result().returncode == 3
    with LocalCluster(2, 2, data_dir=data, fill_bytes_per_s=2_000_000) as cluster:
        cluster.kill("server1")
        assert has_data(cluster)


def test_surplus_comes_from_the_largest_zones():
    members = {f"server{number}": NodeTraits(zone) for number, zone in enumerate("aaab", start=8)}
    assert ClusterSpec("/run", nodes=2, replicas=2).surplus(members) == ["server9", "server10"]


def test_nothing_is_drained_if_a_node_that_should_stay_cannot_start(tmp_path):
    store(tmp_path / "data", 3, 2)
    (tmp_path / "data" / "server1" / "format").write_text("zkv node log 99\n")
    try:
        started = run("launch", "start", "--nodes=2", "--port=0", "--detach", f"--run-dir={tmp_path}")
        nodes = json.loads(run("launch", "status", "--json", f"--run-dir={tmp_path}").stdout)["nodes"]
    finally:
        run("launch", "stop", f"--run-dir={tmp_path}")
    assert started.returncode == 3
    assert "server1 has exited" in started.stdout
    assert [node["state"] for node in nodes] == ["dead", "up", "up"]


def test_start_that_fails_after_the_manager_has_run_keeps_no_change(tmp_path):
    data, other = tmp_path / "data", tmp_path / "other"
    store(data, 1, 1)
    store(other, 1, 1)
    (data / "server1").rename(tmp_path / "own")
    (other / "server1").rename(data / "server1")
    before = sorted(data.iterdir()), (data / "plan.json").read_bytes()
    changes = {"memory_limit": "1MiB", "eviction": "lru", "secure": True, "start_timeout_s": 5}
    with pytest.raises(LaunchError):
        LocalCluster(3, 2, data_dir=data, run_dir=tmp_path / "run", **changes).close()
    assert (sorted(data.iterdir()), (data / "plan.json").read_bytes()) == before
    shutil.rmtree(data / "server1")
    (tmp_path / "own").rename(data / "server1")
    with LocalCluster(data_dir=data) as cluster:
        assert (cluster.names, cluster.health()["replicas"], cluster.health()["eviction"]) == (["server1"], 1, "none")
        assert has_data(cluster)


def test_first_start_that_fails_leaves_no_cluster(tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    (data / "server2").write_text("not a directory")
    with pytest.raises(LaunchError):
        LocalCluster(2, 2, data_dir=data, run_dir=tmp_path / "run", secure=True)
    assert sorted(path.name for path in data.iterdir()) == ["lock", "server2"]


# Each change is a list of flags, and what `observe` then returns.
TURNED_ON = {
    "--nodes 3 --rep 3": {"names": 3, "replicas": 3},
    "--zones a,b,c": {"zone": ["a", "b", "c"]},
    "--weights 1,2": {"weight": [1, 2, 1]},
    "--durability disk": {"durability": ["disk"] * 3},
    "--memory-limit 64MiB": {"limit_bytes": [2**26] * 3},
    "--eviction lru --overflow disk": {"eviction": "lru", "overflow": "disk"},
    "--on-loss reset --loss-grace 600": {"on_loss": "reset", "loss_grace_s": 600},
    "--fill-bytes-per-s 50000000": {"fill_bytes_per_s": 50_000_000},
    "--min-in-sync 3": {"min_in_sync": 3},
    "--dead-ms 30000": {"dead_ms": 30_000},
    "--respawn --no-manager-restart": {"respawn": True, "manager_restart": False},
    "--autoscale 3:3": {"autoscales": True},
    "--log-level warning --log-format json": {"log_level": "warning", "log_format": "json"},
    "--secure": {"is_secure": True},
    "--web --gateway --gateway-port 0 --gateway-namespace shop": {"has_web": True, "gateway_namespace": "shop"},
    "--gateway-hold always": {"gateway_hold": "always"},
    "--backup-dir {tmp}/backups --backup-every 2h --backup-keep 2": {"has_backup": True},
}
TURNED_OFF = {
    "--nodes 2 --rep 1": {"names": 2, "replicas": 1},
    "--zones x --weights 1": {"zone": ["x", "x"], "weight": [1, 1]},
    "--min-in-sync 0": {"min_in_sync": 1},
    "--durability process": {"durability": ["process"] * 2},
    "--memory-limit 0": {"limit_bytes": [0, 0]},
    "--eviction none --overflow none --on-loss keep": {"eviction": "none", "overflow": "none", "on_loss": "keep"},
    "--no-respawn --manager-restart": {"respawn": False, "manager_restart": True},
    "--log-level info --log-format text": {"log_level": None, "log_format": None},
    "--no-autoscale --no-secure": {"autoscales": False, "is_secure": False},
    "--no-web --no-gateway --no-backup": {"has_web": False, "has_gateway": False, "has_backup": False},
}
PLACEMENT = {"nodes": ["server1", "server2", "server3"], "shards": {"0-11": ["server1", "server3"]}}
PLACED = {"--shard-map {tmp}/placement.json": {"names": 3, "replicas": 2, "primaries": [12, 0, 0]}}
UNPLACED = {"--no-shard-map --nodes 2": {"names": 2, "primaries": [6, 6]}}


def observe(run_dir, link, secret):
    nodes = [node for node in link.status()["nodes"] if node["state"] == "up"]
    options = json.loads((run_dir / "data" / "plan.json").read_text())["options"]
    processes = json.loads(run("launch", "status", "--json", f"--run-dir={run_dir}").stdout)
    return {
        **dict.fromkeys(("log_level", "log_format")),
        **options,
        **link.settings().to_wire(),
        **{field: [node[field] for node in nodes] for field in nodes[0]},
        **{f"has_{service}": service in processes for service in ("web", "gateway", "backup")},
        "names": len(nodes),
        "autoscales": bool(options["autoscale"]),
        "is_secure": bool(secret),
    }


def check_start(tmp_path, changes, *, gives_flags=True):
    run_dir = tmp_path / "run"
    flags = [word.format(tmp=tmp_path) for line in changes for word in line.split()] if gives_flags else []
    expected = {name: value for fields in changes.values() for name, value in fields.items()}
    try:
        started = run("launch", "start", "--detach", "--port=0", f"--run-dir={run_dir}", *flags)
        assert (started.returncode, "is ready" in started.stdout) == (0, True), started.stdout + started.stderr
        record = json.loads((run_dir / "cluster.json").read_text())
        manager, secret = record["manager"]["endpoint"], record["secret"] or None
        with Client(manager, WAIT_S, secret=secret) as kv, AdminLink(manager, WAIT_S, secret=secret) as link:
            assert kv.mget(list(DATA)) == list(DATA.values())
            eventually(lambda: observe(run_dir, link, secret).items() >= expected.items(), f"it has {expected}")
    finally:
        run("launch", "stop", f"--run-dir={run_dir}")


def test_every_changeable_option_takes_effect_is_kept_and_can_be_changed_back(tmp_path):
    store(tmp_path / "run" / "data", 1, 1)
    check_start(tmp_path, TURNED_ON)
    check_start(tmp_path, TURNED_ON, gives_flags=False)
    check_start(tmp_path, TURNED_OFF)


def test_placement_file_can_grow_a_cluster_but_must_go_before_it_shrinks(tmp_path):
    store(tmp_path / "run" / "data", 1, 1)
    (tmp_path / "placement.json").write_text(json.dumps(PLACEMENT))
    check_start(tmp_path, PLACED)
    with raises(LaunchError):
        LocalCluster(2, data_dir=tmp_path / "run" / "data")
    check_start(tmp_path, UNPLACED)


def test_every_option_that_the_manual_calls_kept_is_changed_here():
    rows = re.findall(r"^\|(`--.*?)\|These are kept", (ROOT / "docs/operating/running.md").read_text(), re.MULTILINE)
    allowed = set(re.findall(r"--[a-z-]+", " ".join(rows)))
    assert "--nodes" in allowed
    assert allowed - set(" ".join([*TURNED_ON, *PLACED]).split()) == {"--port"}  # which test_restart.py changes
