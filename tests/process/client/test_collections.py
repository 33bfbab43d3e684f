"""Hashes, deques and sorted sets on a real cluster. `test_collection_models` compares them with their models."""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.process.support import BRIEFLY_STEADY, eventually
from zkv import AsyncClient, CollectionInfo, LocalCluster, OutOfMemory, TooLarge, UsageError, WrongType
from zkv.core.limits import TRANSACTION_BYTES
from zkv.core.protocol.collections import MAX_ITEMS

pytestmark = [pytest.mark.process, pytest.mark.essential]


@pytest.fixture
def kv(cluster):
    with cluster.client(namespace="game", timeout_s=30) as client:
        yield client
        client.flush("")


def test_large_collections_are_written_and_read_in_parts(kv):
    numbers = range(2 * MAX_ITEMS + 5)
    fields, items, scores = kv.hash("h"), kv.deque("d"), kv.sorted_set("s")
    fields.update(zip(numbers, numbers, strict=True))
    items.extend([*numbers, *[bytes(600_000)] * 4])
    scores.update({f"m{number}": number for number in numbers})
    assert (fields.copy(), list(fields)) == (dict(zip(numbers, numbers, strict=True)), [*numbers])
    assert list(items) == items[::-1][::-1] == [*numbers, *[bytes(600_000)] * 4]
    assert [score for _, score in scores.range_by_rank(1, -1, reverse=True)] == [*numbers][-2:0:-1]
    assert (len(list(scores)), scores.remove_by_rank(1, -1), list(scores)) == (
        len(numbers),
        len(numbers) - 2,
        ["m0", "m8196"],
    )


def test_collection_is_one_key_for_expiry_scans_and_watches(kv):
    with kv.watch("") as events:
        kv.hash("h").update(a=1, b=2)
        kv.touch("h", 60)
        assert (kv.hash("h").incr("a"), 0 < kv.ttl("h") <= 60) == (2, True)
        assert [entry[:2] for entry in kv.scan()] == [("h", CollectionInfo("hash", 2))]
        kv.touch("h", 0.01)
        seen = [next(events) for _ in range(5)]
    assert [event.value for event in seen] == [CollectionInfo("hash", 2)] * 4 + [None]
    kv.hash("h")["c"] = 3
    assert (kv.hash("h").copy(), kv.ttl("h"), bool(kv.delete("h")), len(kv.hash("h"))) == ({"c": 3}, math.inf, True, 0)


def test_operations_of_another_kind_are_refused(kv):
    kv.put("value", 1), kv.hash("h").update(text="a")
    for call in (
        lambda: kv.get("h"),
        lambda: kv.incr("h"),
        lambda: kv.getset("h", 1),
        lambda: kv.deque("h").append(1),
        lambda: kv.hash("h").incr("text"),
        lambda: kv.hash("value").clear(),
        lambda: kv.transact(lambda tx: (tx.put("value", 2), tx.deque("h").append(1))),
    ):
        with pytest.raises(WrongType):
            call()
    assert (kv.get("value"), kv.hash("h")) == (1, {"text": "a"})


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda kv: kv.hash("c").update({"a": 1, None: 1}), UsageError),
        (lambda kv: kv.hash("c").update(5), UsageError),
        (lambda kv: kv.hash("c").update({"a": 1, "f" * 70_000: 1}), TooLarge),
        (lambda kv: kv.sorted_set("c").add("a", math.nan), UsageError),
        (lambda kv: kv.sorted_set("c").add("a", "1"), UsageError),
        (lambda kv: kv.sorted_set("c").top(-1), UsageError),
        (lambda kv: kv.deque("c", maxlen=-1), UsageError),
        (lambda kv: kv.deque("c")["a"], UsageError),
        (lambda kv: kv.deque("c").pop(timeout_s=-1), UsageError),
        (lambda kv: kv.transact(lambda tx: tx.deque("c").pop(timeout_s=5)), UsageError),
    ],
)
def test_invalid_call_changes_nothing(kv, call, error):
    with pytest.raises(error):
        call(kv)
    assert not kv.exists("c")


def test_concurrent_transactions_move_each_item_once(kv):
    kv.deque("source").extend(range(60))

    def move(tx):
        item = tx.deque("source").popleft()
        tx.sorted_set("target").add(item, item)
        tx.hash("totals").incr("sum", item)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda _: kv.transact(move), range(60)))
    assert (list(kv.sorted_set("target")), kv.hash("totals")["sum"], kv.exists("source")) == ([*range(60)], 1770, False)


