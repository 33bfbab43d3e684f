"""Schedules with increments on a real cluster, and the commands that read their directories."""

import json
import logging
import random

import pytest

from tests.process.support import WAIT_S, cluster_of_module, run
from zkv.core.backups import BackupSchedule
from zkv.data.backups import open_chain
from zkv.data.backups.points import restore_points
from zkv.data.backups.process import BackupProcess
from zkv.text.cluster import local_time

pytestmark = pytest.mark.process
KEYS = {f"key{number}": random.Random(number).randbytes(100) for number in range(200)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, replicas=1, shards=4) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
        yield kv


def process_for(cluster, directory, *, every_s=60, keep=None):
    schedule = BackupSchedule(str(directory), every_s, keep)
    return BackupProcess(schedule, "test", lambda: cluster.manager, WAIT_S, is_named=True)


def back_up(process, kv, *values):
    """Make one backup after each value of key0."""
    for value in values:
        kv.put("key0", value)
        process.run_once()
        assert process.report.error == ""


def kinds_in(directory):
    return "".join("F" if point.backup.is_full else "i" for point in restore_points(directory))


def damage(file):
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


def verified(path):
    done = run("admin", "verify", str(path), "--json")
    return done.returncode, json.loads(done.stdout)


def test_increments_are_small_read_no_chain_log_nothing_and_can_be_loaded(cluster, kv, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(open_chain, "baseline_of", None)
    with caplog.at_level(logging.INFO, "zkv.dump.backups"):
        back_up(process_for(cluster, tmp_path), kv, "first", "second", "third")
    full, second, _ = restore_points(tmp_path)
    assert (kinds_in(tmp_path), caplog.text.count("wrote and verified")) == ("Fii", 1)
    assert second.path.stat().st_size < full.path.stat().st_size / 10
    kv.delete("key1")
    assert run("admin", "load", str(second.path), "--yes", f"--manager={cluster.manager}").returncode == 0
    assert [kv.get("key0"), kv.get("key1")] == ["second", KEYS["key1"]]


def test_load_and_verify_show_the_time_of_the_point(cluster, kv, tmp_path):
    back_up(process_for(cluster, tmp_path), kv, 1, 2)
    full, increment = restore_points(tmp_path)
    assert f"Dumped at: {local_time(full.date_ms)}" in run("admin", "verify", str(full.path)).stdout
    preview = run("admin", "load", str(increment.path), "--dry-run", f"--manager={cluster.manager}")
    assert f"dumped at {local_time(increment.date_ms)}," in preview.stdout


def test_backup_that_outlasts_the_interval_is_followed_by_a_gap(cluster, kv, tmp_path, monkeypatch):
    monkeypatch.setattr("zkv.data.backups.process.now_s", lambda: 100.0 * len(restore_points(tmp_path)))
    assert process_for(cluster, tmp_path, every_s=5).step() == 1.0


def test_cron_job_and_two_processes_continue_one_chain(cluster, kv, tmp_path):
    first, second = process_for(cluster, tmp_path), process_for(cluster, tmp_path)
    for process in (first, second, first):
        back_up(process, kv, "value")
    options = f"--backup-dir={tmp_path}", "--backup-every=1m", "--name=test", "--once", "--json"
    made = json.loads(run("admin", "backup", *options, f"--manager={cluster.manager}").stdout)
    last = restore_points(tmp_path)[-1]
    assert (made["file"], made["keys"], made["bytes"]) == (str(last.path), len(KEYS), last.path.stat().st_size)
    assert (kinds_in(tmp_path), verified(tmp_path)[0]) == ("Fiii", 0)


def test_increments_that_outweigh_their_dump_end_the_chain_which_then_expires(cluster, kv, tmp_path):
    process = process_for(cluster, tmp_path, keep=2)
    back_up(process, kv, 1)
    for _ in range(2):
        kv.mput(dict(list(KEYS.items())[:150]))
        back_up(process, kv, 2)
    back_up(process, kv, 3)
    assert kinds_in(tmp_path) == "FiiF"
    back_up(process, kv, 4)
    assert [point.number for point in restore_points(tmp_path)] == [4, 5]


@pytest.mark.parametrize("spoil", [damage, lambda file: file.unlink()], ids=["damaged", "missing"])
def test_faulty_link_is_named_and_ends_its_chain(cluster, kv, tmp_path, spoil):
    process = process_for(cluster, tmp_path)
    back_up(process, kv, 1, 2, 3, 4)
    _, good, faulty, last = restore_points(tmp_path)
    spoil(faulty.path)
    back_up(process, kv, 5, 6)
    assert kinds_in(tmp_path).endswith("iFi")
    for path in (tmp_path, last.path):
        status, result = verified(path)
        (fault,) = result["faults"]
        assert (status, "zkv-000003-" in fault) == (1, True)
        assert result["broken_points"] == ([3, 4] if spoil is damage else [4])
    assert verified(good.path)[0] == 0
    done = run("admin", "load", str(last.path), "--yes", f"--manager={cluster.manager}")
    assert (done.returncode, "zkv-000003-" in done.stderr, kv.get("key0")) == (2, True, 6)


def test_last_point_before_a_loss_keeps_its_chain_until_its_mark_is_deleted(cluster, kv, tmp_path, monkeypatch):
    process = process_for(cluster, tmp_path, keep=1)
    back_up(process, kv, 1, 2)
    kv.mdelete(list(KEYS))
    back_up(process, kv, 3)
    monkeypatch.setattr(open_chain, "MAX_LINKS", 1)
    back_up(process, kv, 4, 5)
    full, protected, _ = restore_points(tmp_path)
    assert (protected.files, protected.keys) == ([full.path, protected.path], len(KEYS))
    assert (process.report.protected, process.report.newest_protected) == (1, protected.path.name)
    protected.path.with_name(protected.path.name + ".protected").unlink()
    back_up(process, kv, 6)
    assert (full.path.exists(), protected.path.exists(), process.report.protected) == (False, False, 0)


def test_hourly_schedule_writes_only_dumps_and_a_shorter_interval_begins_a_chain_beside_them(cluster, kv, tmp_path):
    back_up(process_for(cluster, tmp_path, every_s=3600), kv, 1, 2)
    back_up(process_for(cluster, tmp_path), kv, 3, 4)
    assert kinds_in(tmp_path) == "FFFi"
    assert [point.backup.is_link for point in restore_points(tmp_path)] == [False, False, True, True]
