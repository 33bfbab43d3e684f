"""The retries of EXECs that fail on the same watched keys take turns, within bounds of time and memory."""

import asyncio
from contextlib import ExitStack
from itertools import count

import pytest

from zkv.client.internal.transactions import WatchedKey, WatchedKeyChanged
from zkv.gateway.execution import watch_retries
from zkv.gateway.execution.watch_retries import CONTENDED_MS, MAX_KEYS, WatchRetries


class Retries(WatchRetries):
    """Runs each WATCH as a task, until it has finished or waits."""

    def __init__(self, runner):
        super().__init__()
        self.runner = runner

    def settle(self):
        for _ in range(3):
            self.runner.run(asyncio.sleep(0))

    def watch(self, *keys):
        task = self.runner.get_loop().create_task(self.take_turn(keys))
        self.settle()
        return task

    def retry(self, changed, *others):
        self.record_failure(changed)
        return self.watch(changed, *others)

    def finish(self, task):
        task.result().release()
        self.settle()


@pytest.fixture
def retries(monkeypatch):
    monkeypatch.setattr(watch_retries, "TURN_S", 600)
    monkeypatch.setattr(watch_retries, "MAX_WAIT_S", 600)
    monkeypatch.setattr(watch_retries, "now_ms", lambda: 1.0)
    monkeypatch.setattr(watch_retries, "now_s", count().__next__)
    with asyncio.Runner() as runner:
        yield Retries(runner)


def test_a_hundred_retries_begin_one_at_a_time_and_in_order(retries):
    tasks = [retries.retry("k") for _ in range(100)]
    for number, task in enumerate(tasks, 1):
        assert sum(other.done() for other in tasks) == number
        retries.finish(task)
    assert not retries._queues


def test_retry_waits_for_all_its_contended_keys_and_for_no_others(retries):
    tasks = [retries.retry("a", "unchanged"), retries.retry("b", "unchanged"), retries.retry("c", "a")]
    assert [task.done() for task in tasks] == [True, True, False]


def test_each_failure_makes_only_one_watch_wait(retries):
    retries.retry("k")
    assert retries.watch("k").result() is None


@pytest.mark.parametrize("limit", ["TURN_S", "MAX_WAIT_S"])
def test_retry_goes_ahead_if_the_one_before_it_never_ends(retries, monkeypatch, limit):
    monkeypatch.setattr(watch_retries, limit, 0.01)
    first = retries.retry("k")
    second = retries.runner.run(asyncio.wait_for(retries.retry("k"), 60))
    assert first.result().has_turn == (limit == "MAX_WAIT_S")
    assert not second.queued_for


def test_cancelled_retry_leaves_the_queue(retries):
    first, cancelled, last = (retries.retry("k") for _ in range(3))
    cancelled.cancel()
    retries.settle()
    retries.finish(first)
    assert last.result().has_turn


def test_failures_are_forgotten_beyond_the_limits_of_keys_and_time(retries, monkeypatch):
    for number in range(MAX_KEYS + 1):
        retries.record_failure(str(number))
    assert retries.watch("0").result() is None
    assert retries.watch("1").result().has_turn
    monkeypatch.setattr(watch_retries, "now_ms", lambda: 1.0 + CONTENDED_MS)
    assert retries.watch("2").result() is None


def test_watch_and_exec_together_wait_less_than_a_common_timeout_of_clients():
    assert 2 * watch_retries.MAX_WAIT_S < 1


def test_waits_are_longer_only_while_hundreds_of_commands_wait():
    retries = WatchRetries()
    for _ in range(2):
        with ExitStack() as stack:
            limits_s = [stack.enter_context(retries._waiting()) for _ in range(5000)]
        assert [limits_s[ahead] for ahead in (0, 200, 500, 4999)] == [0.4, 0.4, 1, 2]


@pytest.fixture
def tickets(retries, monkeypatch):
    """A ticket that has the turn on "k", and one that is overdue."""
    monkeypatch.setattr(watch_retries, "MAX_WAIT_S", 0)
    return [retries.runner.run(asyncio.wait_for(retries.retry("k"), 60)) for _ in range(2)]


def read(retries, ticket, arrived_s, version):
    """Return what a WATCH of "k" and "other" sees while both have this version."""

    async def observe(keys):
        return [WatchedKey(key, version, None, 1) for key in keys]

    return retries.runner.run(retries.read(["k", "other"], ticket, arrived_s, observe))


def test_only_overdue_watch_shares_a_read_and_only_one_that_began_after_its_arrival(retries, tickets):
    (holder, overdue), early_s = tickets, watch_retries.now_s()
    read(retries, holder, early_s, 1)
    assert [seen.version for seen in read(retries, overdue, early_s, 2).values()] == [1, 2]
    assert read(retries, overdue, watch_retries.now_s(), 2)["k"].version == 2
    assert read(retries, holder, early_s, 3)["k"].version == 3


def test_overdue_exec_fails_early_only_when_another_version_has_been_read(retries, tickets):
    holder, overdue = tickets
    watched = read(retries, overdue, 0, 1)
    read(retries, holder, 0, 1)
    retries.runner.run(retries.check_overdue(overdue, watched))
    read(retries, holder, 0, 2)
    with pytest.raises(WatchedKeyChanged):
        retries.runner.run(retries.check_overdue(overdue, watched))
