"""The events that a flush and a load leave: whose name they bear, and how they are bounded."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv import __version__
from zkv.core.manager.admin.bulk_changes import DETAIL_CHARS
from zkv.core.manager.admin.flush_limits import OF_CONNECTION, OF_SAME_KEYS, OF_USER
from zkv.core.manager.effects import Send
from zkv.core.manager.event_log import CLIENT_EVENTS_BURST
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import UNIDENTIFIED, ClientRoute, ReaderRoute, UserRoute
from zkv.core.protocol.messages import ANNOUNCE_FLUSH, AdminReply, read
from zkv.monitor.summaries import Summarizer
from zkv.monitor.web.charts import timeline

FLUSH = {"action": "flush", "keys": 2, "request": 1, "namespace": "shop", "account": "ada@host", "detail": "all keys"}
CLERK = UserRoute.of(10, "clerk", b"F")


@pytest.fixture
def harness():
    harness = ManagerHarness()
    for name in "ABC":
        harness.request(wire.HELLO, name, [__version__, [], "", [], None, None, 0])
    harness.run(200)
    harness.admin("user-add", name="clerk", id=10, grants={"shop": True, "catalog": False})
    return harness


def is_accepted(harness, route, verb="record", **changes):
    _, frame = harness.frame(wire.ADMIN, "F", [verb, FLUSH | changes], cluster=0)
    (reply,) = [each.frame for each in harness.step([(route, frame)]) if isinstance(each, Send) and each.route == route]
    return wire.decode_header(reply).kind == wire.ADMIN_REPLY and read(AdminReply, reply).ok


@pytest.mark.parametrize(
    ("route", "who", "user"),
    [(b"F", "an operator", None), (ClientRoute(b"F"), "a client with", None), (CLERK, "the user clerk", "clerk")],
)
def test_event_names_the_identity_of_the_connection_once(harness, route, who, user):
    for _ in range(2):  # the first reply was lost
        assert is_accepted(harness, route, user="someone else")
    (event,) = harness.events_of("flush")
    assert (event.text.startswith(who), event.data["user"], event.data["keys"]) == (True, user, 2)


def test_rule_38_client_may_only_record_changes_that_it_can_have_made(harness):
    for route in ReaderRoute(b"F"), UserRoute.of(UNIDENTIFIED, "", b"F"), UserRoute.of(11, "clerk", b"F"):
        assert not is_accepted(harness, route)
    for namespace in "catalog", "other", "":
        assert not is_accepted(harness, CLERK, namespace=namespace)
    for verb in "events", "rebalance", "users":
        assert not is_accepted(harness, CLERK, verb)
    assert harness.events_of("flush") == []


@pytest.mark.parametrize(
    "changes", [{"action": "reset"}, {"action": []}, {"keys": -1}, {"request": None}, {"detail": 1}, {"namespace": []}]
)
def test_invalid_report_is_refused(harness, changes):
    last = harness.manager.log.last
    assert not is_accepted(harness, b"F", **changes)
    assert harness.manager.log.last == last


def test_reported_text_is_bounded_and_stays_text(harness):
    text = "x) <b>5 ms</b>\n\x1b[2J" + "\0" * 3000
    assert is_accepted(harness, b"F", account=text, detail=text, namespace=text)
    event = harness.admin("events")["events"][-1]
    assert event["text"].isprintable()
    assert len(str(event)) < 4 * DETAIL_CHARS
    assert ")" not in event["account"]
    summarizer = Summarizer()
    summarizer.add_event(event)
    assert summarizer.timeline[-1].text == event["text"]
    assert "<b>" not in timeline(summarizer.timeline)


def test_one_client_cannot_fill_the_log(harness):
    accepted = [is_accepted(harness, CLERK, request=number) for number in range(CLIENT_EVENTS_BURST + 5)]
    assert sum(accepted) == len(harness.events_of("flush")) == CLIENT_EVENTS_BURST
    assert is_accepted(harness, ClientRoute(b"F"))


def announce(harness, route, **changes):
    """Announce a flush, and return whether it has left an event."""
    last = harness.manager.log.last
    assert is_accepted(harness, route, ANNOUNCE_FLUSH, **changes)
    return harness.manager.log.last > last


def test_rule_38_announcement_is_recorded_once_and_only_for_keys_that_the_sender_may_write(harness):
    assert not announce(harness, ReaderRoute(b"F"))
    assert not announce(harness, CLERK, namespace="catalog")
    assert [announce(harness, CLERK, user="someone else") for _ in range(2)] == [True, False]
    (event,) = harness.events_of("flush")
    assert (event.data["user"], event.data["namespace"], event.data["keys"]) == ("clerk", "shop", None)


@pytest.mark.parametrize("verb", ["record", ANNOUNCE_FLUSH])
@pytest.mark.parametrize(("offset_ms", "expected_ms"), [(-150, -150), (60_000, 0)])
def test_event_has_the_earlier_of_the_two_dates(harness, verb, offset_ms, expected_ms):
    started_ms = harness.manager.log.wall_ms + offset_ms
    assert is_accepted(harness, CLERK, verb, started_ms=started_ms)
    (event,) = harness.events_of("flush")
    assert event.time_ms == (started_ms if expected_ms else harness.manager.log.wall_ms)


def test_loops_of_flushes_are_limited_and_hide_no_other_flushes(harness):
    numbers = iter(range(10_000))

    def recorded(route, times, detail="prefix {}"):
        requests = [next(numbers) for _ in range(times)]
        return sum(announce(harness, route, request=each, detail=detail.format(each)) for each in requests)

    assert recorded(CLERK, 200, "the same prefix") == OF_SAME_KEYS.burst
    assert recorded(CLERK, 200) == OF_CONNECTION.burst - OF_SAME_KEYS.burst
    others = [UserRoute.of(10, "clerk", bytes([number])) for number in range(10)]
    assert sum(recorded(route, 20) for route in others) == OF_USER.burst - OF_CONNECTION.burst
    assert recorded(ClientRoute(b"F"), 1, "the same prefix") == 1
