"""What shared waits cost and may use, and the polls that a node refuses."""

import pytest

from tests.scenario.collection_calls import C, call
from tests.scenario.harness import S2, S3, Bench, S, T
from tests.scenario.shared_waits import (
    DOUBT,
    WAITING,
    await_change,
    fired,
    interests,
    outcome,
    poll,
    version_of,
    waiting_cluster,
)
from zkv.core import operations
from zkv.core.client.waits import waits
from zkv.core.client.waits.waits import FULL_MS, TOO_MANY
from zkv.core.keys import internal_key
from zkv.core.node.waits import subscriptions
from zkv.core.node.waits.interests import INTEREST_BYTES
from zkv.core.node.waits.keys import KeyInterests
from zkv.core.node.waits.subscriptions import EXPIRY_MS, SWEEP_MS
from zkv.core.protocol import wire
from zkv.core.protocol.waits import FULL, HOLD_MS, ITEM, KEY, MAX_CALL_BYTES, MAX_CHANGES, PREFIX
from zkv.core.settings import MAX_KEY_BYTES

PUSH = "deque.push", [1], False, None
LENGTH = wire.pack(["deque.length"])
HELD = "UNANSWERED"


def requests(bench):
    return bench.trace.count("a -> P REQUEST")


@pytest.fixture
def evaluations(monkeypatch):
    """Return the list of the keys on which nodes evaluate the calls of waits."""
    keys, evaluate = [], KeyInterests._evaluate
    monkeypatch.setattr(KeyInterests, "_evaluate", lambda *args: keys.append(args[2]) or evaluate(*args))
    return keys


# --- cost -------------------------------------------------------------------------------------------------------------


def test_equal_waits_are_sent_once():
    bench = waiting_cluster()
    calls = [await_change(bench, C, call=["deque.length"]) for _ in range(20)]
    assert (requests(bench), interests(bench)) == (1, 1)
    bench.processes["a"].core.abandon(calls.pop(0))
    call(bench, *PUSH)
    assert set(map(outcome, calls)) == {version_of(bench, C)}


def test_wait_that_comes_a_little_later_gets_the_same_result_without_a_request():
    bench = waiting_cluster()
    call(bench, *PUSH)
    version = version_of(bench, C)
    first = await_change(bench, C, call=["deque.length"])
    call(bench, *PUSH)
    late = await_change(bench, C, version=version, call=["deque.length"])
    assert (outcome(first), outcome(late), requests(bench)) == (version_of(bench, C), version_of(bench, C), 1)


def test_call_is_evaluated_once_for_all_clients(evaluations):
    bench = waiting_cluster()
    polls = [poll(bench, 1, [[1, KEY, C, 0, LENGTH]], client=client) for client in "uvw"]
    call(bench, *PUSH)
    assert list(map(fired, polls)) == [{1: [version_of(bench, C), wire.pack(1)]}] * 3
    assert evaluations == [C]


def test_client_that_sends_no_poll_costs_no_evaluation(evaluations):
    bench = waiting_cluster()
    assert fired(poll(bench, 1, [[1, KEY, C, 0, LENGTH]], hold_ms=0)) == {}
    for _ in range(5):
        call(bench, *PUSH)
    assert evaluations == []
    assert fired(poll(bench, 2)) == {1: [version_of(bench, C), wire.pack(5)]}


def test_call_of_a_client_that_has_stalled_since_the_change_ends_in_doubt():
    bench = waiting_cluster()
    assert fired(poll(bench, 1, [[1, KEY, C, 0, LENGTH], [2, KEY, C, 0, None]], hold_ms=0)) == {}
    call(bench, *PUSH)
    bench.advance(1500)
    assert fired(poll(bench, 2)) == {1: None, 2: [version_of(bench, C), None]}


def test_silent_waits_neither_end_idle_mode_nor_make_more_than_a_request_for_each_hold():
    bench = waiting_cluster()
    bench.advance(6000)
    bench.beacon(rest_ms=100_000)
    change = await_change(bench)
    bench.advance(29.5 * HOLD_MS)
    assert (bench.node("P").manager_link.is_idle, outcome(change), requests(bench)) == (True, WAITING, 30)
    bench.put("P", S, "new")
    bench.advance(100)
    assert outcome(change) == version_of(bench)


