"""Step-by-step tests of a watch: what it requests from each node, and how it handles the replies.

The test runs the steps in place of a client front end, and acts as all nodes. Keys S, S2 and S3 are in shard 0, and T
is in shard 1, as in `tests.unit.core.client.harness`. Most tests keep the shards in backoff, where they get ordinary
polls. tests/scenario/waits has the tests of shared waits.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.wording import raises
from tests.unit.client.fake_front_end import FakeFrontEnd
from tests.unit.core.client.harness import CLUSTER, S2, S3, A, B, C, ClientHarness, S, SentRequest, T, map_of
from zkv import Event
from zkv.client.transactions.contention.shared import SharedState
from zkv.client.translate import call_of
from zkv.client.waits import polls
from zkv.client.waits.existence import WaitOperations
from zkv.client.waits.key_watch import KeyWatch
from zkv.client.waits.watch import Watch, WatchOperations
from zkv.client.waits.watch_requests import tokens_plan, watch_plan
from zkv.core import operations
from zkv.core.client.sending import STEP_OPS, WINDOW
from zkv.core.client.state import ClientState
from zkv.core.client.waits.results import store_doubt
from zkv.core.protocol import wire
from zkv.errors import ProtocolError, TimedOut, UsageError, WatchLost

PUT, DELETE, EXPIRE = wire.PUT_EVENT, wire.DELETE_EVENT, wire.EXPIRE_EVENT


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the backoff. No time passes in these tests, so every reply would otherwise count as an early one."""
    monkeypatch.setattr(polls, "BACKOFF_S", 0.0)


def events(*rows: tuple[int, int, str, Any]) -> list[Any]:
    """Return the value of a WATCH reply for rows of (version, kind, key, value)."""
    versions, kinds, keys, values = zip(*rows, strict=True)
    return [wire.pack_u64(versions), bytes(kinds), list(keys), list(values), wire.pack_u64([0] * len(rows))]


class WatchHarness:
    """A watch that starts at version 100 of both shards. A is the primary of shard 0, and B of shard 1."""

    def __init__(self, since: Any = None) -> None:
        self.harness = ClientHarness()
        self.front_end = FakeFrontEnd(self.harness)
        self.watch = WatchOperations(self.front_end, "k", since)
        self.is_in_backoff = True
        """Whether each shard is put into backoff before it is polled, as after shared waits that ended in doubt."""

    def begin(self, token: int = 100) -> list[SentRequest]:
        """Start the watch, and return the requests for its tokens."""
        asked: list[SentRequest] = []

        def send_tokens() -> None:
            asked.extend(self.harness.requests())
            primaries = [shard.primary for shard in self.harness.core.map.shards]
            for request in asked:
                self.harness.reply(request, [token], None, [wire.pack_u64([token] * primaries.count(request.to))])

        self.front_end.run(self.watch._begin_steps(), send_tokens)
        return asked

    def sent(self) -> dict[int, SentRequest]:
        """Return the requests sent since the last call, by node."""
        return {request.to: request for request in self.harness.requests()}

    def reply(self, replies: dict[int, list[tuple[int, Any]]], statuses: dict[int, list[int]] | None = None) -> None:
        """Reply to the open requests. `replies` maps each node to the (version, value) of each operation."""
        sent = self.sent()
        assert sent.keys() == replies.keys()
        for boot, rows in replies.items():
            versions, values = [version for version, _ in rows], [value for _, value in rows]
            self.harness.reply(sent[boot], versions, (statuses or {}).get(boot), values)

    def next(self, *responders: Any, until_s: float = 0.0) -> Event | None:
        if self.is_in_backoff:
            self.watch._backoff = dict.fromkeys(self.watch._unpolled(), polls.POLL_AT_ONCE) | self.watch._backoff
        found = self.front_end.run(self.watch._next_steps(until_s), *responders)
        assert found is None or isinstance(found, Event)
        return found


@pytest.fixture
def watched() -> WatchHarness:
    watched = WatchHarness()
    watched.begin()
    return watched


def test_watch_polls_each_primary_once_from_its_token(watched: WatchHarness) -> None:
    assert watched.next() is None
    sent = watched.sent()
    assert sent.keys() == {A, B}
    for boot, shard in ((A, 0), (B, 1)):
        request = sent[boot]
        assert (request.op, request.keys, request.operands, request.shards) == (operations.WATCH, ["k"], [100], [shard])
    assert watched.next() is None
    assert watched.sent() == {}  # one request at a time for each node


