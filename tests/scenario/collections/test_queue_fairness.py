"""Which jobs `queue.take` delivers, and the verbs that name a job by its id."""

import random

import pytest

from tests.scenario.collection_calls import all_members, call
from tests.scenario.collections.queue_calls import jobs_in, put, take
from tests.scenario.transaction_calls import cluster
from zkv.core.keys import split_member
from zkv.core.node.collections.queues import job_lines
from zkv.core.node.collections.queues import verbs as queues
from zkv.core.protocol.collections import STATES


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr(queues, "AT_ONCE", 8)
    monkeypatch.setattr(queues, "DUE_JOBS", 3)
    monkeypatch.setattr(job_lines, "_RUN_PLACES", 2)


def values(bench, most, tries=None, hide_ms=60_000):
    return [value for _, _, _, value, _ in call(bench, "queue.take_with_causes", most, hide_ms, tries)]


def has_lanes(bench):
    return any(split_member(key)[1][:1].islower() for key in all_members(bench))


# --- due jobs ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(3))
def test_due_jobs_are_taken_by_priority_although_a_take_moves_only_a_few(seed):
    bench, rng = cluster(), random.Random(seed)
    priorities = [rng.choice((-100, -1, -1, 0, 0, 1, 100)) for _ in range(30)]
    for number, priority in enumerate(priorities):
        put(bench, number, priority=priority, delay_ms=rng.choice((0, 50, 100)))
        if rng.random() < 0.5:
            take(bench, hide_ms=rng.choice((50, 100)))
    put(bench, "not due", priority=100, delay_ms=60_000)
    bench.advance(200)
    assert call(bench, "queue.counts") == [30, 1, 0, 0]
    taken = []
    while batch := values(bench, rng.choice((1, 3, 100))):
        taken += batch
    assert [priorities[number] for number in taken] == sorted(priorities, reverse=True)


@pytest.mark.usefixtures("small_steps")
def test_jobs_of_all_priorities_are_listed_once_by_due_time():
    bench = cluster()
    for number in range(20):
        put(bench, number, priority=number % 3 - 1, delay_ms=1000 + number)
    assert [row[1] for row in jobs_in(bench, "delayed", 3)] == list(range(20))
    paged, after = [], b""
    while after is not None:
        rows, after = call(bench, "queue.page_with_causes", after)
        paged += rows
    assert [row[1] for row in paged] == list(range(20))


def test_jobs_that_are_stored_in_the_main_lane_are_delivered_by_their_priority(monkeypatch):
    bench = cluster()
    with monkeypatch.context() as patch:
        patch.setattr(job_lines, "_in_its_lane", lambda job: job)
        put(bench, "held", priority=2)
        take(bench, hide_ms=100)
        put(bench, "before", priority=3, delay_ms=100)
    assert not has_lanes(bench)
    put(bench, "after", priority=1, delay_ms=100)
    assert has_lanes(bench)
    bench.change(s="BP")
    bench.advance(200)
    assert values(bench, 5) == ["before", "held", "after"]


# --- last attempts ----------------------------------------------------------------------------------------------------


def test_last_attempt_is_delivered_alone_and_in_its_turn():
    bench = cluster()
    put(bench, "failed", "failed too")
    assert values(bench, 9, tries=2, hide_ms=0) == ["failed", "failed too"]
    put(bench, "urgent", "urgent too", priority=1)
    put(bench, "new", "new too")
    batches = [values(bench, 9, tries=2) for _ in range(4)]
    assert batches == [["urgent", "urgent too"], ["failed"], ["failed too"], ["new", "new too"]]


@pytest.mark.parametrize("tries", [1, None])
def test_batches_remain_with_one_attempt_or_without_a_limit(tries):
    bench = cluster()
    put(bench, 1, 2)
    assert values(bench, 9, tries=tries) == [1, 2]


# --- ids --------------------------------------------------------------------------------------------------------------


def job_in(bench, state):
    assert call(bench, "queue.add", b"id", "first", 1, 100 * (state == "delayed"))
    if state in ("taken", "dead"):
        take(bench, hide_ms=100 * (state == "taken"), tries=1 if state == "dead" else None)


@pytest.mark.parametrize("state", STATES)
def test_rule_53_job_keeps_its_id_in_every_state_and_is_cancelled_unless_taken(state):
    bench = cluster()
    job_in(bench, state)
    assert call(bench, "queue.add", b"id", "second", 0, 0) is False
    index, _, value, priority, *_ = call(bench, "queue.get_with_cause", b"id")
    assert (STATES[index], value, priority) == (state, "first", 1)
    assert call(bench, "queue.cancel", b"id") == index
    assert bool(all_members(bench)) == (state == "taken")
    assert call(bench, "queue.cancel", b"other") is call(bench, "queue.get_with_cause", b"other") is None


def test_rule_53_claim_does_not_fit_a_later_job_with_the_same_id():
    bench = cluster()
    put(bench, "keeps the queue", delay_ms=60_000)
    job_in(bench, "ready")
    paused = take(bench, hide_ms=0)
    assert call(bench, "queue.cancel", b"id") == STATES.index("ready")
    job_in(bench, "ready")
    assert call(bench, "queue.done", paused, False) == [False]
