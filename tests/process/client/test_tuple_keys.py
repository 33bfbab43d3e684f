"""Tuple keys work in every operation, with and without a namespace, and are never shown in their stored form."""

import json
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest

from zkv import Map, TimedOut, TooLarge, UsageError, WrongType
from zkv.core.namespaces import MARKER
from zkv.core.settings import MAX_KEY_BYTES

pytestmark = pytest.mark.process

KEYS = [("a",), ("a", 1), ("a", 1, "x"), ("a", -1.5), ("a", b"\0"), ("ab", 1), (b"a", 1), ("", 2**64 - 1), ("\0", inf)]


@pytest.fixture(params=[None, "shop"])
def kv(request, front_end, cluster, setup_client):
    """The client under test. Another namespace has the same keys, which must stay as they are."""
    setup_client._flush_all()
    others = [cluster.client(namespace=name) for name in {None, "shop", "shop.blog"} - {request.param}]
    for other in others:
        other.mput(dict.fromkeys(KEYS, "other"))
    with front_end.open(cluster.manager, namespace=request.param, timeout_s=30) as client:
        yield client
    for other in others:
        with other:
            assert other.mget(KEYS) == ["other"] * len(KEYS)


@pytest.fixture
def twin(kv, cluster):
    """A blocking client in the namespace of `kv`."""
    with cluster.client(namespace=kv.namespace, timeout_s=30) as client:
        yield client


def test_operations_on_one_key(kv):
    key = ("events", 1)
    put = kv.put(key, 1, ttl_s=600)
    assert kv.entry(key) == (key, 1, put.version, put.server)
    assert kv.locate(key) == kv.locate("events") == put.server
    assert (kv.get(("events", 1.0)), kv.exists("events"), kv.exists(("events",))) == (1, False, False)
    assert (kv.incr(key), kv.update(key, lambda value: value * 5), 0 < kv.ttl(key) <= 600) == (2, 10, True)
    kv.persist(key)
    assert kv.ttl(key) == inf
    assert (kv.getset(key, "a"), kv.append(key, "b"), kv.cas(key, "c", version=put.version)) == (10, 2, None)
    assert (kv.delete(key).existed, kv.get(key)) == (True, None)


def test_batches_and_pipelines_mix_key_types(kv):
    keys = [*KEYS, "a", b"a"]
    kv.mput({key: number for number, key in enumerate(keys)})
    assert kv.mget(keys) == list(range(len(keys)))
    with kv.pipeline() as pipeline:
        for key in keys:
            pipeline.entry(key)
    assert [entry.key for entry in pipeline.results] == keys
    assert all(kv.mdelete(keys))


@pytest.mark.parametrize("prefix", [(), ("a",), ("a", 1), (b"a",), ("",), ("none",)])
def test_prefix_selects_whole_elements_in_the_namespace(kv, prefix):
    kv.mput(dict.fromkeys([*KEYS, "a", b"a"], 1))
    selected = {key for key in KEYS if key[: len(prefix)] == prefix}
    assert set(kv.keys(prefix)) == {entry.key for entry in kv.scan(prefix)} == selected
    assert (kv.keys(), kv.keys(b"")) == (["a"], [b"a"])
    assert kv.count(prefix) == kv.flush(prefix) == len(selected)
    assert set(kv.keys(())) == set(KEYS) - selected


def test_large_partition_is_scanned_in_pages(cluster, setup_client):
    setup_client._flush_all()
    sizes = {"big": 10_000, b"big": 2500}
    items = {(partition, number): number for partition, size in sizes.items() for number in range(size)}
    with cluster.client(namespace="shop", timeout_s=30) as kv:
        kv.mput(items)
        assert {entry.key: entry.value for entry in kv.scan(())} == items
        assert kv.count(("big",)) == 10_000
    assert setup_client._count_all() == setup_client._flush_all() == len(items)


