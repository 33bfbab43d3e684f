"""Tests of the queues in which the callers of one connection wait for keys (SAFETY 58)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zkv.client.transactions.contention import key_queues
from zkv.client.transactions.contention.key_queues import COMMITTING, LAPSE_MS, KeyQueues
from zkv.client.transactions.contention.shared import HOT_MS, MAX_HOT_KEYS, MAX_SUSPECTS, HotKeys


class Clock:
    now_ms = 0.0

    def __call__(self):
        return self.now_ms


@pytest.fixture
def queues():
    return KeyQueues(Clock())


def want(queues, writes="", reads=""):
    ticket = queues.new_ticket()
    ticket.try_take(reads, writes)
    return ticket


def turns(*tickets):
    return "".join(".x"[ticket.has_turn] for ticket in tickets)


def test_writers_get_their_turns_in_order_of_arrival(queues):
    tickets = [queues.new_ticket() for _ in range(4)]
    for at in (0, 3, 1, 2):  # a function that ran longer still arrived earlier
        tickets[at].try_take((), "a")
    for at, ticket in enumerate(tickets):
        assert turns(*tickets) == "." * at + "x" + "." * (3 - at)
        ticket.release()
    assert not len(queues)


def test_readers_share_a_turn_and_do_not_starve_a_writer(queues):
    tickets = [want(queues, reads="a"), want(queues, reads="a"), want(queues, "a")]
    tickets += [want(queues, reads="a"), want(queues, reads="a")]
    assert turns(*tickets) == "xx..."
    for ticket, expected in zip(tickets, (".x...", "..x..", "...xx"), strict=False):
        ticket.release()
        assert turns(*tickets) == expected


def test_waiting_ticket_does_not_delay_its_keys_that_are_free(queues):
    assert turns(want(queues, "a"), want(queues, "ab"), want(queues, "b")) == "x.x"


def test_ticket_for_two_keys_is_not_starved_by_tickets_for_one(queues):
    first, both, second = want(queues, "a"), want(queues, "ab"), want(queues, "b")
    later = want(queues, "a"), want(queues, "b")
    first.release()
    second.release()
    assert turns(both, *later) == "x.."


def test_ticket_that_is_passed_over_once_queues_for_all_its_keys(queues):
    first, several, second = want(queues, "a"), want(queues, "abc"), want(queues, "b")
    first.release()
    third = want(queues, "c")
    second.release()
    assert turns(several, third) == "x."


@pytest.mark.parametrize(("network_ms", "each_ms", "expected"), [(5, 1, 128), (5, 10, 25), (5, 100, 16), (600, 1, 128)])
def test_commit_limit_settles_where_commits_begin_to_be_slow(network_ms, each_ms, expected):
    limit = key_queues.CommitLimit()
    limit.record(network_ms, is_complete=True, is_reached=False)
    for _ in range(200):
        limit.record(network_ms + each_ms * limit.room, is_complete=True, is_reached=True)
    assert limit.room == pytest.approx(expected, abs=1)


def test_turn_is_extended_to_a_free_key_and_given_up_for_a_busy_one(queues):
    ticket, other, following = want(queues, "a"), want(queues, "c"), want(queues, "a")
    assert ticket.try_take((), "b")
    assert not ticket.try_take((), "c")
    assert turns(ticket, other, following) == ".xx"


def test_turn_lapses_unless_it_is_renewed(queues):
    holder, waiter = want(queues, "a"), want(queues, "a")
    steps = waiter.wait(lambda _: 10 * LAPSE_MS)
    assert next(steps).seconds == LAPSE_MS / 1000
    queues.clock.now_ms = LAPSE_MS - 1
    holder.renew()
    queues.clock.now_ms = LAPSE_MS
    assert next(steps).seconds == (LAPSE_MS - 1) / 1000
    queues.clock.now_ms = 2 * LAPSE_MS
    assert list(steps) == []
    holder.release()
    assert turns(holder, waiter, want(queues, "a")) == ".x."


def test_end_of_a_wait_depends_on_the_last_turn(queues):
    holder, _, waiter = (want(queues, "a") for _ in range(3))
    queues.clock.now_ms = 40
    holder.release()
    assert next(waiter.wait(lambda turn_ms: 500 - turn_ms)).seconds == 0.42


def test_only_so_many_commit_at_once_and_a_shared_key_keeps_its_room(queues):
    queues.commit_limit.room = 2
    tickets = [want(queues, key, [COMMITTING]) for key in "abca"]
    assert turns(*tickets) == "xx.."
    tickets[0].release()
    assert turns(*tickets) == ".x.x"
    tickets[1].release()
    assert turns(*tickets) == "..xx"


def test_work_of_a_release_does_not_grow_with_the_readers_that_wait_for_another_key(queues, monkeypatch):
    writer = want(queues, "p")
    tickets = [want(queues, "h", "p") for _ in range(300)]
    writer.release()
    offers, try_grant = [], KeyQueues._try_grant
    monkeypatch.setattr(KeyQueues, "_try_grant", lambda self, ticket: offers.append(1) or try_grant(self, ticket))
    for ticket in tickets:
        assert ticket.has_turn
        queues.check(tickets[-1])
        ticket.release()
    assert len(offers) <= 3 * len(tickets)


def test_ticket_that_gives_way_gets_only_a_turn_that_nobody_else_wants(queues):
    holder, late, other = (want(queues, "a") for _ in range(3))
    assert not late.give_way()
    holder.release()
    assert turns(late, other) == ".x"
    other.release()
    assert late.has_turn


KEYS = st.sets(st.sampled_from("abcd"), max_size=3)


@given(st.lists(st.tuples(st.integers(0, 7), st.none() | st.tuples(KEYS, KEYS)), max_size=60))
def test_turns_never_conflict_and_every_ticket_gets_one(actions):
    queues = KeyQueues(Clock())
    tickets = [queues.new_ticket() for _ in range(8)]
    for at, keys in actions:
        if keys is None:
            tickets[at].release()
            tickets[at] = queues.new_ticket()
        elif not tickets[at].queued_for:
            tickets[at].try_take(*keys)
        holders = [ticket for ticket in tickets if ticket.has_turn]
        assert not any(a.writes & (b.reads | b.writes) for a in holders for b in holders if a is not b)
    while waiting := [ticket for ticket in tickets if ticket.queued_for or ticket.has_turn]:
        next(ticket for ticket in waiting if ticket.has_turn).release()
    assert not len(queues)


def test_hot_keys_cool_down_and_are_bounded():
    clock = Clock()
    hot = HotKeys(clock)
    for number in range(3 * MAX_HOT_KEYS):
        clock.now_ms += 0.01
        hot.add([number])
    hot.add([f"key{index}" for index in range(MAX_SUSPECTS + 1)])
    assert (hot.any_of([number]), hot.any_of([0, "key0"])) == (True, False)
    clock.now_ms += HOT_MS
    assert (bool(hot), hot.any_of([number])) == (False, False)
