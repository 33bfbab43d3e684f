"""Automatic backups with real clusters: `zkv admin backup`, and the process that a launcher runs."""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

from tests.process.support import (
    NO_FAILOVER,
    STEADY,
    WAIT_S,
    cluster_of_module,
    command,
    environment,
    eventually,
    gone,
    run,
    succeed,
)
from zkv import LocalCluster
from zkv.core.backups import BackupSchedule
from zkv.data.atomic_file import AtomicFile
from zkv.data.backups.directory import LOCK_FILE, BackupDirectory
from zkv.data.backups.file_names import name_of, schedule_id
from zkv.data.backups.process import BackupProcess
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.clock import now_ms

pytestmark = pytest.mark.process
KEYS = {f"key{number}": number for number in range(20)}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=2, replicas=2, shards=8, secure=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared, monkeypatch):
    """The shared cluster, with `KEYS` and without reports of backups."""
    monkeypatch.setenv("ZKV_SECRET_FILE", shared.secret)
    with shared.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
    assert back_up(shared, "--forget").returncode == 0
    return shared


def flags_of(cluster):
    return f"--manager={cluster.manager}", f"--secret={cluster.secret}"


def back_up(cluster, *arguments):
    return run("admin", "backup", *flags_of(cluster), *arguments)


def process_for(cluster, directory, name="test"):
    return BackupProcess(BackupSchedule(str(directory), 3600, 2), name, lambda: cluster.manager, WAIT_S)


def numbers_in(directory):
    return [backup.number for backup in BackupDirectory(str(directory)).backups()]


def contents_of(directory):
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.is_file()}


def status_of(cluster):
    """Return the status of the only schedule, or {} if there is none."""
    (schedule,) = cluster.health()["backups"] or [{}]
    return schedule


def test_backup_is_private_has_all_namespaces_and_can_be_loaded(cluster, tmp_path):
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as shop:
        shop.put("cart", "apples")
        made = json.loads(back_up(cluster, f"--backup-dir={tmp_path}/new/backups", "--json").stdout)
        shop.delete("cart")
        assert run("admin", "load", made["file"], "--yes", *flags_of(cluster)).returncode == 0
        assert shop.get("cart") == "apples"
        shop.delete("cart")
    assert [os.stat(path).st_mode & 0o777 for path in (made["file"], tmp_path / "new/backups")] == [0o600, 0o700]
    assert made["keys"] == status_of(cluster)["keys"] == len(KEYS) + 1
    assert "the last good one was made" in succeed("admin", "status", *flags_of(cluster))


def test_secret_of_a_user_is_refused_because_its_backup_would_be_partial(cluster, tmp_path):
    secret = cluster.add_user("reader", read="shop")
    flags = f"--manager={cluster.manager}", f"--backup-dir={tmp_path}", f"--secret={secret}"
    assert run("admin", "backup", "--once", *flags).returncode == 77
    assert not contents_of(tmp_path)


def test_only_old_backups_of_this_cluster_are_removed_and_only_on_request(cluster, tmp_path):
    schedule = schedule_id(None, None)
    foreign = {"notes.txt": b"a", "backup.zkv": b"b", name_of(1, "20200101T000000Z", 7, 0, 5, 1, schedule): b"c"}
    for name, content in foreign.items():
        (tmp_path / name).write_bytes(content)
    link = tmp_path / name_of(0, "20200101T000000Z", int(cluster.health()["cluster"], 16), 0, 5, 1, schedule)
    link.symlink_to("notes.txt")
    for _ in range(3):
        assert back_up(cluster, f"--backup-dir={tmp_path}", "--backup-keep=9").returncode == 0
    assert numbers_in(tmp_path) == [1, 2, 3, 4]
    assert back_up(cluster, f"--backup-dir={tmp_path}", "--backup-keep=2").returncode == 0
    assert numbers_in(tmp_path) == [1, 4, 5]
    assert contents_of(tmp_path).items() >= (foreign | {link.name: b"a"}).items()
    assert status_of(cluster)["foreign"] == 1


def test_manual_backup_stays_beside_a_schedule_and_does_not_count_for_it(cluster, tmp_path):
    assert "stays until you delete it" in back_up(cluster, f"--backup-dir={tmp_path}").stdout
    process = process_for(cluster, tmp_path)
    process.step()
    assert numbers_in(tmp_path) == [1, 2]
    process.run_once(), process.run_once()
    assert (numbers_in(tmp_path), process.report.foreign) == ([1, 3, 4], 0)
    assert "--forget --name manual" in succeed("admin", "status", *flags_of(cluster))
    back_up(cluster, "--forget", "--name", "manual")
    assert status_of(cluster)["name"] == "test"


