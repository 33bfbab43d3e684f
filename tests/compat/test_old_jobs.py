"""The jobs that zkv 0.1 stored as one key each are converted in a running cluster, by a load, and by an import."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from kombu import Connection

from tests.compat.old_jobs import (
    CLOCK_MS,
    HOUR_MS,
    LONG,
    check_each_state,
    drain,
    job_keys,
    put_backlog,
    put_each_state,
    put_job,
)
from tests.process.support import STEADY, WAIT_S, cluster_of_module, invoke
from zkv import LocalCluster, OutOfMemory, TimedOut, WrongType, ZkvError
from zkv.client.queues.inspection import QueueInspector
from zkv.core.protocol import wire
from zkv.core.protocol.collections import PAGE_BYTES
from zkv.data.loading import writing
from zkv.integrations.clients import close_all
from zkv.integrations.kombu import Transport
from zkv.migrations import old_jobs
from zkv.migrations.old_jobs import convert_cluster

pytestmark = [pytest.mark.process, pytest.mark.every_commit]


def put_lookalikes(kv):
    """Put keys of an application that only resemble those of jobs, and return them."""
    job_id, keys = job_keys(kv, "jobs", 1)
    (state,) = keys.values()
    others = {
        "zkv:clock": 5,
        "zkv:queue:jobs:job:7": state,
        f"zkv:queue:100%:job:{job_id}": state,
        f"zkv:queue:jobs:job:{job_id}": "text",
        f"zkv:queue:jobs:job:{job_id}1": state + b"more",
        f"zkv:queue:jobs:job:{job_id}2": state[:21] + wire.pack([1]),
        f"zkv:queue:jobs:value:{job_id}": "of no job",
        f"my:zkv:queue:jobs:job:{job_id}": state,
    }
    kv.mput(others)
    return others


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=4) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv._flush_all()
        yield kv


@pytest.fixture
def before_commit(monkeypatch):
    """Return a function that installs a hook, which gets the jobs of each transaction before it is committed."""

    def install(hook):
        def commit(self, jobs):
            hook(jobs)
            real(self, jobs)

        monkeypatch.setattr(old_jobs._Conversion, "_commit", commit)

    real = old_jobs._Conversion._commit
    return install


# --- in a running cluster ---------------------------------------------------------------------------------------------


def test_conversion_keeps_the_jobs_of_all_namespaces_and_can_be_repeated(cluster, kv):
    with cluster.client(namespace="shop") as shop, cluster.client(namespace="{one}") as braced:
        ids = [(client, put_each_state(client)) for client in (kv, shop, braced)]
        assert (convert_cluster(kv), convert_cluster(kv)) == (21, 0)
        for client, named in ids:
            check_each_state(client, named)


def test_conversion_leaves_keys_that_only_resemble_jobs_and_writes_nothing(cluster, kv):
    others = put_lookalikes(kv)
    versions = {entry.key: entry.version for entry in kv.scan()}
    assert convert_cluster(kv) == 0
    assert {entry.key: (entry.value, entry.version) for entry in kv.scan()} == {
        key: (value, versions[key]) for key, value in others.items()
    }


def test_conversion_deletes_a_clock_without_jobs(cluster, kv):
    with cluster.client(namespace="shop") as shop:
        shop.put("zkv:clock", CLOCK_MS + 2**41, ttl_s=2**41 / 1000)
        assert (convert_cluster(kv), shop.keys()) == (0, [])


def test_delay_refers_to_the_date_if_there_is_no_clock(kv):
    job_id = put_job(kv, "jobs", 1, due_ms=time.time_ns() // 10**6 + HOUR_MS)
    convert_cluster(kv)
    assert QueueInspector(kv, "jobs").job(job_id).due_in_ms == pytest.approx(HOUR_MS, abs=1000 * WAIT_S)


def test_job_whose_value_was_evicted_is_delivered_and_raises(kv):
    job_id = put_job(kv, "jobs", LONG)
    kv.delete(f"zkv:queue:jobs:value:{job_id}")
    assert convert_cluster(kv) == 1
    job = kv.queue("jobs").take(0)
    assert job.id == job_id
    with pytest.raises(ZkvError):
        _ = job.value


def test_job_whose_id_exists_keeps_its_state_in_the_queue(kv):
    job_id = put_job(kv, "jobs", "old")
    kv.queue("jobs").put("moved before", id=job_id)
    convert_cluster(kv)
    assert (drain(kv, "jobs"), kv.keys()) == (["moved before"], [])


def test_interrupted_conversion_keeps_the_clock_and_continues_in_order(kv, before_commit):
    ids = put_each_state(kv, "later")
    put_backlog(kv, "jobs", range(600))
    commits = count()

    def interrupt(_):
        if next(commits) == 1:
            raise KeyboardInterrupt

    before_commit(interrupt)
    with pytest.raises(KeyboardInterrupt):
        convert_cluster(kv)
    assert convert_cluster(kv) == 607 - 256
    assert drain(kv, "jobs") == list(range(600))
    check_each_state(kv, ids, "later")


def test_two_conversions_move_each_job_once_and_in_order(cluster, kv):
    put_backlog(kv, "jobs", range(1500))
    with ThreadPoolExecutor() as threads:
        assert sum(threads.map(convert_cluster, [kv, kv])) == 1500
    assert (drain(kv, "jobs"), kv.keys()) == (list(range(1500)), [])


def test_conversion_follows_a_worker_that_completes_and_claims_old_jobs_meanwhile(kv, before_commit):
    completed, claimed, _ = (put_job(kv, "jobs", value) for value in ("completed", "claimed", LONG))

    def work(jobs):
        if len(jobs) == 3:
            kv.delete(f"zkv:queue:jobs:job:{completed}")
            (state,) = job_keys(kv, "jobs", "claimed", due_ms=2**42, tries=1, holder=7)[1].values()
            kv.put(f"zkv:queue:jobs:job:{claimed}", state)

    before_commit(work)
    assert convert_cluster(kv) == 2
    assert (drain(kv, "jobs"), kv.queue("jobs").get(claimed).state) == ([LONG], "delayed")


def test_large_values_move_in_bounded_transactions(kv, before_commit):
    values = [bytes([number]) * (PAGE_BYTES // 3) for number in range(6)] + [b"y" * 2 * PAGE_BYTES]
    put_backlog(kv, "jobs", values)
    sizes = []
    before_commit(lambda jobs: sizes.append(len(jobs)))
    convert_cluster(kv)
    assert (sizes, drain(kv, "jobs"), kv.keys()) == ([2, 2, 2, 1], values, [])


def test_queue_whose_key_holds_another_value_keeps_its_jobs_and_the_clock(kv):
    ids = put_each_state(kv)
    put_job(kv, "other", 1)
    kv.put(kv.queue("a:b%").key, "of an application")
    with pytest.raises(WrongType, match="a:b%"):
        convert_cluster(kv)
    assert drain(kv, "other") == [1]
    kv.delete(kv.queue("a:b%").key)
    convert_cluster(kv)
    check_each_state(kv, ids)


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["node", "quota"])
def test_backlog_without_room_is_converted_in_order_while_workers_drain_it(limit):
    options = {"memory_limit": 100_000} if limit == "node" else {}
    with (
        LocalCluster(1, 1, shards=4, **options, **STEADY) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
        cluster.client(timeout_s=WAIT_S, namespace="shop") as shop,
    ):
        if limit == "quota":
            cluster.set_namespace("shop", quota="32KiB")
        for stored in count():
            try:
                put_job(shop, "jobs", stored)
            except OutOfMemory:
                break
        delivered = []
        refusals = 0
        while True:
            try:
                convert_cluster(kv)
                break
            except OutOfMemory:
                refusals += 1
                taken = drain(shop, "jobs")
                assert taken
                delivered += taken
        assert (delivered + drain(shop, "jobs"), shop.keys()) == (list(range(stored)), [])
        assert refusals


def test_kombu_receives_a_converted_message(kv):
    delivery = {"delivery_tag": "1", "delivery_info": {"exchange": "box", "routing_key": "box"}, "priority": 0}
    message = {"body": '"first"', "content-type": "application/json", "content-encoding": "utf-8", "headers": {}}
    put_job(kv, "kombu.box", json.dumps(message | {"properties": delivery | {"padding": LONG}}))
    convert_cluster(kv)
    url = kv.manager.replace("tcp://", "zkv://")
    with Connection(url, transport=Transport) as connection, connection.SimpleQueue("box") as box:
        received = box.get(timeout=WAIT_S)
        received.ack()
    close_all()
    assert (received.payload, kv.keys("zkv:queue:")) == ("first", [])


# --- loads and imports ------------------------------------------------------------------------------------------------


def command(cluster, *arguments, status=0, **variables):
    done = invoke("main", *arguments, "--json", ZKV_MANAGER=cluster.manager, ZKV_TIMEOUT=str(WAIT_S), **variables)
    assert done.exit_code == status, done.output
    return json.loads(done.stdout)


@pytest.fixture(params=["load", "import"])
def copy(request, cluster, kv, tmp_path):
    """Return a function that saves and empties the cluster, and returns the command that restores it."""

    def save():
        file = str(tmp_path / "copy")
        command(cluster, *(("admin", "dump") if request.param == "load" else ("export",)), file)
        kv._flush_all()
        return ("admin", "load", file) if request.param == "load" else ("import", file)

    return save


@pytest.mark.parametrize("options", [(), ("--if-absent",)], ids=["overwriting", "if absent"])
def test_copy_converts_the_jobs_and_can_be_repeated(cluster, kv, copy, options):
    ids = put_each_state(kv)
    restore = copy()
    assert [command(cluster, *restore, *options)["keys"] for _ in range(2)] == [9, 9]
    check_each_state(kv, ids)


def test_copy_into_a_namespace_converts_the_jobs(cluster, kv, copy):
    ids = put_each_state(kv)
    restore = copy()
    command(cluster, *restore, "--into=shop" if "load" in restore else "--namespace=shop")
    with cluster.client(namespace="shop") as shop:
        check_each_state(shop, ids)
    assert kv.keys() == []


def test_copy_keeps_keys_that_only_resemble_jobs(cluster, kv, copy):
    others = put_lookalikes(kv)
    assert command(cluster, *copy())["keys"] == len(others)
    assert {entry.key: entry.value for entry in kv.scan()} == others


def test_copy_with_both_forms_of_a_queue_keeps_all_jobs(cluster, kv, copy):
    kv.queue("jobs").put("new")
    put_job(kv, "jobs", "old")
    command(cluster, *copy())
    assert drain(kv, "jobs") == ["new", "old"]


def test_failed_copy_leaves_no_old_key_and_is_completed_in_order(cluster, kv, copy, monkeypatch):
    values = [f"{number}{LONG[:300]}" for number in range(600)]
    put_backlog(kv, "jobs", values)
    restore = copy()
    calls = count()
    real = writing.execute

    def lose_second_reply(*arguments, **columns):
        replies = real(*arguments, **columns)
        if next(calls) == 1:
            raise TimedOut("no reply", outcome_unknown=True)
        return replies

    monkeypatch.setattr(writing, "execute", lose_second_reply)
    assert invoke("main", *restore, ZKV_MANAGER=cluster.manager).exit_code != 0
    assert kv.keys() == [kv.queue("jobs").key]
    command(cluster, *restore)
    assert drain(kv, "jobs") == values


@pytest.mark.parametrize(
    "option", ["--queue=jobs", "--key={collection}", "--key=zkv:queue:jobs:job:{id}", "--prefix=zkv:queue:jobs:job:"]
)
def test_partial_load_converts_the_selected_job_with_its_value(cluster, kv, tmp_path, option):
    job_id = put_job(kv, "jobs", LONG)
    put_job(kv, "jobs:other", LONG)
    command(cluster, "admin", "dump", str(tmp_path / "copy"))
    kv._flush_all()
    command(cluster, "admin", "load", str(tmp_path / "copy"), option.format(collection=kv.queue("jobs").key, id=job_id))
    assert (drain(kv, "jobs"), kv.keys()) == ([LONG], [])


@pytest.mark.extended
def test_user_with_one_namespace_loads_converted_jobs(cluster, kv, tmp_path):
    ids = put_each_state(kv)
    command(cluster, "admin", "dump", str(tmp_path / "copy"))
    with LocalCluster(1, 1, shards=4, secure=True, **STEADY) as target:
        secret = target.add_user("shop", write="shop")
        command(target, "admin", "load", str(tmp_path / "copy"), "--into=shop", ZKV_SECRET_FILE=secret)
        with target.client(namespace="shop", secret=secret) as shop:
            check_each_state(shop, ids)


def test_resharding_dumps_converted_jobs(cluster, kv, tmp_path):
    ids = put_each_state(kv)
    assert command(cluster, "admin", "reshard", "dump", str(tmp_path / "new"), "--shards=8")["keys"] == 1
    check_each_state(kv, ids)