def test_scan_of_a_partition_makes_one_request(kv, cluster):
    reports = []
    with cluster.client(namespace=kv.namespace, on_call=reports.append) as client:
        client.put(("a", 1), 1)
        reports.clear()
        assert client.keys(("a",)) == [("a", 1)]
    assert sum(report.keys for report in reports) == 1


@pytest.mark.parametrize("prefix", [(), ("a",), ("a", 1)])
def test_watch_resumes_and_stays_in_its_namespace(kv, cluster, prefix):
    selected = {key for key in KEYS if key[: len(prefix)] == prefix}
    with kv.watch(prefix) as events, cluster.client(namespace="shop.blog") as other:
        other.mput(dict.fromkeys(KEYS, "other"))
        kv.mput(dict.fromkeys([*KEYS, "a", b"a"], 1))
        assert {events.poll(30)[:3] for _ in selected} == {("put", key, 1) for key in selected}
        assert events.prefix == prefix
        position = json.loads(json.dumps(events.position))
    kv.delete(("a", 1))
    with kv.watch(prefix, since=position) as events:
        assert events.poll(30)[:2] == ("delete", ("a", 1))
        assert events.poll(0.05) is None


def test_position_of_a_partition_is_refused_for_a_wider_watch(twin):
    with twin.watch(("a",)) as events, pytest.raises(UsageError):
        twin.watch((), since=events.position)


def test_wait_sees_keys_of_all_types_in_one_shard(kv, twin):
    keys = [("a", 1), ("a", 2), (b"a", 1), b"a", "a"]
    kv.exists(keys[0])  # connect first: the short timeout is not meant to include the handshake
    with pytest.raises(TimedOut, match=r"\('a', 1\)"):
        kv.wait(keys, timeout_s=0.05)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(twin.wait, keys)
        for key in reversed(keys):
            with pytest.raises(TimeoutError):
                waiting.result(0.03)
            kv.put(key, 1)
        waiting.result()
    kv.wait(("a", b"a"))  # a tuple is a sequence of keys


def test_map_with_a_tuple_prefix(twin):
    scores = Map(twin, ("a",))
    scores.update({(1, "x"): 1, (2,): 2})
    assert (dict(scores), dict(scores.items())) == ({(1, "x"): 1, (2,): 2},) * 2
    assert (scores.pop((2,)), (1, "x") in scores, "x" in scores, len(scores)) == (2, True, False, 1)
    with pytest.raises(UsageError):
        scores["x"]


def test_invalid_keys_are_refused(kv):
    invalid = [(), (1,), ("a", None), ("a", True), ("a", ("b",)), ("a", float("nan")), ("a", 2**64), ("a", "\ud800")]
    for key in (*invalid, ("a",) * 33, (MARKER + "shop:a", 1)):
        with pytest.raises(UsageError):
            kv.put(key, 1)
        with pytest.raises(UsageError):
            kv.mget(["a", key])
    for call in kv.mget, kv.wait:
        with pytest.raises(UsageError, match=r"\[\('a', 1\)\]"):
            call(("a", 1))


def test_errors_show_the_tuple(kv):
    kv.put(("a", 1), "text")
    with pytest.raises(WrongType, match=r"\('a', 1\)"):
        kv.incr(("a", 1))
    for length in 4096, MAX_KEY_BYTES - 20, MAX_KEY_BYTES:
        key = ("a", "x" * length)
        with pytest.raises(TooLarge, match=r"\('a', 'xx"):
            kv.mput({key: 1})
        with pytest.raises(TooLarge, match=r"\('a', 'xx"):
            kv.update(key, str)


def test_range_returns_the_tuples_of_the_namespace_in_order(kv):
    kv.mput(dict.fromkeys(KEYS, 1))
    expected = [("a",), ("a", b"\0"), ("a", -1.5), ("a", 1), ("a", 1, "x")]
    assert [entry[:2] for entry in kv.range(("a",))] == [(key, 1) for key in expected]
