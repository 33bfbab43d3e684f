"""An error names the one limit that a call has exceeded, and the place of a value that cannot be stored."""

from dataclasses import dataclass

import pytest

from zkv import LocalCluster, TooLarge, UsageError

pytestmark = pytest.mark.every_commit

KEY, VALUE, MEMBER, NUMBER = LIMITS = ("--key-limit-bytes", "--value-limit-bytes", "64KiB", "64 bits")
LARGE = bytes(200_000)
NAME = "k" * 300


def in_pipeline(kv, **options):
    with kv.pipeline(**options) as pipeline:
        pipeline.hash("hash").put("field", LARGE)


def overflow(kv):
    kv.put("sum", 2**64 - 1)
    kv.incr("sum")


CALLS = {
    "put": (VALUE, lambda kv: kv.put("key", LARGE)),
    "value beyond any limit": (VALUE, lambda kv: kv.put("key", bytes(65 * 2**20))),
    "append": (VALUE, lambda kv: kv.append("key", LARGE)),
    "job": (VALUE, lambda kv: kv.queue("jobs").put({"file": LARGE})),
    "job in a transaction": (VALUE, lambda kv: kv.transact(lambda tx: tx.queue("jobs").put(LARGE))),
    "entry": (VALUE, lambda kv: kv.stream("log").add(LARGE)),
    "item": (VALUE, lambda kv: kv.deque("deque").append(LARGE)),
    "pipeline": (VALUE, in_pipeline),
    "atomic pipeline": (VALUE, lambda kv: in_pipeline(kv, atomic=True)),
    "member": (MEMBER, lambda kv: kv.set("set").add(LARGE)),
    "field": (MEMBER, lambda kv: kv.hash("hash").put("f" * 70_000, 1)),
    "key": (KEY, lambda kv: kv.put(NAME, 1)),
    "key beyond any limit": (KEY, lambda kv: kv.get("k" * 70_000)),
    "tuple beyond any limit": (KEY, lambda kv: kv.get(("k" * 70_000, 1))),
    "lock": (KEY, lambda kv: kv.lock(NAME).acquire()),
    "stream": (KEY, lambda kv: kv.stream(NAME).add(1)),
    "queue": (KEY, lambda kv: kv.queue(NAME[:255]).put(1)),
    "sum": (NUMBER, overflow),
    "sum in a transaction": (NUMBER, lambda kv: kv.transact(overflow)),
}


@pytest.fixture(scope="module")
def cluster(nothing_is_left):
    with LocalCluster(1, shards=4, key_limit_bytes=256, value_limit_bytes=100_000) as cluster:
        yield cluster


@pytest.mark.parametrize("namespace", [None, "shop"])
@pytest.mark.parametrize("name", CALLS)
def test_error_names_only_the_limit_that_applies(cluster, name, namespace):
    expected, call = CALLS[name]
    with cluster.client(namespace=namespace, timeout_s=30) as kv, pytest.raises(TooLarge) as raised:
        call(kv)
    assert [limit for limit in LIMITS if limit in str(raised.value)] == [expected]


@dataclass
class Order:
    lines: list


def test_error_names_the_place_of_an_unsupported_value(setup_client):
    with pytest.raises(UsageError) as raised:
        setup_client.put("key", {"orders": [Order([]), Order([{"price": object()}])]})
    assert "value['orders'][1].lines[0]['price']" in str(raised.value)


def test_error_for_a_coroutine_suggests_await(setup_client):
    async def fetch():
        return 1

    coroutine = fetch()
    with pytest.raises(UsageError, match="await"):
        setup_client.put("key", [coroutine])
    coroutine.close()
