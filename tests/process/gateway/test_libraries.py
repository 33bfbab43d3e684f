"""Libraries that were written for Redis work unchanged with the gateway.

The programs in programs/ know only REDIS_URL, and pass with Redis too.
"""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import limits
import pytest
import redis.asyncio

from tests.process.support import WAIT_S, environment
from tests.support.processes import Children
from tests.support.services import missing

pytestmark = pytest.mark.process
PROGRAMS = Path(__file__).parent / "programs"
WORKERS = {
    "rq_jobs": "rq.cli worker --with-scheduler",
    "huey_tasks": "huey.bin.huey_consumer huey_tasks.huey --workers 2",
    "dramatiq_actors": "dramatiq dramatiq_actors --processes 1 --threads 2 --worker-shutdown-timeout 100",
    "django_site": None,
    "faststream_events": None,
    "taskiq_tasks": "taskiq worker taskiq_tasks:broker --workers 2",
}


@pytest.fixture
def url(gateway):
    return f"redis://127.0.0.1:{gateway.port}/1"


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def options(request):
    return {"protocol": request.param, "decode_responses": True, "socket_timeout": WAIT_S}


@pytest.fixture
def client(url, options):
    with redis.Redis.from_url(url, client_name="tests", **options) as client:
        yield client


def run_with_worker(url, program):
    python = ["env", f"REDIS_URL={url}", f"RQ_REDIS_URL={url}", f"PYTHONPATH={PROGRAMS}", sys.executable, "-m"]
    with Children() as children:
        if worker := WORKERS[program]:
            children.start("worker", [*python, *worker.split()])
        done = subprocess.run([*python, program], env=environment(), capture_output=True, text=True, timeout=4 * WAIT_S)
        assert done.returncode == 0, (done.stderr, [log.read_text() for log in children.directory.glob("*.log")])


@pytest.mark.parametrize("program", WORKERS)
def test_program_runs_with_its_worker(url, program):
    run_with_worker(url, program)


@pytest.mark.slow
@pytest.mark.parametrize("program", WORKERS)
def test_program_runs_on_redis_too(redis_port, program):
    with redis.Redis("127.0.0.1", redis_port) as client:
        client.flushall()
    run_with_worker(f"redis://127.0.0.1:{redis_port}/1", program)


@pytest.mark.parametrize("transaction", [False, True])
def test_redis_py_pipeline_returns_each_result_and_error(client, transaction):
    pipeline = client.pipeline(transaction)
    pipeline.set("text", "é", ex=600).hset("hash", mapping={"a": 1}).zadd("scores", {"a": 1.5}).lpush("text", 1)
    pipeline.mget("text", "missing").hgetall("hash").zscore("scores", "a")
    results = pipeline.execute(raise_on_error=False)
    assert "WRONGTYPE" in str(results.pop(3))
    assert results == [True, 1, 1, ["é", None], {"a": "1"}, 1.5]
    assert sorted(client.scan_iter()) == ["hash", "scores", "text"]


def test_redis_py_watch_and_lock_lose_no_increment(client):
    def increment_watched(pipeline):
        count = int(pipeline.get("watched") or 0)
        pipeline.multi()
        pipeline.set("watched", count + 1)

    def increment(_):
        client.transaction(increment_watched, "watched")
        with client.lock("lock", timeout=600, sleep=0.01) as lock:
            lock.extend(60)
            client.set("locked", int(client.get("locked") or 0) + 1)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(increment, range(12)))
    assert client.mget("watched", "locked", "lock") == ["12", "12", None]


def test_redis_py_subscriber_receives_by_name_and_by_pattern(client):
    with client.pubsub() as subscriber:
        subscriber.subscribe("news")
        subscriber.psubscribe("sport.*")
        messages = subscriber.listen()
        assert [next(messages)["type"] for _ in range(2)] == ["subscribe", "psubscribe"]
        for channel in ("news", "weather", "sport.chess"):
            client.publish(channel, channel.upper())
        assert [next(messages)["data"] for _ in range(2)] == ["NEWS", "SPORT.CHESS"]


def test_redis_py_works_with_asyncio(url, options):
    async def main():
        async with redis.asyncio.Redis.from_url(url, **options) as client, client.pubsub() as subscriber:
            await subscriber.subscribe("news")
            assert (await subscriber.get_message(timeout=WAIT_S))["type"] == "subscribe"
            popping = asyncio.create_task(client.blpop(["urgent", "jobs"]))
            async with client.lock("lock", timeout=600), client.pipeline() as pipeline:
                await pipeline.watch("count")
                await client.incr("count")
                pipeline.multi()
                with pytest.raises(redis.WatchError):
                    await pipeline.set("count", 0).execute()
                await pipeline.incr("count").rpush("jobs", "job").publish("news", "queued").execute()
            assert list(await popping) == ["jobs", "job"]
            assert (await subscriber.get_message(timeout=WAIT_S))["data"] == "queued"
            assert await client.mget("count", "lock") == ["2", None]

    asyncio.run(main())


@pytest.mark.parametrize("strategy", limits.strategies.STRATEGIES)
def test_limits_refuses_hits_beyond_the_limit(url, strategy):
    storage = limits.storage.storage_from_string(url)
    limiter, limit = limits.strategies.STRATEGIES[strategy](storage), limits.parse("3/year")
    with storage.get_connection():
        assert [limiter.hit(limit, "ann") for _ in range(4)] == [True, True, True, False]
        assert [limiter.get_window_stats(limit, user).remaining for user in ("ann", "bob")] == [0, 3]
        storage.reset()
        assert limiter.hit(limit, "ann")


def test_redis_cli_runs_commands_loads_and_scans(url):
    if lack := missing("redis-server"):  # its package brings redis-cli
        pytest.skip(lack)

    def output(*arguments, typed=""):
        command = ["redis-cli", "-u", url, *arguments]
        return subprocess.run(command, input=typed, capture_output=True, text=True, timeout=WAIT_S, check=True).stdout

    assert output(typed='SET a "b c"\nMULTI\nGET a\nEXEC\n').splitlines() == ["OK", "OK", "QUEUED", "b c"]
    assert "errors: 0, replies: 2" in output("--pipe", typed="HSET hash a 1\r\nRPUSH list a b\r\n")
    assert output("-3", "--json", "HGETALL", "hash") == '{"a":"1"}\n'
    assert sorted(output("--scan").split()) == ["a", "hash", "list"]
    assert "1 lists with 2 items" in output("--bigkeys")
