"""`zkv admin restore` on a real cluster: exactness, undo, repetition, and what it refuses."""

import errno
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, answering, cluster_of_module, environment, eventually, run
from zkv import Client
from zkv.cli.commands import restore_steps
from zkv.client.operations.raw_ops import raw_plan
from zkv.client.queues.layout import QueueKeys
from zkv.core import operations
from zkv.core.shardmap import shard_of
from zkv.data.backups.directory import BackupDirectory
from zkv.data.backups.points import restore_points
from zkv.data.restoring import inventory
from zkv.data.restoring.applying import Applier
from zkv.errors import EntriesLost, Unavailable
from zkv.text.cluster import local_time

NAMESPACES = None, "shop", "old"


class Site:
    """A cluster and its directory of backups."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.flags = ["--manager", cluster.manager, *(["--secret", cluster.secret] if cluster.secret else [])]

    def admin(self, *arguments):
        return run("admin", *map(str, arguments), *self.flags)

    def back_up(self):
        """Make a backup, and return its point when its date has passed."""
        done = self.admin("backup", "--backup-dir", self.directory)
        assert done.returncode == 0, done.stderr
        point = restore_points(self.directory)[-1]
        eventually(lambda: 1000 * time.time() > point.date_ms + 1, "the date of the point passes")
        return point

    def restore(self, *arguments, status=0):
        done = self.admin("restore", self.directory, *arguments, "--json")
        assert done.returncode == status, done.stderr
        return json.loads(done.stdout)

    def follow(self, command):
        """Run a command that a restore has printed."""
        done = run(*shlex.split(command)[1:], "--yes", "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def export(self):
        """Return all keys, as another command than the restore sees them."""
        done = run("client", "export", *self.flags)
        assert done.returncode == 0, done.stderr
        return sorted(done.stdout.splitlines())

    def undo_files(self):
        return sorted(self.directory.glob("*.undo"))


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=2, shards=8) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def no_quiet_time(monkeypatch):
    monkeypatch.setattr(restore_steps, "QUIET_S", 0.0)


@pytest.fixture
def site(shared, tmp_path):
    for namespace in NAMESPACES:
        with Client(shared.manager, namespace=namespace) as kv:
            for prefix in "", b"", ():
                kv.flush(prefix)
    return Site(shared, tmp_path / "backups")


@pytest.fixture
def kv(site):
    with Client(site.cluster.manager) as client:
        yield client


@pytest.fixture
def shop(site):
    with Client(site.cluster.manager, namespace="shop") as client:
        yield client


def counts(result):
    return result["create"], result["change"], result["delete"]


def before(monkeypatch, owner, name, action):
    """Call `action` once, before the next call of a method."""
    real = getattr(owner, name)

    def patched(*arguments):
        monkeypatch.setattr(owner, name, real)
        action()
        return real(*arguments)

    monkeypatch.setattr(owner, name, patched)


def fail():
    raise Unavailable("a node has failed")


@pytest.mark.essential
def test_restore_makes_every_kind_of_key_what_it_was_and_can_be_undone(site, kv, shop, monkeypatch):
    monkeypatch.setattr(inventory, "_BUFFERED_ROWS", 4)
    for key in "same", "changed", "deleted", "becomes a hash", b"bytes", ("cart", 1):
        kv.put(key, 1)
    shop.put("changed", "old")
    kv.hash("large").update({str(number): number for number in range(3000)})
    kv.hash("becomes a value")["a"] = 1
    kv.set("set").add("a")
    kv.sorted_set("scores").add("a", 1)
    kv.deque("deque").extend([1, 2])
    kv.deque("rebuilt").extend([1, 2])
    kv.queue("mail").put("first")
    kv.stream("log").add("first")
    site.back_up()
    good = site.export()
    version = kv.entry("same").version

    kv.put("changed", 1.0)
    kv.put(b"bytes", 2)
    kv.put(("cart", 2), 1)
    kv.put("new", 1)
    for key in "deleted", "becomes a hash", "rebuilt":
        kv.delete(key)
    kv.hash("becomes a hash")["a"] = 1
    kv.put("becomes a value", 1)
    shop.put("changed", "new")
    kv.hash("large")["7"] = -1
    kv.hash("new hash")["a"] = 1
    kv.set("set").add("b")
    kv.sorted_set("scores").add("a", 2)
    kv.deque("deque").append(kv.deque("deque").popleft())
    kv.deque("rebuilt").appendleft(2)
    kv.deque("rebuilt").appendleft(1)
    kv.queue("mail").put("second")
    kv.stream("log").add("second")
    bad = site.export()

    assert counts(site.restore("--to", "0s", "--dry-run")) == (1, 11, 3)
    assert site.export() == bad
    assert not site.undo_files()
    result = site.restore("--to", "0s", "--yes")
    assert counts(result) == (1, 11, 3)
    assert site.export() == good
    assert kv.entry("same").version == version
    assert counts(site.follow(result["repeat"])) == (0, 0, 0)
    assert site.undo_files() == [Path(result["undo_file"])]
    events = map(json.loads, site.admin("events", "--json").stdout.splitlines())
    assert [event["keys"] for event in events if event["kind"] == "restore"][-1] == 15

    assert counts(site.follow(result["undo"])) == (3, 11, 1)
    assert site.export() == bad


def test_restore_chooses_the_last_point_before_the_time(site, kv):
    points = []
    for number in range(2):
        kv.put("a", number)
        points.append(site.back_up())
    for date_ms, point in (points[1].date_ms, points[1]), (points[1].date_ms - 1, points[0]):
        assert site.restore("--to", local_time(date_ms), "--dry-run")["point"]["number"] == point.number
    assert "there is no point before" in site.restore("--to", "1h", "--yes", status=2)["message"]
    assert "no point has the number" in site.restore("--point", "9", "--yes", status=2)["message"]
    assert kv.get("a") == 1


@pytest.mark.parametrize(("release", "status"), [("0.7.0", 2), ("0.8.0", 0)])
def test_dump_without_the_date_of_its_cut_is_chosen_only_for_a_time_after_its_end(
    site, kv, monkeypatch, release, status
):
    monkeypatch.setattr("zkv.data.dumping.cluster.__version__", release)
    kv.put("a", 1)
    point = site.back_up()
    kv.put("a", 2)
    moment = "--to", "0s", "--dry-run"
    eventually(lambda: 1000 * time.time() > point.backup.date_ms + 1001, "the second in its name passes")
    assert counts(site.restore(*moment)) == (0, 1, 0)
    os.utime(point.path, (time.time() + 3600, time.time() + 3600))
    assert ("--point" in site.restore(*moment, status=status).get("message", "")) == bool(status)
    assert counts(site.restore("--point", point.number, "--dry-run")) == (0, 1, 0)


def test_restore_shows_its_plan_and_changes_nothing_without_consent(site, kv):
    kv.put("a", 1)
    site.back_up()
    kv.put("b", 1)
    assert "pass --yes" in site.restore("--to", "0s", status=2)["message"]
    declined = answering("n", "admin", "restore", str(site.directory), "--to", "0s", *site.flags)
    assert declined.returncode == 130
    assert declined.stdout.index("Point 1 is of") < declined.stdout.index("delete 1 key: 'b'")
    assert declined.stdout.index("delete 1 key: 'b'") < declined.stdout.index("[y/N]")
    assert kv.get("b") == 1
    assert not site.undo_files()


def test_namespace_limits_a_restore_and_its_undo_file(site, kv, shop):
    shop.put("a", 1)
    site.back_up()
    shop.put("a", 2)
    kv.put("outside", 1)
    assert "has no keys" in site.restore("--to", "0s", "--namespace", "shpo", "--yes", status=2)["message"]
    result = site.restore("--to", "0s", "--namespace", "shop", "--yes")
    assert (shop.get("a"), kv.get("outside")) == (1, 1)
    assert site.admin("restore", result["undo_file"], "--yes").returncode == 2  # it would delete all other keys
    site.follow(result["undo"])
    assert (shop.get("a"), kv.get("outside")) == (2, 1)
    site.restore("--to", "0s", "--namespace", "", "--yes")
    assert (shop.get("a"), kv.get("outside")) == (2, None)


def test_into_restores_beside_the_live_data_and_needs_an_empty_namespace(site, kv, shop):
    shop.put(("cart", 1), 1)
    shop.hash("h")["a"] = 1
    kv.put("outside", 1)
    site.back_up()
    shop.put(("cart", 1), 2)
    live = site.export()
    assert "needs --namespace" in site.restore("--to", "0s", "--into", "old", "--yes", status=2)["message"]
    refused = site.restore("--to", "0s", "--namespace", "", "--into", "shop", "--yes", status=2)
    assert "needs an empty namespace" in refused["message"]
    result = site.restore("--to", "0s", "--namespace", "shop", "--into", "old", "--yes")
    with Client(site.cluster.manager, namespace="old") as old:
        assert (old.get(("cart", 1)), dict(old.hash("h"))) == (1, {"a": 1})
    assert counts(site.follow(result["repeat"])) == (0, 0, 0)
    site.follow(result["undo"])
    assert site.export() == live


def test_restore_keeps_expiry_times_and_leaves_locks_and_ephemeral_keys_alone(site, kv):
    kv.put("lost its ttl", 1, ttl_s=1000)
    kv.put("got a ttl", 1)
    kv.put("extended", 1, ttl_s=3)
    kv.put("witness", 1, ttl_s=3)
    with kv.lock("earlier") as earlier, kv.ephemeral("gone", 1):
        site.back_up()
        old_token = earlier.token
    kv.put("lost its ttl", 1)
    kv.put("got a ttl", 1, ttl_s=1000)
    kv.put("extended", 1, ttl_s=1000)
    eventually(lambda: not kv.exists("witness"), "the key expires")
    with kv.lock("held"), kv.ephemeral("here", 1):
        assert counts(site.restore("--to", "0s", "--yes")) == (0, 2, 1)
        assert kv.exists("here")
        assert kv.exists("zkv:lock:held")
    assert 900 < kv.ttl("lost its ttl") < 999
    assert not kv.exists("extended")
    assert not kv.exists("gone")
    assert not kv.exists("zkv:lock:earlier")
    with kv.lock("earlier") as later:
        assert later.token > old_token


def test_restore_sets_jobs_and_consumer_groups_back(site, kv):
    queue = kv.queue("mail")
    held_id = queue.put("held")
    ready_id = queue.put("ready")
    queue.put("later", delay_s=1000)
    held = queue.take(timeout_s=0)
    entry_id = kv.stream("log").add("first")
    group = kv.stream("log").group("readers")
    site.back_up()
    with held, queue.take(timeout_s=0), group.take(timeout_s=0):
        pass
    assert counts(site.restore("--to", "0s", "--yes")) == (0, 2, 0)
    assert counts(site.restore("--to", "0s", "--dry-run")) == (0, 0, 0)
    assert queue.get(held_id).value == "held"
    with queue.take(timeout_s=0) as job:
        assert job.id == ready_id
    with group.take(timeout_s=0) as job:
        assert job.id == entry_id


def test_restore_refuses_before_the_harm_if_programs_are_writing(site, kv, monkeypatch):
    kv.put("a", 1)
    site.back_up()
    kv.put("a", 2)
    before(monkeypatch, restore_steps._Restore, "_require_quiet", lambda: kv.put("busy", 1))
    result = site.restore("--to", "0s", "--yes", status=5)
    assert [each["key"] for each in result["differing"]] == ["busy"]
    assert kv.get("a") == 2
    assert kv.count() == 2
    assert not site.undo_files()


@pytest.mark.essential
def test_restore_overwrites_nothing_that_its_undo_file_lacks(site, kv, monkeypatch):
    kv.put("changed", 1)
    kv.put("deleted", 1)
    kv.put("quiet", 1)
    kv.hash("hash")["a"] = 1
    site.back_up()
    kv.delete("deleted")
    for key in "changed", "new", "quiet":
        kv.put(key, 2)
    kv.hash("hash")["a"] = 2

    def write():
        for key in "changed", "deleted", "new":
            kv.put(key, 3)
        kv.hash("hash")["a"] = 3

    before(monkeypatch, Applier, "delete", write)
    result = site.restore("--to", "0s", "--yes", status=5)
    assert [each["key"] for each in result["differing"]] == ["changed", "deleted", "hash", "new"]
    assert [kv.get(key) for key in ("changed", "deleted", "new", "quiet")] == [3, 3, 3, 1]
    assert kv.hash("hash")["a"] == 3


def test_trimming_of_a_stream_is_no_conflict_but_a_new_entry_is(site, kv, monkeypatch):
    streams = [kv.stream(name, max_age_s=1000) for name in ("trimmed", "written", "new")]
    for stream in streams[:2]:
        stream.add("first")
    site.back_up()
    for stream in streams:
        stream.add("second")
        stream.add("third")

    def meddle():
        streams[0].trim(maxlen=1)
        streams[1].add("fourth")
        streams[2].trim(maxlen=1)

    before(monkeypatch, Applier, "delete", meddle)
    result = site.restore("--to", "0s", "--yes", status=5)
    assert [each["key"] for each in result["differing"]] == ["written"]
    assert list(map(len, streams)) == [1, 4, 0]


@pytest.mark.parametrize(
    ("stop", "status"), [(fail, 3), (lambda: signal.raise_signal(signal.SIGINT), 130)], ids=["error", "ctrl-c"]
)
def test_interrupted_restore_is_no_good_point_and_keeps_its_first_undo_file(site, kv, monkeypatch, stop, status):
    kv.put("a", 1)
    site.back_up()
    good = site.export()
    kv.put("a", 2)
    kv.put("b", 2)
    bad = site.export()
    before(monkeypatch, Applier, "write", stop)
    first = site.restore("--to", "0s", "--yes", status=status)
    assert (kv.get("a"), kv.get("b")) == (2, None)

    site.back_up()
    for selection in (), ("--namespace", "shop"):
        refused = site.restore("--to", "0s", "--yes", *selection, status=2)
        assert "half-restored" in refused["message"]
        assert "pass --point 1." in refused["message"]
    second = site.follow(first["repeat"])
    assert site.export() == good
    assert second["undo"] == first["undo"]
    assert second["saved_file"] != second["undo_file"] == first["saved_file"]
    site.follow(second["undo"])
    assert site.export() == bad


def test_restore_that_stopped_after_its_last_write_is_finished_by_a_repetition(site, kv, monkeypatch):
    site.back_up()
    kv.put("a", 1)
    before(monkeypatch, restore_steps._Restore, "_verify", fail)
    first = site.restore("--to", "0s", "--yes", status=3)
    assert site.follow(first["repeat"])["undo"] == first["undo"]
    assert site.export() == []


def test_damaged_point_is_named_with_the_nearest_good_one(site, kv):
    points = []
    for number in range(3):
        kv.put("a", number)
        points.append(site.back_up())
    for point in points[1:]:
        point.path.write_bytes(point.path.read_bytes()[:-1])
    message = site.restore("--point", "3", "--yes", status=2)["message"]
    assert points[2].path.name in message
    assert message.endswith("pass --point 1")
    assert kv.get("a") == 2


def test_point_of_another_cluster_replaces_data_only_if_it_is_named(site, kv, steady_cluster, tmp_path):
    kv.put("a", 1)
    kv.hash("h")["a"] = 1
    site.back_up()
    other = Site(steady_cluster(nodes=1, shards=3), site.directory)
    assert other.restore("--to", "0s", "--yes", "--undo-dir", tmp_path)["undo_file"].startswith(f"{tmp_path}/zkv-undo")
    assert other.export() == site.export()
    with other.cluster.client() as successor:
        successor.put("b", 1)
        assert "pass --point 1" in other.restore("--to", "0s", "--yes", status=2)["message"]
        other.back_up()
        assert site.restore("--to", "0s", "--dry-run")["point"]["number"] == 1
        assert counts(other.restore("--point", "1", "--yes")) == (0, 0, 1)


def test_user_restores_its_full_namespace_with_the_room_that_deletes_free(steady_cluster, tmp_path):
    site = Site(steady_cluster(nodes=1, shards=2, secure=True), tmp_path / "backups")
    secret = tmp_path / "user.secret"
    assert site.admin("user", "add", "ada", "--write", "shop", "--output", secret).returncode == 0
    with site.cluster.client(namespace="shop") as shop:
        shop.put("old", bytes(60_000))
        site.back_up()
        shop.delete("old")
        shop.put("new", bytes(120_000))
        assert site.admin("namespace", "set", "shop", "--quota", "50000", "--yes").returncode == 0
        arguments = "--to", "0s", "--namespace", "shop", "--yes"
        assert site.restore(*arguments, status=3)["error"] == "OutOfMemory"
        assert shop.exists("new")
        assert not site.undo_files()
        assert site.admin("namespace", "set", "shop", "--quota", "110000", "--yes").returncode == 0
        site.flags[-1] = str(secret)
        assert site.restore("--to", "0s", "--yes", status=77)["error"] == "AccessDenied"
        assert counts(site.restore(*arguments)) == (1, 0, 1)
        assert shop.count() == 1
        assert shop.get("old") == bytes(60_000)


def test_mark_may_exceed_a_full_quota_and_a_restore_is_refused_without_it(steady_cluster, tmp_path, monkeypatch):
    site = Site(steady_cluster(nodes=1, shards=1), tmp_path / "backups")
    arguments = "--to", "0s", "--namespace", "shop", "--yes"
    with site.cluster.client(namespace="shop") as shop:
        shop.put("a", b"small")
        site.back_up()
        shop.put("a", bytes(120_000))
        site.cluster.set_namespace("shop", quota=50_000)
        refused = site.restore(*arguments, status=3)
        assert (refused["error"], refused["unfinished"]) == ("OutOfMemory", False)
        assert shop.get("a") == bytes(120_000)
        site.cluster.set_namespace("shop", quota=120_000)
        before(monkeypatch, Applier, "delete", fail)
        interrupted = site.restore(*arguments, status=3)
        assert shop.exists("zkv:restore")
        assert counts(site.follow(interrupted["repeat"])) == (0, 1, 0)
        assert shop.get("a") == b"small"


def test_running_programs_see_the_restored_keys_and_lose_their_place_in_queues_and_streams(site, kv):
    kv.put("a", 1)
    kv.queue("mail").put("first")
    kv.stream("log").add("first")
    site.back_up()
    kv.put("a", 2)
    kv.put("ab", 2)
    job = kv.queue("mail").take(timeout_s=0)
    newer_id = kv.stream("log").add("second")
    version = kv.version("a")
    with kv.mirror("a") as mirror:
        assert kv.get("a", read="cached") == 2
        site.restore("--to", "0s", "--yes")
        assert kv.get("a", read="cached") == 1
        eventually(lambda: dict(mirror) == {"": 1}, "the mirror follows")
    assert kv.version("a") != version
    assert kv.queue("mail").done(job) == 0
    with pytest.raises(EntriesLost):
        kv.stream("log").follow(after=newer_id).poll(0)


KILLED = """
import os, signal, sys
from zkv.cli.admin import main
from zkv.data.restoring.applying import Applier

