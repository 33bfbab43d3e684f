"""The workers of task queues take and finish jobs although a node, a namespace or a disk is full."""

from contextlib import closing, suppress
from itertools import count

import dramatiq
import pytest
import redis
import rq
from dramatiq.brokers.redis import RedisBroker
from huey import RedisHuey
from kombu import Connection

from tests.process.disks.support import MIB, PROBES
from tests.process.gateway.full_memory import WAYS, fill, memory
from tests.process.support import WAIT_S, eventually
from tests.support.gateway import OK, RawClient, gateway_in_thread
from zkv.gateway import limits

pytestmark = pytest.mark.process
JOBS = 3
TEXT = "x" * 300


class Site:
    """A gateway whose database has several shards, and little memory or a small disk."""

    def __init__(self, ask, client, url, disk):
        self.ask, self.client, self.url, self.disk = ask, client, url, disk

    def fill(self, free_bytes=50 * MIB):
        if self.disk:
            self.disk.leave(free_bytes)
            eventually(lambda: all(self.ask("set", key, "") != OK for key in PROBES), "the nodes see the full disk")
            return
        fill(self.ask, [30_000, 4000, 500, 1])


@pytest.fixture(params=["quota", "node", "disk"])
def site(request, steady_cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    monkeypatch.setattr(limits, "USAGE_WAIT_S", 20.0)
    disk = request.getfixturevalue("mount")(300) if request.param == "disk" else None
    options = {"data_dir": disk.path / "data", "run_dir": tmp_path / "run", "secure": False} if disk else {}
    cluster = steady_cluster(2, 1, shards=8, memory_limit_bytes=MIB if request.param == "node" else 0, **options)
    if request.param == "quota":
        cluster.set_namespace("redis", quota=2**19, eviction="none")
    with gateway_in_thread(cluster.manager) as gateway, RawClient(gateway.port) as ask:
        url = f"redis://127.0.0.1:{gateway.port}/0"
        eventually(lambda: disk or memory(ask, "maxmemory"), "the nodes know the limit")
        with redis.Redis.from_url(url) as client:
            yield Site(ask, client, url, disk)
    cluster.close()  # before its disk is unmounted


def test_kombu_records_restores_and_acknowledges_popped_tasks(site):
    with Connection(site.url) as connection, closing(connection.SimpleQueue("celery")) as queue:
        for number in range(JOBS):
            queue.put([number, TEXT])
        site.fill()
        queue.get(timeout=WAIT_S).requeue()
        received = []
        for _ in range(JOBS):
            site.fill()
            message = queue.get(timeout=WAIT_S)
            received.append(message.payload[0])
            message.ack()
    assert sorted(received) == list(range(JOBS))


@pytest.mark.every_commit
@pytest.mark.parametrize("free_bytes", [50 * MIB, 0])
@pytest.mark.parametrize("site", ["disk"], indirect=True)
def test_each_task_stays_in_its_queue_or_is_recorded_until_the_disk_refuses_pops(site, free_bytes):
    """The commands are those of kombu. The tasks are so large that they outgrow the room on a disk without space."""
    tasks = 16
    for number in range(tasks):
        site.client.lpush("celery", f"{number:300000}")
    site.fill(free_bytes)
    for tag in range(tasks):
        try:
            _, task = site.client.brpop("celery", timeout=WAIT_S)
        except redis.ResponseError:
            break
        site.client.pipeline().zadd("unacked_index", {tag: 1}).hset("unacked", tag, task).execute()
    recorded = site.client.hlen("unacked")
    assert recorded + site.client.llen("celery") == tasks
    assert recorded == tasks if free_bytes else recorded > 0


def test_workers_exchange_control_messages(site):
    with site.client.pubsub(ignore_subscribe_messages=True) as subscriber:
        site.fill()
        subscriber.subscribe("celery.pidbox")
        eventually(lambda: site.client.publish("celery.pidbox", TEXT), "the subscriber is counted")
        eventually(lambda: subscriber.get_message(timeout=0.1), "the message arrives")


def test_rq_starts_and_finishes_its_jobs_but_adds_none(site):
    queue = rq.Queue("jobs", connection=site.client)
    jobs = [queue.enqueue(len, TEXT) for _ in range(JOBS)]
    site.fill()
    with pytest.raises(redis.ResponseError):
        queue.enqueue(len, TEXT)
    worker = rq.SimpleWorker([queue], connection=site.client)
    worker._install_signal_handlers = lambda: None
    worker.work(burst=True)
    assert [job.return_value(refresh=True) for job in jobs] == [len(TEXT)] * JOBS


def test_dramatiq_fetches_and_acknowledges_its_jobs_but_adds_none(site):
    broker = RedisBroker(client=site.client, middleware=[], maintenance_chance=0)
    actor = dramatiq.actor(len, broker=broker)
    for _ in range(JOBS):
        actor.send(TEXT)
    site.fill()
    with pytest.raises(redis.ResponseError):
        actor.send(TEXT)
    consumer = broker.consume("default")
    for _ in range(JOBS):
        site.fill()
        consumer.ack(next(consumer))
    assert site.client.exists("dramatiq:default", "dramatiq:default.msgs") == 0


def test_huey_schedules_a_popped_task_that_is_not_due(site):
    huey = RedisHuey("shop", connection_pool=site.client.connection_pool)
    huey.task(name="length")(len).schedule((TEXT,), delay=3600)
    task = huey.dequeue()
    site.fill()
    huey.execute(task)
    assert huey.scheduled_count() == 1


def test_keys_of_workers_exceed_the_limit_in_every_way_but_only_up_to_a_bound(site):
    site.fill()
    for way, wrap in WAYS.items():
        assert "OOM" not in repr(site.ask.pipeline(wrap(["set", f"arq:in-progress:{way}", TEXT])))
    reading = [["multi"], ["hlen", "unacked"], *(["set", f"new{number}", TEXT] for number in range(8)), ["exec"]]
    assert "OOM" in repr(site.ask.pipeline(reading)[-1])
    site.fill(0)
    result = TEXT * (1000 if site.disk else 10)
    with suppress(redis.ResponseError):
        for number in count():
            site.client.pipeline().set(f"rq:job:{number}", result).zadd("rq:wip:jobs", {number: 1}).execute()
            assert number < 100
    assert number > 0