def test_blocking_pops_receive_each_item_once(cluster, kv):
    async def main():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            items = client.deque("d")
            pops = [asyncio.ensure_future(items.popleft(timeout_s=None)) for _ in range(20)]
            await asyncio.sleep(0.1)
            await items.extend(range(15))
            for number in range(15, 22):
                await items.append(number)
            return sorted([*await asyncio.gather(*pops), *[item async for item in items]])

    assert asyncio.run(main()) == [*range(22)]


def entries(cluster):
    return sum(node["keys"] for node in cluster.health()["nodes"] if node["state"] == "up")


@pytest.mark.extended
def test_members_survive_failover_and_restart_and_leave_no_garbage(tmp_path):
    with (
        LocalCluster(2, 2, shards=2, data_dir=tmp_path, tombstone_ms=100, **BRIEFLY_STEADY) as cluster,
        cluster.client(timeout_s=30) as kv,
    ):
        for name in ("kept", "replaced"):
            kv.sorted_set(name).update({number: number for number in range(3000)})
        with ThreadPoolExecutor(1) as pool:
            popped = pool.submit(kv.deque("d").pop, timeout_s=60)
            time.sleep(0.1)
            kv.put("replaced", 1)
            cluster.kill(kv.locate("d"))
            kv.deque("d").append("item")
            assert popped.result() == "item"
    with LocalCluster(data_dir=tmp_path) as cluster, cluster.client(timeout_s=30) as kv:
        assert kv.sorted_set("kept").top(1) == [(2999, 2999)]
        kv.mdelete(["kept", "replaced"])
        eventually(lambda: entries(cluster) == 0, "all members are collected")


@pytest.mark.extended
@pytest.mark.parametrize("policy", [{"eviction": "none"}, {"eviction": "lru"}, {"overflow": "disk"}], ids=str)
def test_collections_obey_the_memory_limit(tmp_path, policy):
    fields = dict.fromkeys(range(10), bytes(4000))
    with LocalCluster(1, shards=2, data_dir=tmp_path, memory_limit="1MiB", **policy) as cluster:
        kv, stored = cluster.client(timeout_s=30), 0
        with kv:
            try:
                for stored in range(1, 61):
                    kv.hash(f"h{stored}").update(fields)
            except OutOfMemory:
                stored -= 1
            found = [kv.hash(name).copy() for name in kv.keys()]  # noqa: SIM118
    assert found == [fields] * len(found)
    assert (stored == 60, len(found) == stored) == (policy != {"eviction": "none"}, policy != {"eviction": "lru"})


def test_cancelled_pops_lose_no_item(cluster, kv):
    async def main():
        async with AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=30) as client:
            await client.deque("d").extend(range(5))
            for _ in range(5):
                pop = asyncio.ensure_future(client.deque("d").popleft())
                await asyncio.sleep(0)
                pop.cancel()
                await asyncio.wait([pop])
            return await client.deque("d")[:]

    assert asyncio.run(main()) == [*range(5)]


def test_popped_item_that_cannot_be_decoded_is_reported_as_removed(cluster, kv):
    kv.deque("d").append(1)
    with cluster.client(namespace=kv.namespace, raw=True) as raw, pytest.raises(WrongType) as raised:
        raw.deque("d").pop()
    assert (raised.value.outcome_unknown, raised.value.former is not None, kv.exists("d")) == (True, True, False)


def test_transaction_that_catches_the_error_of_a_partly_buffered_call_does_not_commit(kv):
    def extend(tx):
        with pytest.raises(TooLarge):
            tx.deque("d").extend([bytes(500_000)] * (TRANSACTION_BYTES // 500_000 + 1))

    with pytest.raises(TooLarge) as raised:
        kv.transact(extend)
    assert (raised.value.outcome_unknown, kv.exists("d")) == (False, False)


@pytest.mark.lowest("numpy")
def test_numpy_numbers_work_as_members_and_scores(kv):
    numpy = pytest.importorskip("numpy")
    kv.sorted_set("s").update({numpy.int64(7): numpy.int32(2), "a": numpy.float32(0.5)})
    assert kv.sorted_set("s").top(2) == [(7, 2), ("a", 0.5)]
