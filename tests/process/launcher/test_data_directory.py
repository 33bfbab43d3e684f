"""Clusters that are stopped or killed, and then resume from their data directory."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import socket
import threading
from contextlib import closing, suppress
from operator import itemgetter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from tests.process.support import NO_FAILOVER, WAIT_S, eventually, gone, run, succeed
from tests.support.wording import check_wording, raises
from zkv import Client, LocalCluster, ShardUnavailable, ZkvError
from zkv.cli import launch
from zkv.errors import LaunchError, SettingError
from zkv.launcher.files.datadir import open_data_dir, previous_cluster
from zkv.launcher.files.last_start import LastStart, data_dir_to_resume
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import ClusterSpec
from zkv.runtime.wal.segments import WalDamaged
from zkv.runtime.wal.writer import WalWriter


def steady(*arguments: Any, **options: Any) -> LocalCluster:
    """Start a cluster in which a stalled node is not declared down. A cluster that resumes from it keeps that."""
    return LocalCluster(*arguments, **NO_FAILOVER, **options)


def write_until(manager: str, first: str, acknowledged: dict[str, int], until: threading.Event) -> None:
    """Put increasing numbers under a few keys, and record the last acknowledged one for each key."""
    with Client(manager, timeout_s=0.5) as kv:
        number = errors = 0
        while not until.wait(0.001):
            number += 1
            key = f"{first}{errors}-{number % 20}"
            try:
                kv.put(key, number)
            except ZkvError:
                errors += 1  # the write may still take effect, so its key is not used again
            else:
                acknowledged[key] = number


def test_acknowledged_writes_survive_killing_all_processes(tmp_path: Path) -> None:
    """All processes are killed at once, under load, several times."""
    known: dict[str, int] = {}
    for start in range(3):
        with steady(nodes=3, replicas=2, shards=16, data_dir=tmp_path) as cluster, cluster.client() as kv:
            found = kv.mget(list(known))
            assert all(value >= known[key] for key, value in zip(known, found, strict=True)), (known, found)
            assert kv.incr("starts") == start + 1
            over = threading.Event()
            known = dict.fromkeys(known, 0)
            writers = [
                threading.Thread(target=write_until, args=(cluster.manager, name, known, over)) for name in ("a", "b")
            ]
            for writer in writers:
                writer.start()
            eventually(lambda known=known: max(known.copy().values(), default=0) > 60, "the keys are overwritten")
            status = cluster.status()
            pids = [cluster.launcher_pid, status["manager"]["pid"], *(node["pid"] for node in status["nodes"])]
            for pid in pids:
                with suppress(ProcessLookupError):  # it has died with the launcher
                    os.kill(pid, signal.SIGKILL)
            over.set()
            for writer in writers:
                writer.join()
            assert all(map(gone, pids))


def test_resume_allows_more_nodes_but_refuses_other_shards(tmp_path: Path) -> None:
    with steady(nodes=2, replicas=2, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
        counted = kv.incr("counter")
    with raises(LaunchError):
        LocalCluster(nodes=2, replicas=2, shards=16, data_dir=tmp_path)
    with LocalCluster(nodes=3, replicas=2, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
        assert kv.incr("counter") == counted + 1
        cluster.wait_healthy()
        assert len({kv.locate(f"key{number}") for number in range(100)}) == 3


def test_resume_allows_new_memory_limit_and_more_replicas(tmp_path: Path) -> None:
    with steady(2, 1, shards=8, memory_limit="64MiB", data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"key{number}": number for number in range(100)})
    with LocalCluster(replicas=2, memory_limit="128MiB", data_dir=tmp_path) as cluster, cluster.client() as kv:
        assert kv.mget([f"key{number}" for number in range(100)]) == list(range(100))
        cluster.wait_healthy()
        eventually(
            lambda: {node["limit_bytes"] for node in cluster.health()["nodes"]} == {128 * 2**20}, "the limit applies"
        )
        assert sum(node["primaries"] + node["backups"] for node in cluster.health()["nodes"]) == 16
    with LocalCluster(data_dir=tmp_path) as cluster:
        assert (len(cluster.names), cluster.health()["replicas"], cluster.health()["shards"]) == (2, 2, 8)


def test_start_on_data_of_running_cluster_is_refused(tmp_path: Path) -> None:
    start = ("start", "--nodes", "1", "--shards", "8", "--port", "0", "--detach", "--data-dir", str(tmp_path / "data"))
    with steady(nodes=1, shards=8, data_dir=tmp_path / "data") as cluster, cluster.client() as kv:
        kv.put("key", "value")
        for more in ((), ("--fresh",)):
            refused = run("launch", *start, *more, "--run-dir", str(tmp_path / "run"))
            assert refused.returncode == 2
            check_wording(refused.stderr)
    with LocalCluster(nodes=1, shards=8, data_dir=tmp_path / "data") as cluster, cluster.client() as kv:
        assert kv.get("key") == "value"


def test_fresh_start_deletes_only_cluster_files(tmp_path: Path) -> None:
    ours = (tmp_path / "manager", tmp_path / "server-backups", tmp_path / "server1")
    for directory in ours:
        directory.mkdir()
        (directory / "notes.txt").write_text("mine")
    spec = ClusterSpec(run_dir=str(tmp_path / "run"), nodes=2, replicas=2, data_dir=str(tmp_path), fresh=True)
    (tmp_path / "server2").mkdir()
    (tmp_path / "manager" / "manager.sqlite").touch()
    (tmp_path / "server2" / "format").write_text("zkv node log 1\n")
    with open_data_dir(spec) as members:
        assert not members
    assert all((directory / "notes.txt").exists() for directory in ours)
    assert not (tmp_path / "server2").exists()


def test_lost_node_directory_does_not_change_node_count(tmp_path: Path) -> None:
    with LocalCluster(nodes=2, replicas=2, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.put("key", "value")
    shutil.rmtree(tmp_path / "server2")
    previous = previous_cluster(str(tmp_path))
    assert previous is not None
    assert (previous["nodes"], previous["replicas"]) == (2, 2)


def test_unwritable_data_directory_is_named_in_error(tmp_path: Path) -> None:
    refused = run("launch", "start", "--port", "0", "--data-dir", "/proc/x", "--run-dir", str(tmp_path / "run"))
    assert refused.returncode == 2
    assert re.match(r"Error: .*/proc/x.*--data-dir", refused.stderr)


def test_remaining_shards_are_served_after_disk_loss(tmp_path: Path) -> None:
    """The status also names the node whose disk holds the missing shards."""
    keys = [f"key{number}" for number in range(40)]
    with LocalCluster(nodes=2, replicas=1, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput(dict.fromkeys(keys, 1))
    shutil.rmtree(tmp_path / "server2")
    with pytest.raises(LaunchError, match="allow_lost_shards"):
        LocalCluster(data_dir=tmp_path, start_timeout_s=6.0)
    again = LocalCluster(data_dir=tmp_path, start_timeout_s=6.0, allow_lost_shards=True)
    with again as cluster, cluster.client() as kv:
        assert "lacks_data" in cluster.status()
        assert "read the log of server2" in succeed("admin", "status", "--manager", cluster.manager)
        found = kv.mget(keys, return_exceptions=True)
    assert found.count(1) > 5
    assert sum(isinstance(result, ShardUnavailable) for result in found) > 5


def test_overflow_to_disk_stores_more_than_memory_limit(tmp_path: Path) -> None:
    def value(number: int) -> bytes:
        return b"%d " % number + bytes(100_000)

    with pytest.raises(SettingError, match=r"overflow.*data_dir.*memory_limit"):
        LocalCluster(2, overflow="disk", memory_limit="4MiB")
    options: dict[str, Any] = {"data_dir": tmp_path, "overflow": "disk", "memory_limit": "4MiB", "shards": 8}
    with steady(2, 2, **options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        for first in range(0, 200, 10):
            kv.mput({f"key{number}": value(number) for number in range(first, first + 10)})
        kv.append("key7", b"more")
        kv.delete("key8")
        assert [kv.get(f"key{number}") for number in (0, 7, 8)] == [value(0), value(7) + b"more", None]
        assert {entry.key: entry.value for entry in kv.scan("key1")} == {
            f"key{number}": value(number) for number in (1, *range(10, 20), *range(100, 200))
        }
        eventually(  # the manager's figures come from the last heartbeats
            lambda: all(
                node["bytes"] < 4 * 2**20 < 15 * 10**6 < node["away_bytes"] for node in cluster.health()["nodes"]
            ),
            "values have left memory",
        )
    with LocalCluster(2, 2, **options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        found = kv.mget([f"key{number}" for number in range(200)])
        assert [found[number] for number in (0, 8, 199)] == [value(0), None, value(199)]
        assert found.count(None) == 1


def test_corrupt_spilled_value_is_served_by_another_node(tmp_path: Path) -> None:
    options: dict[str, Any] = {"data_dir": tmp_path, "overflow": "disk", "memory_limit": "1MiB", "shards": 8}
    with steady(2, 2, respawn=True, **options) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        values = {f"key{number}": b"%d " % number + b"x" * 100_000 for number in range(50)}
        for key, value in values.items():
            kv.put(key, value)
        (log,) = (tmp_path / "server1").glob("*.wal")
        content = log.read_bytes()
        with log.open("r+b") as file:  # overwrite in place, because the node has the file open
            file.write(content.replace(b"x" * 1000, b"y" * 1000))
        assert {key: kv.get(key) for key in values} == values
        errors = re.findall(r"(?m)^Error: [^:]*", cluster.run_dir.joinpath("server1.log").read_text())
        check_wording(errors[0])


def test_overflow_to_disk_prevents_eviction(tmp_path: Path) -> None:
    """This covers values written before `overflow` was set, and a batch that is larger than the limit."""
    with steady(1, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.mput({f"old{number}": bytes(10_000) for number in range(500)})
    cache = LocalCluster(data_dir=tmp_path, overflow="disk", memory_limit="1MiB", eviction="lru")
    with cache as cluster, cluster.client() as kv:
        eventually(lambda: cluster.health()["nodes"][0]["away_bytes"] > 4_000_000, "values leave")
        kv.mput({f"new{number}": bytes(10_000) for number in range(500)})
        kv.put("large", bytes(2_000_000))
        assert kv.count() == 1001
        assert kv.get("old0") == bytes(10_000)


def test_resume_uses_options_of_last_successful_start(tmp_path: Path) -> None:
    with LocalCluster(2, 1, shards=8, data_dir=tmp_path, durability="disk", zones=["a", "b"]) as cluster:
        cluster.add(zone="c", weight=2, memory_limit="1GiB", wait=False)
        cluster.drain("server1")
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(LaunchError, match="--port"):
        LocalCluster(4, data_dir=tmp_path, memory_limit="1MiB", port=taken.getsockname()[1])
    traits = itemgetter("name", "zone", "weight", "limit_bytes", "durability")
    wanted = [("server2", "b", 1, 0, "disk"), ("server3", "c", 2, 2**30, "disk")]
    with LocalCluster(data_dir=tmp_path) as cluster:
        eventually(
            lambda: [traits(node) for node in cluster.health()["nodes"] if node["state"] == "up"] == wanted,
            "all as before",
        )
    (tmp_path / "plan.json").write_text("")
    previous = previous_cluster(str(tmp_path))
    assert previous is not None
    assert (previous["nodes"], previous["replicas"], previous["settings"]) == (2, 1, {"shards": 8})


def test_cluster_starts_with_warnings_for_unusable_node_directories(tmp_path: Path) -> None:
    with LocalCluster(3, 3, shards=8, data_dir=tmp_path) as cluster, cluster.client() as kv:
        kv.put("key", "value")
    (tmp_path / "server1" / "format").write_text("zkv node log 99\n")
    (tmp_path / "server2" / "00000001.wal").write_bytes(b"")
    with pytest.warns(RuntimeWarning, match=r"server[12]: ") as caught:
        cluster = LocalCluster(data_dir=tmp_path)
    with cluster, cluster.client() as kv:
        assert (len(caught), kv.get("key")) == (2, "value")
    check_wording("\n".join(sorted(str(warning.message) for warning in caught)))


def test_restarted_node_reuses_its_data_in_backfill(tmp_path: Path) -> None:
    values = {f"key{number}": os.urandom(50_000) for number in range(200)}
    with steady(2, 2, shards=8, data_dir=tmp_path, history_bytes=2**16) as cluster, cluster.client() as kv:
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


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: os.truncate(file, 30)], ids=["deleted", "truncated"])
def test_wal_damage_is_detected_after_extent_file_is_lost(tmp_path: Path, damage: Any) -> None:
    tmp_path /= "node"
    for _ in range(2):
        with closing(WalWriter(tmp_path)) as log:
            log.begin(b"a summary of some length")
    (tmp_path / "extent").unlink()
    with closing(WalWriter(tmp_path)) as log, pytest.raises(WalDamaged, match="extent"):
        list(log.records())  # without that file, nothing shows whether the last segments are missing
    damage(tmp_path / "00000001.wal")
    with closing(WalWriter(tmp_path)) as log, pytest.raises(WalDamaged):
        list(log.records())


def test_foreign_plan_json_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "plan.json").write_text("{}")
    spec = ClusterSpec(run_dir=str(tmp_path / "run"), nodes=1, replicas=1, data_dir=str(tmp_path), fresh=True)
    with raises(LaunchError), open_data_dir(spec):
        pass


def test_start_names_the_file_of_a_failed_disk_and_suggests_no_other_directory(tmp_path, monkeypatch):
    file = tmp_path / "server2" / "format"
    failure = OSError(errno.EIO, "Input/output error", str(file))
    monkeypatch.setattr("zkv.launcher.files.datadir.check_data", Mock(side_effect=failure))
    spec = ClusterSpec(run_dir=str(tmp_path / "run"), nodes=2, replicas=2, data_dir=str(tmp_path))
    with pytest.raises(LaunchError, match="repair its disk") as caught, open_data_dir(spec):
        pass
    assert str(file) in str(caught.value)
    assert "--data-dir" not in str(caught.value)


def test_mistaken_restart_neither_empties_cluster_nor_disables_encryption(tmp_path: Path) -> None:
    secret, data, there = str(tmp_path / "own"), tmp_path / "data", ("--run-dir", str(tmp_path / "run"))
    succeed("admin", "secret", "new", secret)
    LocalCluster(1, 1, shards=4, data_dir=data, secret=secret).close()
    start = ("launch", "start", "--nodes=1", "--shards=4", "--port=0", "--detach", f"--data-dir={data}", *there)
    try:
        assert "128MiB" in run(*start, "--memory-limit=128").stderr
        assert secret in succeed(*start, "--durability=none")
        succeed("launch", "stop", *there)
        (data / "plan.json").unlink()
        assert previous_cluster(str(data))["secret"] == str(tmp_path / "own")
        (data / "server1/options.json").unlink()
        assert "had a secret" in run(*start).stderr
        assert not (data / "secret").exists()
        succeed(*start, f"--secret={secret}")
    finally:
        run("launch", "stop", *there)


@pytest.fixture
def linked(tmp_path: Path) -> Path:
    """The data directory of a stopped cluster, in which server2 is a link to `tmp_path / "disk"`."""
    data = tmp_path / "data"
    data.mkdir()
    (tmp_path / "disk").mkdir()
    (data / "server2").symlink_to(tmp_path / "disk")
    with steady(nodes=2, replicas=2, shards=4, data_dir=data) as cluster, cluster.client() as kv:
        kv.put("color", "green")
    return data


def prepare(data: Path, **options: Any) -> None:
    """Do what a start does to `linked`, or to a copy of it, before it starts any process."""
    settings = {"shards": 4, **NO_FAILOVER}
    run_dir = str(data.parent / "run")
    with open_data_dir(
        ClusterSpec(run_dir=run_dir, nodes=2, replicas=2, data_dir=str(data), settings=settings, **options)
    ):
        pass


def test_copy_that_links_to_the_data_of_its_original_is_refused(linked: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(linked, tmp_path / "copy", symlinks=True)
    verified = run("admin", "verify", str(copy), "--json")
    result = json.loads(verified.stdout)
    assert (verified.returncode, result["complete"], result["faulty_links"]) == (1, False, [str(copy / "server2")])
    check_wording(result["faults"][0])
    assert run("admin", "recover", str(copy)).returncode == 2
    for restore in (True, False):
        with raises(LaunchError):
            prepare(copy, restore=restore)

    whole = shutil.copytree(linked, tmp_path / "whole")
    (whole / "server2").symlink_to((whole / "server2").rename(tmp_path / "copied-disk"))
    for good in (linked, whole):
        succeed("admin", "verify", str(good))
        prepare(good, restore=good == whole)

    linked.rename(tmp_path / "old")
    prepare(copy, restore=True)


def test_fresh_start_deletes_nothing_if_a_link_leads_to_data(linked: Path, tmp_path: Path) -> None:
    files = set(tmp_path.rglob("*"))
    with raises(LaunchError):
        prepare(linked, fresh=True)
    assert set(tmp_path.rglob("*")) == files
    shutil.rmtree(tmp_path / "disk")
    (tmp_path / "disk").mkdir()
    prepare(linked, fresh=True)
    assert [node.name for node in linked.glob("server*")] == ["server2"]


def test_dangling_link_is_named(linked: Path, tmp_path: Path) -> None:
    (tmp_path / "disk").rename(tmp_path / "unmounted")
    link = str(linked / "server2")
    assert json.loads(run("admin", "verify", str(linked), "--json").stdout)["faulty_links"] == [link]
    with raises(LaunchError):
        prepare(linked, fresh=True)
    prepare(linked)  # the other node can still serve
    with socket.create_server(("127.0.0.1", 0)) as unused:
        manager = f"tcp://127.0.0.1:{unused.getsockname()[1]}"
        node = run("node", "--name", "server2", "--manager", manager, "--data-dir", link)
    assert (node.returncode, str(tmp_path / "disk") in node.stderr) == (2, True)

    shutil.rmtree(linked / "server1")
    assert link in run("admin", "verify", str(linked)).stderr
    with raises(LaunchError):
        prepare(linked)
    with raises(SettingError):
        data_dir_to_resume(LastStart(str(linked)), RunDir(tmp_path / "run"), restore=False)


def test_error_for_a_missing_data_directory_mentions_restore(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="--restore"):
        data_dir_to_resume(LastStart(str(tmp_path / "moved")), RunDir(tmp_path / "run"), restore=False)


def test_verify_advises_recovery_only_without_a_complete_replica(linked: Path) -> None:
    for name, needs_recovery in ("server1", False), ("server2", True):
        (linked / name / "incomplete").touch()
        verified = run("admin", "verify", str(linked))
        advice = verified.stdout.splitlines()[-1]
        assert (verified.returncode, " recover " in advice) == (1, needs_recovery)
        check_wording(advice)


def test_stop_says_when_an_unsaved_node_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outcome = {"not_saved": {"server1": "server1 could not save its data"}}
    monkeypatch.setattr(launch, "call_launcher", Mock(return_value=outcome))
    monkeypatch.setattr(RunDir, "read", lambda _: {"data_dir": str(tmp_path / "data")})
    stopped = CliRunner().invoke(launch.stop, ["--run-dir", str(tmp_path)])
    assert stopped.exit_code == 3
    check_wording(stopped.output)