# --- limits -----------------------------------------------------------------------------------------------------------


def test_client_refuses_waits_beyond_its_limit_until_others_end(monkeypatch):
    monkeypatch.setattr(waits, "WAITS", 2)
    bench = waiting_cluster()
    assert [outcome(await_change(bench, key)) for key in (S, T, S2)] == [WAITING, WAITING, TOO_MANY]
    bench.put("P", S, "new")
    assert outcome(await_change(bench, S2)) == WAITING


def test_wait_that_shares_an_interest_needs_no_room(monkeypatch):
    monkeypatch.setattr(waits, "WAITS", 1)
    bench = waiting_cluster()
    assert [outcome(await_change(bench)) for _ in range(3)] == [WAITING] * 3


def test_full_subscription_refuses_only_its_own_interests(monkeypatch):
    monkeypatch.setattr(subscriptions, "SUBSCRIPTION_INTEREST_BYTES", 2 * INTEREST_BYTES)
    bench = waiting_cluster()
    assert fired(poll(bench, 1, [[name, ITEM, C] for name in range(3)])) == {2: FULL}
    assert fired(poll(bench, 1, [[0, ITEM, C]], client="v")) == HELD
    assert fired(poll(bench, 2, [[3, ITEM, C]], [0])) == HELD


def test_wait_at_a_full_node_ends_in_doubt_after_a_pause(monkeypatch):
    monkeypatch.setattr(subscriptions, "INTEREST_TOTAL_BYTES", INTEREST_BYTES)
    bench = waiting_cluster()
    poll(bench, 1, [[0, ITEM, C]])
    change = await_change(bench)
    bench.advance(FULL_MS - 10)
    assert (outcome(change), interests(bench)) == (WAITING, 1)
    bench.advance(20)
    assert outcome(change) == DOUBT


@pytest.mark.extended
def test_node_refuses_further_clients_until_a_subscription_expires(monkeypatch):
    monkeypatch.setattr(subscriptions, "WAITING_CLIENTS", 1)
    bench = waiting_cluster()
    poll(bench, 1, [[0, ITEM, C], [1, KEY, S3, 0, None]], hold_ms=0)
    bench.advance(EXPIRY_MS - 10)
    assert (fired(poll(bench, 1, client="v")), interests(bench)) == ("BUSY", 2)
    bench.advance(SWEEP_MS + 10)
    assert (fired(poll(bench, 2)), interests(bench), bench.node("P").primary.before_write) == ("GONE", 0, None)
    assert fired(poll(bench, 1, client="v")) == HELD


def test_waits_of_a_client_that_a_full_node_refuses_do_not_spin(monkeypatch):
    monkeypatch.setattr(subscriptions, "WAITING_CLIENTS", 0)
    bench = waiting_cluster()
    changes = [await_change(bench, key) for key in (S, S2)]
    bench.advance(FULL_MS / 2)
    assert list(map(outcome, changes)) == [WAITING] * 2
    bench.advance(2 * FULL_MS)
    assert list(map(outcome, changes)) == [DOUBT] * 2


@pytest.mark.extended
@pytest.mark.parametrize("limit_ms", [100, 1000, 4000])
def test_waits_work_with_a_low_timeout_limit_at_several_nodes(limit_ms):
    bench = waiting_cluster(timeout_limit_ms=limit_ms)
    for _ in range(4):
        changes = [await_change(bench, key, wait_ms=200) for key in (S, T)]
        bench.advance(250)
        assert not any(change.failures for change in changes)
    assert bench.processes["a"].core.waits.poll_timeout_ms > limit_ms / 2
    change = await_change(bench)
    bench.advance(1000)
    bench.put("P", S, "new", timeout_ms=limit_ms)
    assert outcome(change) == version_of(bench)


# --- polls that do not fit --------------------------------------------------------------------------------------------