@pytest.mark.parametrize("other", [(), ("--backup-every=1d",), ("--backup-every=1h", "--name=second")])
def test_schedule_neither_removes_nor_counts_the_backups_of_another(cluster, tmp_path, other):
    arguments = f"--backup-dir={tmp_path}", "--backup-keep=1", "--once", *other
    back_up(cluster, *arguments)
    hourly = process_for(cluster, tmp_path)
    hourly.step(), hourly.run_once(), hourly.run_once()
    assert numbers_in(tmp_path) == [1, 3, 4]
    back_up(cluster, *arguments)
    assert numbers_in(tmp_path) == [3, 4, 5]


def fill_disk(file, data):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def corrupt(file, data, write=AtomicFile.write):
    write(file, data.replace(b"key7", b"kez7"))


@pytest.mark.parametrize(("write", "reason"), [(fill_disk, "No space left"), (corrupt, "did not pass verification")])
def test_failed_backup_is_reported_and_changes_no_file(cluster, tmp_path, monkeypatch, write, reason):
    arguments = f"--backup-dir={tmp_path}", "--backup-keep=1"
    back_up(cluster, *arguments)
    before, good = contents_of(tmp_path), status_of(cluster)["file"]
    with monkeypatch.context() as patch:
        patch.setattr(AtomicFile, "write", write)
        done = back_up(cluster, *arguments)
    assert (done.returncode, contents_of(tmp_path), status_of(cluster)["file"]) == (3, before, good)
    event = [event for event in cluster.events() if event["kind"] == "backup_failed"][-1]
    texts = done.stderr, event["text"], succeed("admin", "status", *flags_of(cluster))
    assert all(reason in text for text in texts)
    assert back_up(cluster, *arguments).returncode == 0
    assert (numbers_in(tmp_path), status_of(cluster)["error"]) == ([2], None)


