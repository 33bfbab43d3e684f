"""Collections in pipelines: the order of their calls, their errors and their limits."""

from contextlib import nullcontext

import pytest

from zkv import ConditionFailed, LocalCluster, OutOfMemory, TooLarge, UsageError, WrongType
from zkv.core.protocol.collections import MAX_ITEMS, PAGE_BYTES
from zkv.core.protocol.steps import SERIES_OPS

pytestmark = [pytest.mark.process, pytest.mark.essential]
both_modes = pytest.mark.parametrize("atomic", [False, True])


@pytest.fixture
def kv(cluster):
    with cluster.client(namespace="piped", timeout_s=30) as client:
        yield client
        client.flush("")


def kinds(results):
    return [type(result) if isinstance(result, Exception) else result for result in results]


@both_modes
def test_calls_and_operations_on_one_key_keep_their_order(kv, atomic):
    with kv.pipeline(atomic=atomic) as p:
        stored = p.put("c", "value")
        deleted = p.delete("c")
        sums = [(p.hash("c").incr("n"), p.hash("c").get("n")) for _ in range(SERIES_OPS)]
        touched, left_s = p.touch("c", 1000), p.ttl("c")
    assert [(a.result(), b.result()) for a, b in sums] == [(n, n) for n in range(1, SERIES_OPS + 1)]
    assert 0 < stored.result().version < deleted.result().version < touched.result().version
    assert (touched.result().version, left_s.result()) == (next(kv.scan("c")).version, 1000)


def test_pipeline_takes_one_request_for_each_node(cluster, kv):
    kv.set("c0").add(0)
    before = kv.stats()
    with kv.pipeline() as p:
        for number in range(20):
            p.set(f"c{number}").add(1)
            p.touch(f"c{number}", 60)
    requests, retries = (kv.stats()[name] - before[name] for name in ("requests", "retries"))
    assert requests - retries <= len(cluster.status()["nodes"])


@both_modes
def test_call_with_more_bytes_than_one_request_takes_is_refused(kv, atomic):
    p = kv.pipeline(atomic=atomic)
    with pytest.raises(TooLarge, match="more than one request"):
        p.deque("c").extend([bytes(PAGE_BYTES // 2)] * 3)
    p.deque("c").extend([bytes(PAGE_BYTES)])
    assert p.execute() == [1]


def test_each_call_of_a_plain_pipeline_has_its_own_result_or_error(kv):
    kv.put("value", 1)
    p = kv.pipeline(return_exceptions=True)
    p.deque("d").pop(), p.deque("d").append("a"), p.deque("d").get(5), p.hash("d").get("a"), p.incr("d")
    p.set("value").add(1), p.set("s").remove(1), p.set("s").update(["a", "b" * 70_000]), p.set("s").update([])
    p.hash("h").put("a", 1, if_absent=True), p.hash("h").put("a", 2, if_absent=True), p.put("h", 1, if_absent=True)
    assert kinds(p.execute()) == [
        *(IndexError, 1, IndexError, WrongType, WrongType),
        *(WrongType, KeyError, TooLarge, 0),
        *(True, False, None),
    ]
    assert (list(kv.deque("d")), kv.exists("s"), kv.hash("h").copy()) == (["a"], False, {"a": 1})


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda p: p.deque("empty").popleft(), ConditionFailed),
        (lambda p: p.deque("d").get(5), ConditionFailed),
        (lambda p: p.deque("d").put(5, 1), ConditionFailed),
        (lambda p: p.deque("d", maxlen=1).insert(0, "b"), ConditionFailed),
        (lambda p: p.hash("h").pop("b"), ConditionFailed),
        (lambda p: p.hash("empty").popitem(), ConditionFailed),
        (lambda p: p.hash("h").put("a", 2, if_absent=True), ConditionFailed),
        (lambda p: p.set("empty").pop(), ConditionFailed),
        (lambda p: p.set("empty").remove("a"), ConditionFailed),
        (lambda p: p.sorted_set("empty").add("a", if_present=True), ConditionFailed),
        (lambda p: p.set("d").add("a"), WrongType),
    ],
)
def test_atomic_pipeline_executes_nothing_if_a_call_fails(kv, call, error):
    p = kv.pipeline(atomic=True)
    p.deque("d").append("a"), p.hash("h").put("a", 1), call(p)
    with pytest.raises(error):
        p.execute()
    assert kv.keys() == []