def test_watch_starts_from_current_tokens() -> None:
    watched = WatchHarness()
    with pytest.raises(UsageError, match="async with"):
        watched.watch.position  # noqa: B018
    assert [request.operands for request in watched.begin(7)] == [[wire.NOW], [wire.NOW]]
    assert watched.watch.position == {"cluster": f"{CLUSTER:016x}", "versions": [7, 7]}


def test_events_are_delivered_in_order_and_advance_tokens(watched: WatchHarness) -> None:
    first = watched.next(
        lambda: watched.reply(
            {A: [(112, events((105, PUT, S, 1), (110, DELETE, S, None)))], B: [(107, events((107, EXPIRE, T, None)))]}
        )
    )
    assert first == Event("put", S, 1, 105)
    assert watched.watch.position["versions"] == [105, 100]  # what was delivered, not what was fetched
    assert [watched.next(), watched.next()] == [Event("delete", S, None, 110), Event("expire", T, None, 107)]
    assert watched.sent() == {}
    assert watched.next() is None
    assert watched.watch.position["versions"] == [112, 107]
    assert {boot: request.operands for boot, request in watched.sent().items()} == {A: [112], B: [107]}


def test_events_up_to_token_are_not_delivered_again(watched: WatchHarness) -> None:
    rows = (99, PUT, S, 0), (100, PUT, S, 1), (101, PUT, S, 2)
    first = watched.next(lambda: watched.reply({A: [(101, events(*rows))], B: [(100, None)]}))
    assert first == Event("put", S, 2, 101)
    again = lambda: watched.reply({A: [(101, events(*rows))], B: [(90, None)]})  # noqa: E731
    assert watched.next(again) is None
    assert watched.watch.position["versions"] == [101, 100]


def test_interrupt_while_handling_reply_causes_no_duplicate(watched: WatchHarness) -> None:
    """The interrupt comes after the events are queued and before the poll is removed, so the reply is handled twice."""
    watched.next()
    (poll, *_) = [poll for poll in watched.watch._polls.values() if list(poll.shards) == [0]]
    watched.reply({A: [(102, events((101, PUT, S, 1), (102, PUT, S, 2)))], B: [(100, None)]})
    watched.watch._handle_reply(poll, poll.pending.call, polls._shard_replies(poll.pending.call))
    assert [watched.next(), watched.next(), watched.next()] == [Event("put", S, 1, 101), Event("put", S, 2, 102), None]


def test_watch_lost_is_raised_after_fetched_events(watched: WatchHarness) -> None:
    first = watched.next(
        lambda: watched.reply({A: [(101, events((101, PUT, S, 1)))], B: [(100, None)]}, {B: [wire.GONE]})
    )
    assert first == Event("put", S, 1, 101)
    for _ in range(2):
        with pytest.raises(WatchLost) as raised:
            watched.next()
        assert raised.value.shard == 1


def test_moved_shard_joins_the_poll_of_its_new_primary(watched: WatchHarness) -> None:
    watched.next()
    sent = watched.sent()
    watched.harness.reply(sent[A], [100], None, [None])
    watched.harness.send_map(map_of((B, A), (B, C), version=2))
    assert watched.next() is None
    assert watched.next() is None
    assert [list(pending.call.shards) for pending in watched.front_end.cancelled] == [[1]]
    request = watched.sent()[B]
    assert (request.shards, request.operands) == ([0, 1], [100, 100])


def test_unavailable_shard_is_polled_separately() -> None:
    watched = WatchHarness()
    watched.harness.send_map(map_of((A, B), (A, C), version=2))
    watched.begin()
    assert watched.next() is None
    request = watched.sent()[A]
    assert request.shards == [0, 1]
    value = events((101, PUT, S, 1))
    watched.harness.reply(request, [101, 100], [wire.OK, wire.NOT_READY], [value, None])
    assert watched.next() == Event("put", S, 1, 101)  # delivered at once, without waiting for shard 1
    assert len(watched.front_end.cancelled) == 1
    watched.is_in_backoff = False
    assert watched.next() is None
    assert [(list(poll.shards), poll.is_shared) for poll in watched.watch._polls.values()] == [
        ([0], True),
        ([1], False),
    ]


