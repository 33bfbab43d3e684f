"""A failover is invisible to subscribers, scans, scripts, EXEC and RQ. Other files cover plain writes and waits."""

import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from redis import Redis

from tests.process.support import WAIT_S, eventually
from tests.support.gateway import OK, RawClient
from tests.support.processes import Children
from zkv.gateway.pubsub.subscriptions import MESSAGES

pytestmark = pytest.mark.process
KEYS = [b"key%d" % number for number in range(8)]
SCRIPT = """
local numbers = {}
for index, key in ipairs(KEYS) do numbers[index] = redis.call('incr', key) end
redis.call('publish', 'news', numbers[1])
return numbers
"""


@pytest.fixture
def cluster(steady_cluster):
    return steady_cluster(3, 2, shards=8)


def rounds_during_failover(cluster, node):
    """Yield 1, 2, … from before a node is killed until some rounds after it has gone."""
    with ThreadPoolExecutor(1) as pool:
        numbers = count(1)
        yield next(numbers)
        killing = pool.submit(cluster.kill, node)
        while not killing.done():
            yield next(numbers)
        killing.result()
        for _ in range(5):
            yield next(numbers)


def messages_until_unsubscribe(subscriber):
    subscriber.send("unsubscribe")
    messages = []
    while (reply := subscriber.read())[0] != b"unsubscribe":
        messages.append(reply[-1])
    return messages


def test_subscribers_get_each_message_once_and_in_order(cluster, gateway, ask, other, kv):
    published = []
    with RawClient(gateway.port) as subscriber, RawClient(gateway.port) as visitor:
        for client in (subscriber, other):
            client("subscribe", "news")
        for number in rounds_during_failover(cluster, kv.locate(MESSAGES)):
            published += (messages := [b"%d.%d" % (number, part) for part in range(6)])
            assert ask("publish", "news", messages[0]) == 1
            assert visitor("subscribe", "news") == [b"subscribe", b"news", 1]
            assert ask.pipeline([["publish", "news", message] for message in messages[1:]]) == [2] * 5
            assert messages_until_unsubscribe(visitor) == messages[1:]
        assert messages_until_unsubscribe(subscriber) == messages_until_unsubscribe(other) == published


def test_scans_that_span_a_failover_return_each_name_once(cluster, ask, other, kv):
    names = sorted([*(b"%d" % number for number in range(300)), *(b"\xff%d" % number for number in range(30))])
    members = [b"%04d" % number for number in range(2500)]
    assert ask.pipeline([["set", name, 1] for name in names]) == [OK] * len(names)
    kv.sorted_set("ranks").update(dict.fromkeys(map(bytes.decode, members), 0))
    names = sorted([*names, b"ranks"])

    def pages(request, expected, step):
        """Scan again and again, through both gateways in turn. Yield after each page whether it was the last."""
        cursor, found = b"0", []
        for turn in count():
            cursor, page = (ask, other)[turn % 2](*request, cursor, "count", 10)
            found += page[::step]
            if cursor == b"0":
                assert sorted(found) == expected
                found = []
            yield cursor == b"0"

    scans = [pages(["scan"], names, 1), pages(["zscan", "ranks"], members, 2)]
    for _ in rounds_during_failover(cluster, kv.locate("ranks")):
        for scan in scans:
            next(scan)
    assert all(any(scan) for scan in scans)
    assert (sorted(ask("keys", "*")), other("dbsize")) == (names, len(names))


def test_each_script_takes_effect_and_publishes_once(cluster, gateway, ask, other, kv):
    digest, results = ask("script", "load", SCRIPT), []
    with RawClient(gateway.port) as subscriber:
        subscriber("subscribe", "news")
        for _ in rounds_during_failover(cluster, kv.locate(KEYS[0].decode())):
            for client in (ask, other):
                client.send("evalsha", digest, len(KEYS), *KEYS)
            results += sorted([ask.read(), other.read()])
        numbers = range(1, len(results) + 1)
        assert results == [[number] * len(KEYS) for number in numbers]
        assert messages_until_unsubscribe(subscriber) == [b"%d" % number for number in numbers]
    assert ask("mget", *KEYS) == [b"%d" % len(results)] * len(KEYS)


@pytest.mark.essential
def test_each_exec_that_pops_and_then_uses_the_key_takes_effect_once(cluster, ask, kv):
    ask("rpush", "counter", 0)
    for number in rounds_during_failover(cluster, kv.locate("counter")):
        requests = [["multi"], ["lpop", "counter"], ["rpush", "counter", number], ["incr", "rounds"], ["exec"]]
        assert ask.pipeline(requests)[-1] == [b"%d" % (number - 1), 1, number]


def test_rq_worker_runs_each_job_once(cluster, gateway, kv, tmp_path):
    rq = pytest.importorskip("rq")
    url = f"redis://127.0.0.1:{gateway.port}?socket_timeout={4 * WAIT_S}"
    command = [sys.executable, "-m", "rq.cli", "worker", "--url", url, "--worker-class", "rq.SimpleWorker"]
    with Redis.from_url(url) as redis, Children() as children:
        queue = rq.Queue(connection=redis)
        worker = children.start("worker", command)
        jobs = []
        for number in rounds_during_failover(cluster, kv.locate(queue.key)):
            directories = [str(tmp_path / f"{number}.{part}") for part in range(3)]
            jobs += [queue.enqueue("os.mkdir", directory) for directory in directories]  # a second run would fail
            eventually(lambda: queue.count < 3, "the worker takes a job")
        eventually(lambda: queue.finished_job_registry.count == len(jobs), "all jobs have finished")
        assert [len(job.results()) for job in jobs] == [1] * len(jobs)
        assert queue.failed_job_registry.count == 0
        assert worker.poll() is None