@pytest.mark.parametrize("return_exceptions", [True, False])
@pytest.mark.parametrize("writes", [True, False])
def test_rule_25_result_that_fails_after_the_commit_does_not_report_an_abort(kv, writes, return_exceptions):
    kv.deque("line").append(1)
    pipeline = kv.pipeline(atomic=True, return_exceptions=return_exceptions)
    pipeline.get("line"), pipeline.get("line")
    pipeline.incr("count") if writes else pipeline.get("count")
    with nullcontext() if return_exceptions else pytest.raises(WrongType):
        pipeline.execute()
    assert [error.outcome_unknown for error in pipeline.results[:2]] == [writes, writes]
    assert kv.exists("count") == writes


def test_atomic_pipeline_commits_if_calls_that_cannot_fail_find_nothing(kv):
    p = kv.pipeline(atomic=True)
    p.deque("d").popleft_many(1), p.hash("h").pop("a", None), p.set("s").discard(1), p.sorted_set("z").pop_min()
    p.sorted_set("z").update({"a": 1}, if_present=True), p.deque("d").get(slice(3)), p.incr("n")
    assert p.execute() == [[], None, 0, [], 0, [], 1]


@both_modes
def test_operation_that_needs_several_requests_fails_and_changes_nothing(kv, atomic):
    kv.deque("d").extend(range(MAX_ITEMS + 1))
    for call in (lambda items: items.trim(-1), lambda items: items.get(slice(None)), lambda items: items.count(0)):
        p = kv.pipeline(atomic=atomic)
        call(p.deque("d")), p.incr("others")
        with pytest.raises(TooLarge, match="call it outside the pipeline"):
            p.execute()
    assert (len(kv.deque("d")), kv.get("others", 0)) == (MAX_ITEMS + 1, 0 if atomic else 3)


def test_invalid_call_is_refused_when_it_is_queued(kv):
    p = kv.pipeline()
    for call, error in (
        (lambda: p.deque("d").extend(range(MAX_ITEMS + 1)), TooLarge),
        (lambda: p.deque("d").pop(timeout_s=1), UsageError),
        (lambda: p.sorted_set("z").pop_min(timeout_s=None), UsageError),
        (lambda: p.hash("h").put("a", object()), UsageError),
    ):
        with pytest.raises(error):
            call()
    assert len(p) == 0


@pytest.mark.extended
def test_full_node_refuses_only_the_calls_of_a_series_that_need_memory():
    with LocalCluster(1, shards=1, memory_limit="1MiB") as cluster, cluster.client(timeout_s=30) as kv:
        p = kv.pipeline(return_exceptions=True)
        items = p.deque("d")
        items.append("a"), items.append(bytes(1_000_000)), items.append("b"), items.popleft()
        assert (kinds(p.execute()), list(kv.deque("d"))) == ([1, OutOfMemory, 2, "a"], ["b"])


@pytest.mark.extended
def test_items_of_a_cancelled_pop_are_put_back_although_other_writes_have_taken_their_room():
    with LocalCluster(1, shards=1, memory_limit="1MiB") as cluster, cluster.client(timeout_s=30) as kv:
        items, item = kv.deque("d"), bytes(100_000)
        stored = kv.mput(dict.fromkeys(map(str, range(20)), item), return_exceptions=True)
        assert isinstance(stored[-1], OutOfMemory)
        with pytest.raises(OutOfMemory):
            items.append(item)
        kv._run(items._put_back([item], left=True))
        with pytest.raises(OutOfMemory):  # the exemption has a limit of its own
            [kv._run(items._put_back([item], left=True)) for _ in range(10)]
        assert 1 <= len(items) < 10