Applier.write = lambda _: os.kill(os.getpid(), signal.SIGKILL)
main(sys.argv[1:])
"""


def test_killed_restore_has_printed_the_commands_that_finish_and_undo_it(site, kv):
    kv.put("a", 1)
    site.back_up()
    good = site.export()
    kv.mput({"a": 2, "b": 2})
    bad = site.export()
    arguments = [sys.executable, "-c", KILLED, "restore", site.directory, "--to", "0s", "--yes", *site.flags]
    killed = subprocess.run(arguments, env=environment(), capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert killed.returncode == -signal.SIGKILL
    undo, repeat = re.findall(r", run: (.*)", killed.stdout)
    assert site.follow(repeat)["undo"] == undo
    assert site.export() == good
    site.follow(undo)
    assert site.export() == bad


def test_increment_is_restored_and_a_damaged_link_stops_the_points_after_it(site, kv):
    def has_made_point(number):
        assert site.admin("backup", "--backup-dir", site.directory, "--backup-every", "1s", "--once").returncode == 0
        return len(restore_points(site.directory)) == number

    kv.put("ballast", bytes(100_000))  # keeps the increments small beside the dump
    for number in range(1, 5):
        kv.hash("h")[str(number)] = number
        eventually(lambda number=number: has_made_point(number), "the next backup is due")
    points = restore_points(site.directory)
    assert len(points[-1].files) == 4
    assert counts(site.restore("--point", "2", "--yes")) == (0, 1, 0)
    assert dict(kv.hash("h")) == {"1": 1, "2": 2}
    points[2].path.write_bytes(points[2].path.read_bytes()[:-1])
    for _ in "damaged", "missing":
        message = site.restore("--to", "0s", "--yes", status=2)["message"]
        assert "000003" in message
        assert message.endswith("pass --point 2")
        points[2].path.unlink(missing_ok=True)
    message = site.restore("--to", local_time(points[2].date_ms), "--yes", status=2)["message"]
    assert "zkv-000003-* is missing" in message
    assert message.endswith("pass --point 2")
    assert site.restore("--to", local_time(points[0].date_ms), "--dry-run")["point"]["number"] == 1


def test_read_only_directory_needs_another_for_the_undo_file(site, kv, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    site.back_up()
    kv.put("a", 1)
    monkeypatch.setattr(BackupDirectory, "locked", refuse)
    monkeypatch.setattr("os.access", lambda path, mode, **_: Path(path) != site.directory or mode == os.R_OK)
    assert "--undo-dir" in site.restore("--to", "0s", "--yes", status=2)["message"]
    assert counts(site.restore("--to", "0s", "--dry-run")) == (0, 0, 1)
    assert Path(site.restore("--to", "0s", "--yes", "--undo-dir", tmp_path)["undo_file"]).parent == tmp_path
    assert not kv.exists("a")


def test_stream_that_its_maximum_age_has_removed_is_no_difference(site, kv):
    kv.stream("brief", max_age_s=2).add("first")
    site.back_up()
    eventually(lambda: not kv.exists("brief"), "the stream is removed")
    assert counts(site.restore("--to", "0s", "--dry-run")) == (0, 0, 0)


@pytest.mark.parametrize("kind", ["queue", "group"])
def test_restore_refuses_before_the_harm_if_an_idle_worker_waits(site, kv, kind):
    def jobs_of(client):
        return client.queue(kind) if kind == "queue" else client.stream(kind).group("workers")

    def has_waiter():
        key = QueueKeys(kind).collection if kind == "queue" else kind
        plan = raw_plan(kv, operations.WAITERS, [key], operands=[0], shards=[shard_of(key, 8)], stored=True)
        return kv._run(plan)[0].value > 0

    add = kv.queue(kind).put if kind == "queue" else kv.stream(kind).add
    add("old")
    jobs_of(kv).counts()
    site.back_up()
    with jobs_of(kv).take(timeout_s=0):
        kv.put("paid", 1)
    with ThreadPoolExecutor() as pool:
        taking = pool.submit(jobs_of(kv).take, timeout_s=WAIT_S)
        eventually(has_waiter, "the worker waits")
        refused = site.restore("--to", "0s", "--yes", status=5)
        add("new")
        assert taking.result().value == "new"
    assert "workers are waiting" in refused["message"]
    assert kv.get("paid") == 1
    assert not site.undo_files()
    assert site.restore("--to", "0s", "--yes")["delete"] == 1


def test_restore_refuses_before_the_harm_if_a_program_writes_the_same_value_again(site, kv, monkeypatch):
    site.back_up()
    kv.mput({"a": 1, "heartbeat": 1})
    before(monkeypatch, restore_steps._Restore, "_require_quiet", lambda: kv.put("heartbeat", 1))
    result = site.restore("--to", "0s", "--yes", status=5)
    assert [each["key"] for each in result["differing"]] == ["heartbeat"]
    assert kv.get("a") == 1


def test_writes_that_are_delayed_postpone_no_expiry_or_due_time(site, kv, monkeypatch):
    kv.put("a", 1, ttl_s=1000)
    kv.hash("h")["a"] = 1
    kv.touch("h", 1000)
    site.back_up()
    kv.flush("")
    real = Applier.write

    def write_late(applier):
        monkeypatch.setattr(Applier, "write", real)
        applier._now_ms = lambda: applier._changes.point.dump.now_ms() - 500_000
        real(applier)

    monkeypatch.setattr(Applier, "write", write_late)
    assert counts(site.restore("--to", "0s", "--yes")) == (2, 0, 0)
    assert 900 < kv.ttl("a") < 1000
    assert 900 < kv.ttl("h") < 1000


def test_backups_of_half_restored_data_are_flagged(site, kv, shop, monkeypatch):
    def has_made_point(number):
        assert site.admin("backup", "--backup-dir", site.directory, "--backup-every", "1s", "--once").returncode == 0
        return len(restore_points(site.directory)) == number

    kv.put("ballast", bytes(100_000))  # keeps the increments small beside the dump
    shop.put("a", 1)
    assert has_made_point(1)
    shop.mput({"a": 2, "b": 2})
    before(monkeypatch, Applier, "write", fail)
    site.restore("--point", "1", "--namespace", "shop", "--yes", status=3)
    eventually(lambda: has_made_point(2), "the next backup is due")
    manual = site.back_up()
    directory = str(site.directory)
    assert run("admin", "points", directory).stdout.count("HALF-RESTORED") == 2
    verified = json.loads(run("admin", "verify", directory, "--json").stdout)
    first, increment, _ = restore_points(directory)
    assert (verified["half_restored_points"], verified["last_good"]) == ([2, 3], str(first.path))
    assert "half-restored" in run("admin", "verify", str(manual.path)).stdout
    for point in increment, manual:
        refused = site.admin("load", point.path, "--namespace", "shop", "--into", "old")
        assert refused.returncode == 2
        assert "half-restored" in refused.stderr
    assert "half-restored" not in site.admin("load", manual.path, "--namespace", "", "--yes").stderr

    shop.delete("zkv:restore")
    eventually(lambda: has_made_point(4), "the next backup is due")
    assert not restore_points(directory)[-1].backup.is_half_restored


def test_progress_of_a_group_during_a_restore_is_set_back_and_loses_no_entry(site, kv, monkeypatch):
    stream = kv.stream("log", max_age_s=1000)
    group = stream.group("readers")
    stream.add("first")
    group.counts()
    site.back_up()
    stream.add("second")

    def handle_entry():
        with group.take(timeout_s=0):
            pass

    before(monkeypatch, Applier, "delete", handle_entry)
    result = site.restore("--to", "0s", "--yes")
    assert group.counts()["ready"] == 1
    site.follow(result["undo"])
    assert group.counts()["ready"] == 2
