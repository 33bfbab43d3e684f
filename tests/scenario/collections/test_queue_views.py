"""What a node shows of its queues: their list, the age of the oldest ready job, and the jobs by state."""

import random

import pytest

from tests.scenario import harness
from tests.scenario.collection_calls import C, call, send
from tests.scenario.collections.queue_calls import jobs_in, put, take
from tests.scenario.transaction_calls import cluster
from zkv.client.collections.stored_items import QUEUE_START
from zkv.core import operations
from zkv.core.epochs import ORIGIN_MS
from zkv.core.node.collections import collection
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.queues import claims
from zkv.core.node.collections.queues import verbs as queues
from zkv.core.node.serving.handlers import queue_lists
from zkv.core.protocol.collections import STATES, header_of
from zkv.core.shardmap import shard_of

KEYS = [key for key in map("queue{}".format, range(60)) if shard_of(key, 2) == 0]


def age(bench):
    return call(bench, "queue.summary")[4]


def ask_list(bench, at="P", cursor=0):
    return bench.op(operations.QUEUES, at, [""], None, operands=[cursor], shards=[0])


def listed(bench, at="P"):
    rows, cursor = ask_list(bench, at).value or ([], None)
    assert cursor is None
    return {key: summary for key, *summary in rows}


def stored_queue(bench):
    state = bench.node("P").state
    return Collection(state, 0, header_of(state.storage.store.value(0, C)))


# --- the age of the oldest ready job ----------------------------------------------------------------------------------


def test_age_counts_from_when_a_job_last_became_ready():
    bench = cluster()
    assert call(bench, "queue.summary") == [0, 0, 0, 0, None]
    put(bench, 1, delay_ms=100)
    assert age(bench) is None
    bench.advance(130)
    assert age(bench) == 30
    take(bench, hide_ms=100)
    assert age(bench) is None
    bench.advance(140)
    assert age(bench) == 40
    (claim,) = take(bench)
    bench.advance(100)
    call(bench, "queue.release_with_cause", [claim], 0, False, b"")
    bench.advance(50)
    assert age(bench) == 50
    (claim,) = take(bench, hide_ms=10, tries=1)
    bench.advance(100)
    assert call(bench, "queue.summary") == [0, 0, 0, 1, None]
    call(bench, "queue.revive", [claim])
    bench.advance(60)
    assert age(bench) == 60


@pytest.mark.parametrize("returned", [1, queues.HEAD_JOBS, 700])
@pytest.mark.parametrize("delay_ms", [0, 300])
def test_jobs_that_return_to_the_head_do_not_hide_an_older_one(returned, delay_ms):
    bench = cluster()
    put(bench, *range(returned), delay_ms=delay_ms)
    claims = take(bench, returned)
    put(bench, "oldest")
    bench.advance(200)
    put(bench, *range(-300, 0))
    put(bench, "urgent", priority=5)
    bench.advance(200)
    call(bench, "queue.release_with_cause", claims, 0, False, b"")
    assert take(bench, 0) == []  # moves the due jobs to the head
    assert age(bench) == 400


def test_jobs_that_are_stored_without_a_time_have_no_age_and_do_not_hide_later_ones(monkeypatch):
    bench = cluster()
    with monkeypatch.context() as patch:
        patch.setattr(claims, "ready_now", lambda _: 0)
        put(bench, *range(100))
    assert (call(bench, "queue.summary"), jobs_in(bench, "ready")[0][4]) == ([100, 0, 0, 0, None], None)
    put(bench, "new")
    bench.advance(70)
    assert age(bench) == 70


def test_search_for_the_oldest_job_is_bounded():
    bench = cluster()
    for priority in range(-100, 101, 10):
        put(bench, *[f"{priority} {number}" for number in range(45)], priority=priority, delay_ms=1)
    bench.advance(10)
    take(bench, 0)
    assert len(queues._ready_times(stored_queue(bench))) < queues.MAX_PROBES + queues.HEAD_JOBS + 4 + 21
    assert age(bench) == 9