@pytest.mark.parametrize(("owner", "name"), [(AtomicFile, "write"), (AtomicFile, "commit"), (os, "scandir")])
def test_disk_that_hangs_is_logged_while_it_hangs(cluster, tmp_path, monkeypatch, caplog, owner, name):
    process, operation = process_for(cluster, tmp_path), getattr(owner, name)

    def hang(*arguments):
        for _ in range(2):
            process.watchdog.observe(now_ms() + 60_000)
        return operation(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(owner, name, hang)
        process.step()
    assert f"the disk of the backups in {tmp_path} has been slow for 2 s (a sync hangs)" in caplog.text
    assert numbers_in(tmp_path) == [1]


@pytest.mark.parametrize("step", ["AtomicFile.commit", "BackupDirectory.verify", "BackupDirectory.remove"])
def test_killed_backup_leaves_only_good_backups_and_the_next_one_cleans_up(cluster, tmp_path, step):
    arguments = f"--backup-dir={tmp_path}", "--backup-keep=1"
    back_up(cluster, *arguments)
    program = (
        "import os; from zkv.cli.admin import main; from zkv.data.backups.directory import *\n"
        f"{step} = lambda *_: os.kill(os.getpid(), 9); main()"
    )
    words = [sys.executable, "-c", program, "backup", *flags_of(cluster), *arguments]
    assert subprocess.run(words, env=environment(), timeout=WAIT_S).returncode == -signal.SIGKILL
    directory = BackupDirectory(str(tmp_path))
    assert numbers_in(tmp_path)[0] == 1
    assert {directory.verify(backup.name).keys for backup in directory.backups()} == {len(KEYS)}
    back_up(cluster, *arguments)
    assert set(contents_of(tmp_path)) == {LOCK_FILE, status_of(cluster)["file"]}


def test_restarts_and_a_second_process_add_no_backup_within_the_interval(cluster, tmp_path):
    for name in ("first", "first", "second"):
        process_for(cluster, tmp_path, name).step()
    (backup,) = BackupDirectory(str(tmp_path)).backups()
    assert [schedule["file"] for schedule in cluster.health()["backups"]] == [backup.name] * 2


@pytest.mark.parametrize("hours", [1, -1], ids=["interval has passed", "clock was set back"])
def test_restarted_process_makes_a_backup_at_once_unless_the_last_is_recent(cluster, tmp_path, monkeypatch, hours):
    process_for(cluster, tmp_path).step()
    cluster_ms = AdminLink.cluster_ms
    monkeypatch.setattr(AdminLink, "cluster_ms", lambda link: cluster_ms(link) + hours * 3_700_000)
    process_for(cluster, tmp_path).step()
    assert numbers_in(tmp_path) == [1, 2]


def test_backup_that_is_damaged_or_deleted_is_replaced_at_once(cluster, tmp_path):
    process_for(cluster, tmp_path).step()
    os.truncate(tmp_path / status_of(cluster)["file"], 100)
    process = process_for(cluster, tmp_path)
    process.step()
    assert numbers_in(tmp_path) == [1, 2]
    (tmp_path / status_of(cluster)["file"]).unlink()
    process.step()
    assert numbers_in(tmp_path) == [1, 2]
    assert BackupDirectory(str(tmp_path)).verify(status_of(cluster)["file"]).keys == len(KEYS)


def test_directory_that_has_vanished_is_reported_and_not_created_again(cluster, tmp_path):
    process = process_for(cluster, tmp_path / "disk")
    process.step()
    shutil.rmtree(tmp_path / "disk")
    process.step()
    assert "No such file" in status_of(cluster)["error"]
    assert not (tmp_path / "disk").exists()


def test_process_makes_no_backup_while_another_holds_the_directory(cluster, tmp_path):
    with BackupDirectory(str(tmp_path)).locked():
        process_for(cluster, tmp_path).step()
        assert (numbers_in(tmp_path), status_of(cluster)["error"]) == ([], None)
        process = BackupProcess(BackupSchedule(str(tmp_path)), "test", lambda: cluster.manager, 1.0)
        process.run_once()
    assert (numbers_in(tmp_path), bool(process.report.error)) == ([], True)


def test_backups_of_an_emptied_cluster_do_not_displace_the_last_full_one(cluster, tmp_path):
    process = process_for(cluster, tmp_path)
    process.run_once()
    full = status_of(cluster)["file"]
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mdelete(list(KEYS))
    for _ in range(4):
        process.run_once()
    assert numbers_in(tmp_path) == [1, 4, 5]
    assert full in succeed("admin", "status", *flags_of(cluster))
    assert any(event.get("file") == full and "lost data" in event["text"] for event in cluster.events())
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.mput(KEYS)
    process = process_for(cluster, tmp_path)
    process.run_once(), process.run_once()
    assert (numbers_in(tmp_path), status_of(cluster)["newest_protected"]) == ([1, 6, 7], full)
    (tmp_path / full).unlink()
    process.run_once()
    assert (status_of(cluster)["protected"], list(tmp_path.glob("*.protected"))) == (0, [])


def test_lost_shards_fail_the_backup_and_their_reset_protects_the_last_one(tmp_path):
    with LocalCluster(3, 1, shards=6, **STEADY) as cluster:
        arguments = f"--backup-dir={tmp_path}", "--backup-keep=1"
        back_up(cluster, *arguments)
        cluster.kill("server1")
        eventually(lambda: cluster.health()["lost_shards"], "shards are lost")
        assert back_up(cluster, *arguments).returncode == 3
        assert "lost shard" in status_of(cluster)["error"]
        with AdminLink(cluster.manager, WAIT_S) as link:
            link.reset(None)
        cluster.wait_healthy(WAIT_S)
        assert [back_up(cluster, *arguments).returncode for _ in range(2)] == [0, 0]
        assert (numbers_in(tmp_path), status_of(cluster)["protected"]) == ([1, 3], 1)


def test_command_repeats_backups_logs_them_and_exits_cleanly(cluster, tmp_path):
    variables = {"ZKV_BACKUP_DIR": str(tmp_path), "ZKV_BACKUP_EVERY": "100ms", "ZKV_BACKUP_KEEP": "1"}
    words = command("admin", "backup", *flags_of(cluster))
    with subprocess.Popen(words, env=environment(**variables), stderr=subprocess.PIPE, text=True) as process:
        try:
            eventually(lambda: min(numbers_in(tmp_path), default=0) >= 3, "old backups are removed")
        finally:
            process.terminate()
        assert "wrote and verified" in process.communicate(timeout=WAIT_S)[1]
    assert process.returncode == 0
    assert [name for name in contents_of(tmp_path) if name.startswith(".")] == [LOCK_FILE]


def test_launcher_keeps_its_backups_through_crashes_upgrades_and_restarts(tmp_path):
    backups, options = tmp_path / "backups", {"data_dir": tmp_path / "data", **NO_FAILOVER}
    with LocalCluster(1, 1, shards=4, secure=True, backup_dir=backups, backup_every="1d", **options) as cluster:
        first = eventually(lambda: status_of(cluster).get("file"), "the first backup is made")
        pids = [cluster.status()["backup"]["pid"]]
        os.kill(pids[0], signal.SIGKILL)
        pids.append(eventually(lambda: {cluster.status()["backup"]["pid"]} - {None, pids[0]}, "it restarts").pop())
        upgrade = json.loads(succeed("launch", "upgrade", "--force", "--json", f"--run-dir={cluster.run_dir}"))
        assert upgrade["restarted"][-1] == "backup"
        assert status_of(cluster)["file"] == first
        pids.append(cluster.status()["backup"]["pid"])
    assert all(map(gone, filter(None, pids)))
    assert numbers_in(backups) == [1]
    with LocalCluster(backup_every=0.1, backup_keep=1, **options) as cluster:
        eventually(lambda: 1 not in numbers_in(backups), "the backup of the last run is replaced")
    with LocalCluster(backup_dir=False, **options) as cluster:
        eventually(lambda: not status_of(cluster), "no backups are expected")
        assert "backup" not in cluster.status()