def test_early_empty_reply_causes_backoff(watched: WatchHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without events delays its reply unless it has too many watches, so it must not be polled again at once."""
    monkeypatch.setattr(polls, "BACKOFF_S", 1e9)
    watched.next(lambda: watched.reply({A: [(101, events((101, PUT, S, 1)))], B: [(100, None)]}))
    assert watched.next() is None
    assert watched.sent().keys() == {A}


def test_timed_out_polls_are_repeated_from_same_tokens(watched: WatchHarness) -> None:
    watched.next()
    watched.harness.requests()
    watched.harness.wait(2000.0)  # the poll timeout
    assert watched.next() is None
    assert watched.next() is None
    assert [list(poll.shards) for poll in watched.watch._polls.values()] == [[0], [1]]
    assert watched.watch.position["versions"] == [100, 100]


def test_timeout_of_polls_doubles_while_they_fail(watched: WatchHarness) -> None:
    timeouts_s, begin = [], watched.front_end.begin
    watched.front_end.begin = lambda plan: (timeouts_s.append(plan.timeout_s), begin(plan))[1]
    for _ in range(3):
        watched.next()
        watched.harness.wait(2000.0)
        watched.next()
    assert timeouts_s == [2, 2, 4, 4, 5, 5]


def test_watches_that_start_at_once_stay_within_the_window() -> None:
    harness = ClientHarness()
    for _ in range(100):
        FakeFrontEnd(harness).begin(tokens_plan("", ["k"], [0]))
    assert len(harness.requests()) == WINDOW


def test_polls_that_expire_unsent_do_not_delay_later_ones() -> None:
    harness = ClientHarness()
    harness.silent.add(A)
    for timeout_ms in [50.0] * 2 * STEP_OPS + [2000.0]:
        harness.core.submit(call_of(watch_plan(["k"], [100], [0], None, None), harness.now_ms, timeout_ms))
    harness.step()
    harness.wait(100.0)
    harness.step(A, wire.encode(wire.HELLO_ACK, CLUSTER, A, 0, 1, [harness.now_ms, int(harness.node_ms(A)), "name"]))
    assert len(harness.requests()) == 1


def test_shared_wait_in_doubt_is_repeated_before_an_ordinary_poll_and_again_under_a_new_map(
    watched: WatchHarness,
) -> None:
    def is_shared_after_doubt() -> bool:
        for poll in watched.watch._polls.values():
            watched.harness.core.abandon(poll.pending.call)
            store_doubt(poll.pending.call)
        watched.next(), watched.next()
        return all(poll.is_shared for poll in watched.watch._polls.values())

    watched.is_in_backoff = False
    watched.next()
    assert [is_shared_after_doubt() for _ in range(2)] == [True, True]
    watched.harness.send_map(map_of((A, C), (B, C), version=2))
    assert [is_shared_after_doubt() for _ in range(3)] == [True, True, False]


def test_watch_resumes_from_position_of_same_cluster_only() -> None:
    position = {"cluster": f"{CLUSTER:016x}", "versions": [55, 77]}
    watched = WatchHarness(position)
    assert watched.watch.position == position
    watched.front_end.run(watched.watch._begin_steps(), lambda: watched.reply({A: [(55, None)], B: [(77, None)]}))
    assert watched.next() is None
    assert {boot: request.operands for boot, request in watched.sent().items()} == {A: [55], B: [77]}
    for wrong in ({**position, "versions": [1]}, {**position, "cluster": "0"}):
        other = WatchHarness(wrong)
        with pytest.raises(WatchLost, match="since="):
            other.front_end.run(other.watch._begin_steps())


def test_close_discards_undelivered_events(watched: WatchHarness) -> None:
    first = watched.next(
        lambda: watched.reply({A: [(102, events((101, PUT, S, 1), (102, PUT, S, 2)))], B: [(100, None)]})
    )
    assert first is not None
    watched.front_end.run(watched.watch._close_steps())
    assert watched.next() is None
    assert watched.watch.position["versions"] == [101, 100]


@pytest.mark.parametrize(
    "value",
    [
        [b"", b"", [], []],
        [b"abc", b"\0", ["k"], [1], b""],
        [wire.pack_u64([101]), b"\0", [], [], b""],
        events((101, 9, S, 1)),
        events((105, PUT, S, 1), (104, PUT, S, 1)),
        5,
    ],
)
def test_malformed_reply_raises_protocol_error(watched: WatchHarness, value: Any) -> None:
    with pytest.raises(ProtocolError):
        watched.next(lambda: watched.reply({A: [(105, value)], B: [(100, None)]}))


def test_second_concurrent_waiter_is_rejected(watched: WatchHarness) -> None:
    steps = watched.watch._next_steps(float("inf"))
    next(steps)
    with raises(UsageError):
        watched.next()
    steps.close()  # as an interrupt does
    assert watched.next() is None
    assert issubclass(Watch, WatchOperations)


# --- wait ----------------------------------------------------------------------------------------------------------


class Waiter(WaitOperations):
    manager = "tcp://m:1"
    namespace = None
    timeout_s = 5.0

    def _shared_state(self):
        return SharedState(ClientState(1), float)


@pytest.fixture
def in_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the shards of a wait into backoff before each poll."""
    changes_steps = KeyWatch.changes_steps

    def steps(self: KeyWatch, wait_s: float, others: Any = ()) -> Any:
        for watch in (self, *others):
            watch._backoff = dict.fromkeys(watch._watched, polls.POLL_AT_ONCE)
        return changes_steps(self, wait_s, others)

    monkeypatch.setattr(KeyWatch, "changes_steps", steps)


@pytest.mark.usefixtures("in_backoff")
def test_wait_watches_only_missing_keys() -> None:
    harness = ClientHarness()
    front_end = FakeFrontEnd(harness)
    sent: list[SentRequest] = []

    def responder(value: Any, version: int = 100, status: int = wire.OK) -> Any:
        def reply() -> None:
            for request in harness.requests():
                sent.append(request)
                count = len(request.keys)
                values = [value(key) if callable(value) else value for key in request.keys]
                harness.reply(request, [version] * count, [status] * count, values)

        return reply

    def put(key: str) -> Any:
        return events((101, PUT, f"{key} and more", 1), (102, PUT, key, 1)) if key == T else None

    front_end.run(
        Waiter()._wait_steps([S, T, S], 60.0),
        responder(lambda key: key == "neither"),  # both keys are missing
        responder(None),  # the tokens from which to watch
        responder(lambda key: key == S),  # S was put meanwhile
        responder(None),  # no event for a while
        responder(None, status=wire.GONE),  # the history is lost, so the wait starts again
        responder(None),
        responder(False),
        responder(put, version=102),
    )
    assert [(request.op, request.keys, request.operands) for request in sent] == [
        (operations.EXISTS, [S], None),
        (operations.EXISTS, [T], None),
        (operations.WATCH, ["\0"], [wire.NOW]),
        (operations.WATCH, ["\0"], [wire.NOW]),
        (operations.EXISTS, [S], None),
        (operations.EXISTS, [T], None),
        (operations.WATCH, [T], [100]),
        (operations.WATCH, [T], [100]),
        (operations.WATCH, ["\0"], [wire.NOW]),
        (operations.EXISTS, [T], None),
        (operations.WATCH, [T], [100]),
    ]


@pytest.mark.usefixtures("in_backoff")
def test_wait_polls_each_prefix_of_a_shard_once() -> None:
    harness = ClientHarness()
    front_end = FakeFrontEnd(harness)
    sent: list[tuple[Any, Any]] = []

    def responder(value: Any, version: int = 100) -> Any:
        def reply() -> None:
            for request in harness.requests():
                sent.append((request.keys, request.operands))
                count = len(request.keys)
                values = [value[key] if type(value) is dict else value for key in request.keys]
                harness.reply(request, [version] * count, [wire.OK] * count, values)

        return reply

    first, second, other = S, S2, S3.encode()  # a str key and a bytes key have no common prefix
    front_end.run(
        Waiter()._wait_steps([first, other, second], 60.0),
        responder(False),
        responder(None),
        responder(None),
        responder(False),
        responder({"k": events((103, PUT, first, 1)), other: events((101, PUT, other, 1))}, 103),
        responder(events((105, PUT, second, 1)), 105),
    )
    assert sent[3:] == [([first, other, second], None), (["k"], [100]), ([other], [100]), ([second], [103])]


def test_wait_with_zero_timeout_checks_its_keys_once() -> None:
    harness = ClientHarness()
    run = FakeFrontEnd(harness).run
    run(Waiter()._wait_steps([S], 0.0), lambda: harness.reply(harness.request(), [100], None, [True]))
    with pytest.raises(TimedOut, match=rf"^1 .* 0 s: '{S}'$"):
        run(Waiter()._wait_steps([S], 0.0), lambda: harness.reply(harness.request(), [0], None, [False]))


def test_wait_does_not_report_keys_as_missing_if_their_node_is_silent() -> None:
    harness = ClientHarness()
    with pytest.raises(TimedOut, match=r"^no reply|not responding"):
        FakeFrontEnd(harness).run(Waiter()._wait_steps([S], 0.0), lambda: harness.wait(2000.0))
