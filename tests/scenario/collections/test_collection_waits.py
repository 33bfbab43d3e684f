"""The waits of blocking pops, as a production client sends them."""

import pytest

from tests.scenario.collection_calls import C, call, op
from tests.scenario.shared_waits import DOUBT, ENDED, WAITING, await_item, outcome, waiting_cluster
from tests.scenario.transaction_calls import Steps
from zkv.core.client.waits.waits import DOUBT_MS
from zkv.core.node.waits import subscriptions
from zkv.core.node.waits.interests import INTEREST_BYTES
from zkv.core.node.waits.item_waits import RECHECK_MS

PUSH = "deque.push", [1, 2], False, None
WOKEN = True


def wait(bench, count=1, **how):
    return [await_item(bench, C, **how) for _ in range(count)]


def outcomes(waits):
    return list(map(outcome, waits))


def test_push_wakes_as_many_waiters_as_it_has_items_oldest_first():
    bench = waiting_cluster()
    waits = wait(bench, 4)
    call(bench, *PUSH)
    assert outcomes(waits) == [WOKEN, WOKEN, WAITING, WAITING]
    assert [call(bench, "deque.pop", True) for _ in range(2)] == [1, 2]
    bench.advance(5 * RECHECK_MS)
    assert outcomes(waits[2:]) == [WAITING, WAITING]


def test_items_that_woken_clients_leave_wake_further_waiters():
    bench = waiting_cluster()
    waits = wait(bench, 5)
    call(bench, *PUSH)
    bench.advance(1.5 * RECHECK_MS)
    assert outcomes(waits) == [WOKEN] * 4 + [WAITING]


@pytest.mark.parametrize("is_busy", [False, True], ids=["one push", "a push in every round"])
def test_delay_behind_abandoned_waits_grows_with_their_logarithm(is_busy):
    bench = waiting_cluster("b")
    wait(bench, 255, pid="b")
    bench.crash("b")
    (live,) = wait(bench)
    call(bench, "deque.push", [0], False, None)
    assert outcome(live) == WAITING
    for _ in range(17):
        bench.advance(RECHECK_MS / 2)
        if is_busy:
            call(bench, "deque.push", [0], False, None)
    assert outcome(live) is WOKEN


def test_rounds_start_small_again_after_the_items_are_gone():
    bench = waiting_cluster()
    waits = wait(bench, 20)
    for woken in (8, 16):
        call(bench, "deque.push", [0], False, None)
        for _ in range(7):
            bench.advance(RECHECK_MS / 2)
        call(bench, "deque.pop", True)
        assert outcomes(waits).count(WOKEN) == woken


def test_transaction_wakes_a_waiter_when_it_commits():
    bench = waiting_cluster()
    waits = wait(bench)
    steps = Steps(bench, "t")
    steps.prepare("s", op(*PUSH))
    assert outcomes(waits) == [WAITING]
    steps.commit()
    assert outcomes(waits) == [WOKEN]


def test_delayed_job_and_expired_claim_wake_a_waiter_when_they_are_due():
    bench = waiting_cluster()
    call(bench, "queue.put", [(b"id", "work", 0, 300, 0, False)])
    for _ in range(2):
        waits = wait(bench)
        bench.advance(290)
        assert outcomes(waits) == [WAITING]
        bench.advance(20)
        assert outcomes(waits) == [WOKEN]
        assert call(bench, "queue.take_with_causes", 1, 300, None)


def test_waiter_is_sent_away_only_when_its_primary_changes():
    bench = waiting_cluster()
    waits = wait(bench)
    bench.change(t="CQ")
    assert outcomes(waits) == [WAITING]
    bench.change(s="BP")
    assert not bench.node("P").dispatcher.item_waits.by_key
    bench.advance(DOUBT_MS + 10)
    assert outcomes(waits) == [DOUBT]


def test_wait_ends_at_its_deadline_and_leaves_the_line():
    bench = waiting_cluster()
    waits = wait(bench, wait_ms=200)
    bench.advance(202)
    assert outcomes(waits) == [ENDED]
    assert not bench.node("P").dispatcher.item_waits.by_key


def test_wait_does_not_end_idle_mode_and_is_woken_in_it():
    bench = waiting_cluster()
    call(bench, "queue.put", [(b"id", "work", 0, 8000, 0, False)])
    bench.advance(5000)
    bench.beacon(rest_ms=60_000)
    waits = wait(bench)
    bench.advance(2900)
    assert (bench.node("P").manager_link.is_idle, outcomes(waits)) == (True, [WAITING])
    bench.advance(200)
    assert outcomes(waits) == [WOKEN]


def test_waits_beyond_the_room_of_the_node_do_not_join_the_line(monkeypatch):
    monkeypatch.setattr(subscriptions, "INTEREST_TOTAL_BYTES", 2 * INTEREST_BYTES)
    bench = waiting_cluster()
    waits = wait(bench, 3)
    bench.advance(2000)
    assert outcomes(waits) == [WAITING, WAITING, DOUBT]
