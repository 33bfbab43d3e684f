"""Restores and dumps between this release and an earlier one, whichever of the two runs the nodes."""

import json
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags, command, environment, run, succeed
from zkv import Client, LocalCluster, WatchLost
from zkv.cli.main import main
from zkv.core.limits import OLD_TRANSACTION_BYTES
from zkv.core.protocol import wire
from zkv.dump import old_clusters

OLD = "e55a988b"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(OLD), reason="needs git history and click 8.4"),
]

WATCHER = """
import sys, zkv
with zkv.Client(sys.argv[1], 60) as kv, kv.watch("key") as events:
    kv.put("key", "undone")
    print(events.poll(60).value, flush=True)
    input()
    try:
        print(events.poll(60))
    except zkv.WatchLost:
        print("lost")
"""


@pytest.fixture(scope="module")
def old():
    return releases.source_of(OLD)


def test_old_client_notices_a_restore_and_old_command_loads_a_new_dump(old, tmp_path):
    env, file = environment(PYTHONPATH=str(old)), str(tmp_path / "shop.zkv")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with LocalCluster(1, shards=4, data_dir=tmp_path / "data") as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        manager = cluster.manager
        kv.put("key", "kept")
        shutil.copytree(tmp_path / "data", tmp_path / "copy")
        with Client(manager, WAIT_S, namespace="shop") as shop, shop.ephemeral("worker", "up", ttl_s=1000):
            shop.put("data", 1)
            succeed("admin", "dump", file, "--namespace", "shop", "--manager", manager)
        with subprocess.Popen([sys.executable, "-P", "-c", WATCHER, manager], env=env, **pipes) as watcher:
            assert watcher.stdout.readline() == "undone\n"
            cluster.close()
            with LocalCluster(data_dir=tmp_path / "copy", restore=True, port=int(manager.rpartition(":")[2])):
                assert watcher.communicate("\n")[0] == "lost\n"
                load = command("admin", "load", file, "--json", "--manager", manager)
                assert json.loads(subprocess.run(load, env=env, capture_output=True, check=True).stdout)["keys"] == 2


def test_old_cluster_is_dumped_and_loaded_and_its_positions_are_checked_after_an_upgrade(old, tmp_path):
    run_dir, file = f"--run-dir={tmp_path / 'run'}", str(tmp_path / "all.zkv")
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with Client(manager, WAIT_S) as kv:
            kv.put("key", "kept")
            assert run("admin", "dump", file, "--namespace", "shop", "--manager", manager).returncode
            dumped = run("admin", "dump", file, "--manager", manager)
            assert (dumped.returncode, "at different moments" in dumped.stderr) == (0, True)
            loaded = run("admin", "load", file, "--into", "shop", "--manager", manager)
            assert (loaded.returncode, "fencing tokens may be lower" in loaded.stderr) == (0, True)
            shutil.copytree(tmp_path / "run/data", tmp_path / "copy")
            with kv.watch("key") as events:
                kv.put("key", "undone")
                assert events.poll(WAIT_S)
                while events.poll(1):  # the node advances the tokens of the quiet shards
                    pass
                position = events.position
    finally:
        launch(old, "stop", run_dir)
    with LocalCluster(data_dir=tmp_path / "run/data") as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        kv.put("key", "later")
        with kv.watch("key", since=position) as events:
            assert events.poll(WAIT_S).value == "later"
    with LocalCluster(data_dir=tmp_path / "copy", restore=True) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        with pytest.raises(WatchLost), kv.watch("key", since=position) as events:
            events.poll(WAIT_S)
        with Client(cluster.manager, WAIT_S, namespace="shop") as shop:
            assert shop.get("key") == "kept"


def test_collections_beyond_the_limits_of_a_transaction_are_loaded_into_an_old_cluster(tmp_path, monkeypatch):
    old, run_dir, file = releases.source_of("9dc49daa"), f"--run-dir={tmp_path / 'run'}", str(tmp_path / "all.zkv")
    items = [bytes([number]) * (OLD_TRANSACTION_BYTES // 16) for number in range(20)]
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with Client(manager, WAIT_S, namespace="shop") as kv:
            deque, stream = kv.deque("deque", ttl_s=1000), kv.stream("stream")
            for item in items:
                deque.append(item)
                stream.add(item)
            entries = list(stream)
            assert run("admin", "dump", file, "--manager", manager).returncode == 0
            deque.append("later")
            kv.delete("stream")
            assert run("admin", "load", file, "--if-absent", "--manager", manager).returncode == 0
            assert (len(deque), list(stream) == entries) == (len(items) + 1, True)
            assert run("admin", "load", file, "--manager", manager).returncode == 0
            assert (list(deque) == items, list(stream) == entries, kv.ttl("deque") <= 1000) == (True, True, True)

            def add_invalid_item(kv, copy, calls_for=old_clusters.supported_calls):
                return lambda: [*calls_for(kv, copy)(), wire.pack(("set.add", [b"member"]))]

            monkeypatch.setattr(old_clusters, "supported_calls", add_invalid_item)
            failed = CliRunner().invoke(main, ["admin", "load", file, "--manager", manager])
            assert "is now missing or incomplete" in failed.stderr
            assert sorted([len(deque), len(stream)]) == [0, len(items)]
    finally:
        launch(old, "stop", run_dir)
