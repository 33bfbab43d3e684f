"""A watch, step by step: what it asks each node, and what it makes of the answers.

The test runs the steps, as a face of the client does, and plays all nodes. Keys S, S2 and S3 are in shard 0, T is in
shard 1, as in `client_talk`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest

from tests.unit.core.client.harness import CLUSTER, S2, S3, A, B, C, ClientHarness, Request, S, T, map_of
from zkv import Event
from zkv.client import watch
from zkv.client.plans import Begin, Cancel, FetchMap, Many, Pause, WaitAny
from zkv.client.recipes.waits import WaitOperations
from zkv.client.translate import call_of, outcome_of
from zkv.client.watch import Watch, WatchOperations
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.errors import ProtocolError, TimedOut, UsageError, WatchLost
from zkv.values import TYPED

PUT, DELETE, EXPIRE = wire.PUT_EVENT, wire.DELETE_EVENT, wire.EXPIRE_EVENT


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """In these tests no time passes. So a watch must not pause before it asks a shard again, nor take a quick answer
    for that of a node with too many watches."""
    monkeypatch.setattr(watch, "BACKOFF_S", 0.0)


class Standing:
    """A call under way, as hosts know it."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self.given_up = False

    @property
    def done(self) -> bool:
        return self.call.done


class Face:
    """Runs the steps of an operation in the place of a client."""

    _codec = TYPED
    manager = "tcp://m:1"
    namespace = None
    timeout_s = 5.0

    def __init__(self, talk: ClientHarness) -> None:
        self.talk = talk
        self.pauses: list[float] = []
        self.given_up: list[Any] = []

    def begin(self, plan: Many[Any], timeout_ms: float = 2000.0) -> Call:
        call = self.talk.core.submit(call_of(plan, self.talk.now_ms, timeout_ms))
        self.talk.step()
        return call

    def run(self, steps: Generator[Any, Any, Any], *answers: Any) -> Any:
        """Run the steps to their end, and return the result. `answers`: functions that play the nodes; the next one is
        called whenever a step waits for an answer."""
        left = list(answers)
        try:
            step = next(steps)
            while True:
                outcome: Any = None
                if type(step) is FetchMap:
                    outcome = self.talk.core.map
                elif type(step) is Many:
                    call = self.begin(step)
                    while not call.done:
                        left.pop(0)()
                    outcome = outcome_of(step, call, self.talk.core.map, self.manager)
                elif type(step) is Begin:
                    outcome = Standing(self.begin(step.plan))
                elif type(step) is WaitAny:
                    while not any(one.done for one in step.pending) and left:
                        left.pop(0)()
                    outcome = self.talk.core.map
                elif type(step) is Pause:
                    self.pauses.append(step.seconds)
                elif type(step) is Cancel:
                    self.given_up += step.pending
                else:
                    raise AssertionError(f"a step of kind {type(step)}")
                step = steps.send(outcome)
        except StopIteration as end:
            assert not left, "not all answers were asked for"
            return end.value


def events(*rows: tuple[int, int, str, Any]) -> list[Any]:
    """The value of an answer to WATCH, from rows of (version, kind, key, value)."""
    versions, kinds, keys, values = zip(*rows, strict=True)
    return [wire.pack_u64(versions), bytes(kinds), list(keys), list(values), wire.pack_u64([0] * len(rows))]


class Watched:
    """A watch that begins at version 100 of both shards; A is primary of shard 0, B of shard 1."""

    def __init__(self, since: Any = None) -> None:
        self.talk = ClientHarness()
        self.face = Face(self.talk)
        self.watch = WatchOperations(self.face, "k", since)

    def begin(self) -> None:
        self.face.run(self.watch._begin_steps(), lambda: self.reply({A: [(100, None)], B: [(100, None)]}))

    def asked(self) -> dict[int, Request]:
        """The requests sent since the last call, by node."""
        return {request.to: request for request in self.talk.requests()}

    def reply(self, answers: dict[int, list[tuple[int, Any]]], statuses: dict[int, list[int]] | None = None) -> None:
        """Answer the open requests. `answers`: node -> (version, value) of each operation."""
        asked = self.asked()
        assert asked.keys() == answers.keys()
        for boot, rows in answers.items():
            versions, values = [version for version, _ in rows], [value for _, value in rows]
            self.talk.reply(asked[boot], versions, (statuses or {}).get(boot), values)

    def next(self, *answers: Any, until_s: float = 0.0) -> Event | None:
        found = self.face.run(self.watch._next_steps(until_s), *answers)
        assert found is None or isinstance(found, Event)
        return found


@pytest.fixture
def watched() -> Watched:
    watched = Watched()
    watched.begin()
    return watched


