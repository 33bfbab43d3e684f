"""Versions of keys of any kind, the atomic pipelines that expect them, and transactions that see their results."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from zkv import ConditionFailed, UsageError, WrongType

pytestmark = pytest.mark.process


@pytest.fixture(params=[None, "shop"])
def kv(cluster, request):
    with cluster.client(timeout_s=60, namespace=request.param) as client:
        client.mdelete([*client.keys(), *client.keys(())])
        yield client


def commits(kv, *expected):
    """Return whether a batch with these (key, version) pairs has taken effect."""
    before = kv.get("commits", 0)
    pipeline = kv.pipeline(atomic=True, return_exceptions=True)
    pipeline.incr("commits")
    for key, version in expected:
        pipeline.expect(key, version)
    results = pipeline.execute()
    if kv.get("commits", 0) == before:
        assert all(type(result) is ConditionFailed and not result.outcome_unknown for result in results)
        return False
    assert results == [before + 1, *[None] * len(expected)]
    return True


@pytest.mark.parametrize("key", ["key", b"\xff", ("row", 1)])
def test_expectation_holds_until_the_key_changes(kv, key):
    seen = []
    for change in (
        lambda: None,
        lambda: kv.put(key, None),
        lambda: kv.touch(key, 600),
        lambda: kv.delete(key),
        lambda: kv.hash(key).put("a", 1),
        lambda: kv.hash(key).put("a", 2),
    ):
        change()
        seen.append(version := kv.version(key))
        assert (version != 0, kv.transact(lambda tx: tx.version(key))) == (kv.exists(key), version)
        assert [commits(kv, (key, earlier)) for earlier in seen] == [earlier == version for earlier in seen]
    assert len(set(seen)) == len(seen) - 1


def test_all_expectations_must_hold_and_concern_only_the_own_namespace(cluster, kv):
    version = kv.put("a", 1).version
    with cluster.client(timeout_s=60, namespace="other") as other:
        other.mput({"a": 2, "b": 2})
    assert commits(kv, ("a", version), ("a", version), ("b", 0))
    assert not commits(kv, ("a", version), ("b", version))
    assert not commits(kv, ("a", version), ("a", 0))


def test_pipeline_of_only_expectations_checks_them(kv):
    with pytest.raises(ConditionFailed), kv.pipeline(atomic=True) as pipeline:
        pipeline.expect("missing", 1)


@pytest.mark.parametrize(("atomic", "version"), [(False, 0), (True, None), (True, -1), (True, True)])
def test_invalid_expectation_is_refused(setup_client, atomic, version):
    with pytest.raises(UsageError):
        setup_client.pipeline(atomic=atomic).expect("a", version)


def test_competing_batches_lose_no_update(kv):
    def count(_):
        while True:
            version, total = kv.version("total"), kv.get("total", 0)
            with suppress(ConditionFailed):
                with kv.pipeline(atomic=True) as pipeline:
                    pipeline.expect("total", version)
                    for key in ("total", "a", "b", "c"):
                        pipeline.put(key, total + 1)
                return

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(20)))
    assert kv.mget(["total", "a", "b", "c"]) == [20] * 4


def test_version_in_a_transaction_follows_its_writes_and_is_validated(kv):
    runs = []

    def run(tx):
        runs.append(tx.version("read"))
        if len(runs) == 1:
            kv.put("read", 1)
        tx.put("put", 1), tx.deque("list").append(1), tx.delete("gone")
        return [tx.version(key) for key in ("put", "list", "gone")]

    kv.put("gone", 1)
    assert (kv.transact(run), runs) == ([None, None, 0], [0, kv.version("read")])


def test_evaluated_writes_return_results_that_are_validated(kv):
    runs = []

    def run(tx):
        assert tx.deque("blind").append(0) is None
        tx.evaluate_writes()
        runs.append(tx.deque("list").append("own"))
        if len(runs) == 1:
            kv.deque("list").append("other")
        with pytest.raises(WrongType):
            tx.hash("text").put("a", 1)
        tx.queue("jobs").put(1)
        return tx.deque("blind").append(1), tx.hash("hash").update(a=1, b=2), tx.stream("log").add(1)

    kv.put("text", "a")
    assert (kv.transact(run), runs) == ((2, 2, None), [1, 2])
    assert (list(kv.deque("list")), len(kv.stream("log"))) == (["other", "own"], 1)
    assert kv.queue("jobs").counts()["ready"] == 1
