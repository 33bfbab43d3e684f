"""Whatever has changed the data or its versions, the next restore point equals a full dump of the quiet cluster."""

import io
import random
import shutil
from contextlib import contextmanager, suppress

import pytest

from tests.process.support import WAIT_S, succeed
from tests.support.chains import contents_of
from zkv import LocalCluster
from zkv.core.backups import BackupSchedule
from zkv.data.backups.points import restore_points, write_dump
from zkv.data.backups.process import BackupProcess
from zkv.data.dumping.cluster import dump

pytestmark = [pytest.mark.process, pytest.mark.slow]
BALLAST = {f"ballast{number}": random.Random(number).randbytes(1000) for number in range(500)}
"""Keeps the increments from outweighing their dump."""


class Points:
    """One schedule, which follows the cluster that was started last."""

    def __init__(self, directory):
        self.directory = directory
        self.restart()

    def restart(self):
        schedule = BackupSchedule(str(self.directory))
        self.process = BackupProcess(schedule, "test", lambda: self.cluster.manager, WAIT_S, is_named=True)

    @contextmanager
    def started(self, *sizes, **options):
        self.cluster = LocalCluster(*sizes, secure=False, **options)
        with self.cluster, self.cluster.client(timeout_s=WAIT_S) as self.kv:
            yield self.cluster, self.kv

    def present(self):
        sink = io.BytesIO()
        dump(self.kv, sink)
        return rows_in(sink)

    def check(self):
        """Make a backup while the data does not change, compare it, and return whether it is an increment."""
        for _ in range(10):  # a key may expire meanwhile
            before = self.present()
            self.process.run_once()
            assert self.process.report.error == ""
            if self.present() == before:
                break
        point = restore_points(self.directory)[-1]
        sink = io.BytesIO()
        write_dump(point, sink)
        assert rows_in(sink) == before
        return not point.backup.is_full


def rows_in(sink):
    """Return the contents of a dump without the positions, which the removal of garbage raises at any time."""
    return {key: row[1] if isinstance(key, int) else row for key, row in contents_of(sink.getvalue()).items()}


def changes_of(kv, rng):
    """Return functions that each change something. Collections cross the limit of the inline form in both ways."""

    def name(kind):
        return f"{kind}{rng.randrange(2)}"

    def some():
        return rng.sample(range(400), rng.choice([1, 3, 200]))

    def value():
        return rng.randbytes(rng.choice([1, 10, 400]))

    def any_name():
        return name(rng.choice(["key", "hash", "set", "sorted", "deque", "stream"]))

    def work(source):
        job = source.take(timeout_s=0)
        if job and rng.random() < 0.5:
            source.done(job)
        elif job and rng.random() < 0.5:
            with suppress(ValueError), job:
                raise ValueError("the job has failed")

    def transact(tx):
        tx.put(name("key"), value())
        tx.hash(name("hash")).put(rng.randrange(400), value())
        tx.stream(name("stream")).add(value())

    return [
        lambda: kv.put(name("key"), value(), ttl_s=rng.choice([None, 0.05, 1000])),
        lambda: kv.touch(any_name(), ttl_s=rng.choice([0.05, 1000])),
        lambda: kv.persist(any_name()),
        lambda: kv.delete(any_name()),
        lambda: kv.put(("partition", rng.randrange(5)), value()),
        lambda: kv.delete(("partition", rng.randrange(5))),
        lambda: kv.hash(name("hash")).update({field: value() for field in some()}),
        lambda: kv.hash(name("hash")).delete(*some()),
        lambda: kv.set(name("set")).update(some()),
        lambda: kv.set(name("set")).pop_many(len(some())),
        lambda: kv.sorted_set(name("sorted")).update({member: rng.random() for member in some()}),
        lambda: kv.sorted_set(name("sorted")).pop_min(len(some())),
        lambda: kv.deque(name("deque"), maxlen=300).extend(some()),
        lambda: kv.deque(name("deque")).insert(rng.randrange(300), value()),
        lambda: kv.deque(name("deque")).popleft_many(len(some())),
        lambda: kv.stream(name("stream"), maxlen=250).add_many(some()),
        lambda: kv.stream(name("stream")).trim(len(some())),
        lambda: work(kv.stream(name("stream")).group(name("group"), from_start=True, hide_s=1000)),
        lambda: kv.stream(name("stream")).group(name("group")).delete(),
        lambda: kv.queue("jobs").put_many(some()[:5]),
        lambda: work(kv.queue("jobs", hide_s=1000)),
        lambda: kv.transact(transact),
    ]