def test_rule_55_poll_that_does_not_continue_its_subscription_is_gone():
    bench = waiting_cluster()
    assert fired(poll(bench, 2, epoch=5)) == "GONE"
    assert fired(poll(bench, 1, [[0, ITEM, C]], epoch=5, hold_ms=0)) == {}
    assert fired(poll(bench, 1, epoch=5)) == "GONE", "its reply has been sent"
    assert fired(poll(bench, 3, epoch=5)) == "GONE", "a poll is missing"
    assert fired(poll(bench, 1, epoch=4)) == "GONE"
    assert fired(poll(bench, 2, epoch=5, boot=bench.boot("B"))) == "GONE"
    assert interests(bench) == 1
    assert (fired(poll(bench, 1, epoch=6)), interests(bench)) == (HELD, 0)


def test_interest_with_a_used_id_or_in_a_foreign_shard_has_no_result():
    bench = waiting_cluster()
    assert fired(poll(bench, 1, [[0, ITEM, C], [0, ITEM, S3], [1, ITEM, T]], [7])) == {0: None, 1: None}
    assert interests(bench) == 1


SHARD_0, TOKEN = wire.pack_u16([0]), wire.pack_u64([1])
MALFORMED_INTERESTS = {
    "no list": 5,
    "too short": [0, ITEM],
    "id": ["0", ITEM, C],
    "kind": [0, 3, C],
    "key": [0, ITEM, 5],
    "long key": [0, ITEM, "k" * (MAX_KEY_BYTES + 1)],
    "internal key": [0, KEY, internal_key(0, b"id"), 0, None],
    "item with details": [0, ITEM, C, 0],
    "version": [0, KEY, C, None, None],
    "call that writes": [0, KEY, C, 0, wire.pack(PUSH)],
    "unknown verb": [0, KEY, C, 0, wire.pack(["nothing"])],
    "call without msgpack": [0, KEY, C, 0, b"\xc1"],
    "long call": [0, KEY, C, 0, wire.pack(["hash.get", [b"f" * MAX_CALL_BYTES]])],
    "no shards": [0, PREFIX, "", b"", b""],
    "unknown shard": [0, PREFIX, "", wire.pack_u16([2]), TOKEN],
    "too few tokens": [0, PREFIX, "", SHARD_0 * 2, TOKEN],
    "part of a token": [0, PREFIX, "", SHARD_0, TOKEN[1:]],
}


@pytest.mark.parametrize("row", MALFORMED_INTERESTS.values(), ids=MALFORMED_INTERESTS)
def test_poll_with_a_malformed_interest_is_refused_whole(row):
    bench = Bench(s="P", t="P")
    assert (fired(poll(bench, 1, [[9, ITEM, C], row])), interests(bench)) == ("REFUSED", 0)


def test_malformed_polls_are_refused():
    bench = Bench(s="P", t="P")
    for value in (None, "text", b"", b"\xc1", wire.pack([1, 2]), wire.pack([1, 1, 1, 0.5, [], []])):
        assert bench.op(operations.POLL, "P", [""], [value], shards=[0]).status == "REFUSED"
    assert bench.op(operations.POLL, "P", ["", ""], [b"", b""], shards=[0, 1]).status == "REFUSED"
    assert fired(poll(bench, 1, [[name, ITEM, C] for name in range(MAX_CHANGES + 1)])) == "REFUSED"
    assert fired(poll(bench, 1, removed=list(range(MAX_CHANGES + 1)))) == "REFUSED"
    assert fired(poll(bench, 1, removed=[[0]])) == "REFUSED"


@pytest.mark.parametrize("number", [-(2**63), -1, 2**64 - 1])
def test_extreme_numbers_in_a_poll_do_no_harm(number):
    bench = waiting_cluster()
    rows = [[number, KEY, S, number, LENGTH], [0, PREFIX, "", SHARD_0, wire.pack_u64([number % 2**64])]]
    ask = poll(bench, 1, rows, [number], epoch=number, hold_ms=number)
    assert fired(ask) == {number: None, 0: None}