def test_it_begins_now_and_asks_each_node_for_what_follows(watched: Watched) -> None:
    assert watched.next() is None
    asked = watched.asked()
    assert asked.keys() == {A, B}
    for boot, shard in ((A, 0), (B, 1)):
        request = asked[boot]
        assert (request.op, request.keys, request.operands, request.shards) == (operations.WATCH, ["k"], [100], [shard])
    assert watched.next() is None
    assert watched.asked() == {}  # one request at a time for each node


def test_where_it_begins_is_asked_for() -> None:
    watched = Watched()
    with pytest.raises(UsageError, match="not begun"):
        watched.watch.position  # noqa: B018
    looked = []

    def look() -> None:
        looked.append(watched.talk.requests())
        for request in looked[0]:
            watched.talk.reply(request, [7], None, [None])

    watched.face.run(watched.watch._begin_steps(), look)
    assert [request.operands for request in looked[0]] == [[wire.NOW], [wire.NOW]]
    assert watched.watch.position == {"cluster": f"{CLUSTER:016x}", "versions": [7, 7]}


def test_events_come_in_order_and_the_next_question_follows_them(watched: Watched) -> None:
    one = watched.next(
        lambda: watched.reply(
            {A: [(112, events((105, PUT, S, 1), (110, DELETE, S, None)))], B: [(107, events((107, EXPIRE, T, None)))]}
        )
    )
    assert one == Event("put", S, 1, 105)
    assert watched.watch.position["versions"] == [105, 100]  # what was delivered, not what was fetched
    assert [watched.next(), watched.next()] == [Event("delete", S, None, 110), Event("expire", T, None, 107)]
    assert watched.asked() == {}
    assert watched.next() is None
    assert watched.watch.position["versions"] == [112, 107]
    assert {boot: request.operands for boot, request in watched.asked().items()} == {A: [112], B: [107]}


def test_what_was_told_before_is_not_told_again(watched: Watched) -> None:
    rows = (99, PUT, S, 0), (100, PUT, S, 1), (101, PUT, S, 2)
    first = watched.next(lambda: watched.reply({A: [(101, events(*rows))], B: [(100, None)]}))
    assert first == Event("put", S, 2, 101)
    again = lambda: watched.reply({A: [(101, events(*rows))], B: [(90, None)]})  # noqa: E731
    assert watched.next(again) is None
    assert watched.watch.position["versions"] == [101, 100]


def test_an_interrupt_while_answers_are_taken_makes_no_duplicate(watched: Watched) -> None:
    """The interrupt comes after the events were queued and before the request was forgotten. So the same answer is
    taken twice."""
    watched.next()
    (poll, *_) = [poll for poll in watched.watch._polls.values() if list(poll.shards) == [0]]
    watched.reply({A: [(102, events((101, PUT, S, 1), (102, PUT, S, 2)))], B: [(100, None)]})
    watched.watch._handle_reply(poll, poll.pending.call, watch._shard_replies(poll.pending.call))
    assert [watched.next(), watched.next(), watched.next()] == [Event("put", S, 1, 101), Event("put", S, 2, 102), None]


def test_a_history_that_is_gone_is_said_after_what_came(watched: Watched) -> None:
    first = watched.next(
        lambda: watched.reply({A: [(101, events((101, PUT, S, 1)))], B: [(100, None)]}, {B: [wire.GONE]})
    )
    assert first == Event("put", S, 1, 101)
    for _ in range(2):
        with pytest.raises(WatchLost) as raised:
            watched.next()
        assert raised.value.shard == 1


def test_who_moves_is_asked_at_the_new_place_and_with_the_others_there(watched: Watched) -> None:
    watched.next()
    asked = watched.asked()
    watched.talk.reply(asked[A], [100], None, [None])
    watched.talk.send_map(map_of((B, A), (B, C), version=2))
    assert watched.next() is None
    assert watched.asked() == {}  # B answers before it is asked again
    watched.talk.reply(asked[B], [100], None, [None])
    assert watched.next() is None
    assert watched.next() is None
    request = watched.asked()[B]
    assert (request.shards, request.operands) == ([0, 1], [100, 100])


def test_a_shard_that_gives_trouble_is_left_alone_then_asked_by_itself() -> None:
    watched = Watched()
    watched.talk.send_map(map_of((A, B), (A, C), version=2))
    watched.face.run(watched.watch._begin_steps(), lambda: watched.reply({A: [(100, None), (100, None)]}))
    assert watched.next() is None
    request = watched.asked()[A]
    assert request.shards == [0, 1]
    told = events((101, PUT, S, 1))
    watched.talk.reply(request, [101, 100], [wire.OK, wire.NOT_READY], [told, None])
    assert watched.next() == Event("put", S, 1, 101)  # at once: the others need not wait
    assert len(watched.face.given_up) == 1
    assert watched.next() is None
    assert [poll.shards for poll in watched.watch._polls.values()] == [[0], [1]]