def test_ready_job_is_copied_without_a_delay_when_the_clock_is_behind(monkeypatch):
    bench = cluster()
    monkeypatch.setattr(claims, "ready_now", lambda queue: queue.now_ms + 500)
    put(bench, 1)
    assert (call(bench, "queue.page_with_causes", b"")[0][0][3], age(bench)) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_states_and_ages_match_a_model(seed):
    bench, rng = cluster(), random.Random(seed)
    model, claims = {}, {}  # id -> (state until its time, time, state afterwards)
    for number in range(50):
        now_ms, wait_ms = bench.node("P").state.cluster_ms, rng.choice((0, 25, 95))
        if (chance := rng.random()) < 0.5:
            put(bench, number, delay_ms=wait_ms, priority=rng.randrange(3))
            model[b"%d" % number] = "delayed", now_ms + wait_ms, "ready"
        elif chance < 0.8:
            tries = rng.choice((None, 1))
            for name, claim in take(bench, 2, wait_ms, tries):
                claims[name], model[name] = claim, ("taken", now_ms + wait_ms, "dead" if tries else "ready")
        elif claims:
            name, claim = claims.popitem()
            assert call(bench, "queue.release_with_cause", [(name, claim)], wait_ms, True, b"") == [True]
            model[name] = "delayed", now_ms + wait_ms, "ready"
        bench.advance(10)
        summary = call(bench, "queue.summary")
        now_ms, expected = bench.node("P").state.cluster_ms, {state: {} for state in STATES}
        for name, (before, due_ms, after) in model.items():
            expected[before if due_ms > now_ms else after][name] = due_ms - now_ms
        found = {state: sorted((row[0], row[4]) for row in jobs_in(bench, state, 3)) for state in STATES}
        assert found == {state: sorted(jobs.items()) for state, jobs in expected.items()}
        assert summary == [*map(len, expected.values()), max((-ms for ms in expected["ready"].values()), default=None)]


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_jobs_that_stay_are_listed_once_while_others_leave():
    bench = cluster()
    put(bench, *range(10))
    first, after = call(bench, "queue.jobs_with_causes", 0, b"", 4)
    take(bench, 5)
    rest, after = call(bench, "queue.jobs_with_causes", 0, after, 100)
    assert ([row[1] for row in first + rest], after) == ([0, 1, 2, 3, 5, 6, 7, 8, 9], None)


def test_page_of_large_jobs_ends_early_and_continues(monkeypatch):
    monkeypatch.setattr(collection, "PAGE_BYTES", 10_000)
    bench = cluster()
    for number in range(3):
        call(bench, "queue.put", [(b"%d" % number, bytes(6000), 0, 0, 0, False)])
    assert (len(call(bench, "queue.jobs_with_causes", 0, b"", 100)[0]), len(jobs_in(bench, "ready"))) == (2, 3)


def test_looking_writes_nothing():
    bench = cluster()
    put(bench, 1, 2, delay_ms=5)
    bench.advance(10)
    before = bench.node("P").state.storage.store.unpacked(0)
    assert (age(bench), len(jobs_in(bench, "ready")), len(listed(bench))) == (5, 2, 1)
    assert bench.node("P").state.storage.store.unpacked(0) == before


# --- the list ---------------------------------------------------------------------------------------------------------


def test_list_has_exactly_the_queues_that_have_jobs_also_after_a_takeover():
    bench = cluster()
    assert listed(bench) == {}
    for key in (C, *KEYS[:4]):
        put(bench, 1, key=key)
    call(bench, "deque.push", [1], False, None, key=KEYS[4])
    call(bench, "queue.done", take(bench), False)
    bench.delete("P", KEYS[0])
    bench.put("P", KEYS[1], "overwritten")
    bench.touch("P", KEYS[2], 10)
    bench.advance(20)
    assert listed(bench) == {KEYS[3]: [1, 0, 0, 0, 20]}
    put(bench, 2)
    assert ask_list(bench, "B").status == "MOVED"
    bench.change(s="BP")
    assert (ask_list(bench).status, listed(bench, "B").keys()) == ("MOVED", {KEYS[3], C})


def test_long_list_comes_in_pages_that_miss_no_queue_that_stays(monkeypatch):
    monkeypatch.setattr(queue_lists, "WORK_BYTES", 4000)
    bench = cluster()
    for key in KEYS:
        put(bench, 1, key=key)
    pages, cursor = [], 0
    while cursor is not None:
        rows, cursor = ask_list(bench, cursor=cursor).value
        pages.append([key for key, *_ in rows])
        bench.delete("P", pages[-1][:1] or [C])
    assert (len(pages) > 3, [key for page in pages for key in page]) == (True, KEYS)


def test_list_does_not_end_idle_mode():
    bench = cluster()
    put(bench, 1)
    bench.advance(5000)
    bench.beacon(rest_ms=60_000)
    bench.advance(3000)
    assert (listed(bench), bench.node("P").manager_link.is_idle) == ({C: [1, 0, 0, 0, 8000]}, True)


def test_rule_53_claims_do_not_recur_in_a_later_generation_whatever_the_clock_shows(monkeypatch):
    monkeypatch.setattr(harness, "BEGAN_MS", ORIGIN_MS)
    bench, claims = cluster(), []
    bench.advance(1000)
    for number in range(3):
        put(bench, "job")
        claims += take(bench)
        assert call(bench, "queue.done", claims, False) == [False] * number + [True]
    assert len(set(claims)) == 3


# --- pages of a key that is not a queue -------------------------------------------------------------------------------


@pytest.mark.parametrize("creation", [("set.add", [b"a"]), ("stream.add", [(b"", 1)], None, 0)])
def test_page_of_a_set_or_stream_has_the_wrong_type(creation):
    bench = cluster()
    call(bench, *creation)
    for after in (b"", QUEUE_START, b"D"):
        assert send(bench, "queue.page_with_causes", after).status == "WRONG_TYPE"