def change(kv, rng, count=15):
    for function in rng.choices(changes_of(kv, rng), k=count):
        function()


@pytest.fixture
def points(tmp_path):
    return Points(tmp_path / "backups")


def test_changes_of_every_kind_a_failover_and_other_replicas(points):
    rng = random.Random(1)
    with points.started(3, 2, shards=4) as (cluster, kv):
        kv.mput(BALLAST)
        points.check()
        manager = f"--manager={cluster.manager}"
        events = {
            10: lambda: succeed("admin", "set", "--replicas=3", manager),
            20: lambda: cluster.kill("server1"),
            30: lambda: succeed("admin", "load", str(restore_points(points.directory)[-9].path), "--yes", manager),
        }
        increments = 0
        for step in range(40):
            change(kv, rng)
            events.get(step, points.restart if step % 7 == 0 else lambda: None)()
            increments += points.check()
        assert increments > 30


@pytest.mark.parametrize("policy", [{"eviction": "lru"}, {"overflow": "disk"}], ids=["eviction", "overflow"])
def test_full_node(points, tmp_path, policy):
    rng = random.Random(2)
    with points.started(1, shards=2, data_dir=tmp_path / "data", memory_limit="2MiB", **policy) as (_, kv):
        increments = 0
        for step in range(12):
            for part in range(4):
                kv.mput({f"large{step}.{part}.{number}": rng.randbytes(4000) for number in range(25)})
            increments += points.check()
        assert increments > 5
        assert (kv.count() < 1200) == ("eviction" in policy)


def test_two_restores_of_one_file_backup_with_other_writes(points, tmp_path):
    with points.started(1, shards=2, data_dir=tmp_path / "data") as (_, kv):
        kv.mput(BALLAST)
    for copy in "ab":
        shutil.copytree(tmp_path / "data", tmp_path / copy)
    for directory in "data", "a", "b":
        with points.started(data_dir=tmp_path / directory, restore=directory != "data") as (_, kv):
            kv.mput(dict.fromkeys(map(str, range(10)), directory))  # as many writes, so only the epochs can differ
            points.check()


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # the start describes the loss
@pytest.mark.parametrize("repair", ["reset-shards", "adopt-shards"])
def test_lost_shards(points, tmp_path, repair):
    rng = random.Random(3)
    data = tmp_path / "data"
    with points.started(2, 1, shards=4, data_dir=data) as (_, kv):
        kv.mput(BALLAST)
    shutil.copytree(data / "server1", tmp_path / "older")
    with points.started(data_dir=data) as (_, kv):
        change(kv, rng)
        points.check()
    shutil.rmtree(data / "server1")
    if repair == "adopt-shards":
        shutil.copytree(tmp_path / "older", data / "server1")
    with points.started(data_dir=data, allow_lost_shards=True) as (cluster, kv):
        succeed("admin", repair, "--all-lost", "--yes", f"--manager={cluster.manager}")
        cluster.wait_healthy(WAIT_S)
        assert not points.check()
        change(kv, rng)
        assert points.check()


def test_resharding(points, tmp_path):
    rng = random.Random(4)
    for shards in 2, 3:
        with points.started(1, shards=shards, data_dir=tmp_path / "data", reshard=True) as (_, kv):
            kv.mput(BALLAST)
            assert not points.check()
            change(kv, rng)
            assert points.check()