def test_who_is_turned_away_waits_a_moment(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without events waits before it answers, unless it has too many watches. So after a quick answer without
    events it is not asked again at once."""
    monkeypatch.setattr(watch, "BACKOFF_S", 1e9)
    watched.next(lambda: watched.reply({A: [(101, events((101, PUT, S, 1)))], B: [(100, None)]}))
    assert watched.next() is None
    assert watched.asked().keys() == {A}


def test_nobody_is_there(watched: Watched) -> None:
    """No node answers. The watch asks again from the same tokens."""
    watched.next()
    watched.talk.requests()
    watched.talk.wait(2000.0)  # the questions' deadline
    assert watched.next() is None
    assert watched.next() is None
    assert [poll.shards for poll in watched.watch._polls.values()] == [[0], [1]]
    assert watched.watch.position["versions"] == [100, 100]


def test_going_on_elsewhere() -> None:
    position = {"cluster": f"{CLUSTER:016x}", "versions": [55, 77]}
    watched = Watched(position)
    assert watched.watch.position == position
    watched.face.run(watched.watch._begin_steps())
    assert watched.next() is None
    assert {boot: request.operands for boot, request in watched.asked().items()} == {A: [55], B: [77]}
    for wrong in ({**position, "versions": [1]}, {**position, "cluster": "0"}):
        other = Watched(wrong)
        with pytest.raises(WatchLost, match="another cluster"):
            other.face.run(other.watch._begin_steps())


def test_closing(watched: Watched) -> None:
    first = watched.next(
        lambda: watched.reply({A: [(102, events((101, PUT, S, 1), (102, PUT, S, 2)))], B: [(100, None)]})
    )
    assert first is not None
    watched.face.run(watched.watch._close_steps())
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
def test_answers_that_cannot_be_read(watched: Watched, value: Any) -> None:
    with pytest.raises(ProtocolError):
        watched.next(lambda: watched.reply({A: [(105, value)], B: [(100, None)]}))


def test_one_waits_at_a_time(watched: Watched) -> None:
    steps = watched.watch._next_steps(float("inf"))
    next(steps)
    with pytest.raises(UsageError, match="make one for each"):
        watched.next()
    steps.close()  # as an interrupt does
    assert watched.next() is None
    assert issubclass(Watch, WatchOperations)


# --- wait ----------------------------------------------------------------------------------------------------------


class Waiting(WaitOperations):
    manager = "tcp://m:1"
    namespace = None
    timeout_s = 5.0


def test_waiting_watches_what_is_missing_and_nothing_else() -> None:
    talk = ClientHarness()
    face = Face(talk)
    asked: list[Request] = []

    def answer(value: Any, version: int = 100, status: int = wire.OK) -> Any:
        def reply() -> None:
            for request in talk.requests():
                asked.append(request)
                count = len(request.keys)
                values = [value(key) if callable(value) else value for key in request.keys]
                talk.reply(request, [version] * count, [status] * count, values)

        return reply

    def put(key: str) -> Any:
        return events((101, PUT, f"{key} and more", 1), (102, PUT, key, 1)) if key == T else None

    face.run(
        Waiting()._wait_steps([S, T, S], 60.0),
        answer(lambda key: key == "neither"),  # both keys are missing
        answer(None),  # the tokens from which to watch
        answer(lambda key: key == S),  # S was put meanwhile
        answer(None),  # no event for a while
        answer(None, status=wire.GONE),  # the node no longer knows what came since: begin anew
        answer(None),
        answer(False),
        answer(put, version=102),
    )
    assert [(request.op, request.keys, request.operands) for request in asked] == [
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


def test_waiting_asks_for_each_shard_once() -> None:
    """Keys of one shard with a common prefix are watched together. Others are watched one after the other, each from
    its own token."""
    talk = ClientHarness()
    face = Face(talk)
    asked: list[tuple[Any, Any]] = []

    def answer(value: Any, version: int = 100) -> Any:
        def reply() -> None:
            for request in talk.requests():
                asked.append((request.keys, request.operands))
                count = len(request.keys)
                talk.reply(request, [version] * count, [wire.OK] * count, [value] * count)

        return reply

    one, two, other = S, S2, S3.encode()  # a str key and a bytes key never begin alike
    face.run(
        Waiting()._wait_steps([one, other, two], 60.0),
        answer(False),
        answer(None),
        answer(False),
        answer(events((103, PUT, one, 1)), 103),
        answer([wire.pack_u64([101]), bytes([PUT]), [other], [1], wire.pack_u64([0])], 105),
        answer(events((105, PUT, two, 1)), 105),
    )
    assert asked[2:] == [([one, other, two], None), (["k"], [100]), ([other], [100]), ([two], [103])]


def test_waiting_in_vain_takes_no_longer() -> None:
    face = Face(ClientHarness())
    with pytest.raises(TimedOut, match="1 key does not exist after 0 s: 'key'"):
        face.run(Waiting()._wait_steps(["key"], 0.0))
