"""A PUBLISH does not overtake a change of subscriptions that its gateway has received earlier."""

import asyncio

import pytest

from tests.simulator.gateway.part import GatewayPart
from tests.simulator.gateway.redis import CLOSED, Redis
from tests.support.hosts import ONE_NODE, on_host
from zkv.gateway import limits
from zkv.gateway.pubsub.subscriber_counts import SubscriberCounts
from zkv.gateway.pubsub.subscriptions import _Feed

ARRIVAL_S = 0.1
"""Virtual time in which a request reaches the gateway."""
SLOW_S = 0.5


def on_gateway(hold="never"):
    times = {"timeout_s": limits.DEADLINE_S, "held_call_s": limits.HELD_CALL_S}
    return on_host(GatewayPart, ONE_NODE, hold=hold, orders_by_key=False, **times)


@pytest.fixture
def delay(monkeypatch):
    """Make each change wait for the nodes for `delay["s"]` longer."""
    delay, catch_up = {"s": SLOW_S}, _Feed.catch_up

    async def slowly(feed, stream):
        await asyncio.sleep(delay["s"])
        await catch_up(feed, stream)

    monkeypatch.setattr(_Feed, "catch_up", slowly)
    return delay


async def connect(part):
    clients = Redis(part.targets[0]), Redis(part.targets[0])
    for client in clients:
        await client("set ready 1")
    return clients


async def send(client, *commands):
    client.send(*commands)
    await asyncio.sleep(ARRIVAL_S)


async def read(client, count):
    return [await client.read() for _ in range(count)]


@pytest.mark.parametrize("database", [0, 1])
@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        ("publish room hi", 1),
        ("set a 1,publish other no,set b 1,publish room hi", 1),
        ("multi,set a 1,publish room hi,exec", ["OK", 1]),
        ("multi,publish other no,publish room hi,exec", [0, 1]),
    ],
)
@on_gateway()
async def test_every_way_to_publish_reaches_the_first_subscriber(part, delay, database, commands, reply):
    listener, speaker = await connect(part)
    await speaker(f"select {database}")
    await send(listener, "subscribe room")
    assert (await speaker.pipeline(*commands.split(",")))[-1] == reply
    assert await read(listener, 2) == [["subscribe", "room", 1], ["message", "room", "hi"]]


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize(
    ("change", "publish"),
    [("SUBSCRIBE room", "publish"), ("psubscribe r?o* r*", "publish"), ("ssubscribe room", "spublish")],
)
@on_gateway()
async def test_change_behind_other_changes_is_not_overtaken(part, delay, change, publish, together):
    listener, speaker = await connect(part)
    commands = ["subscribe user", "ping", change]
    for batch in [commands] if together else [[command] for command in commands]:
        await send(listener, *batch)
    count = len(change.split()) - 1
    assert await speaker(f"{publish} room hi") == count
    *_, confirmation, message = await read(listener, count + 3)
    assert (confirmation[0], message[-2:]) == (change.split()[0].lower(), ["room", "hi"])


@pytest.mark.parametrize(
    ("before", "commands"),
    [
        ("subscribe room", "unsubscribe room"),
        ("subscribe room", "unsubscribe"),
        ("subscribe room", "subscribe user,unsubscribe"),
        ("subscribe user", "subscribe room,unsubscribe"),
        ("psubscribe ro*", "punsubscribe"),
    ],
)
@on_gateway()
async def test_message_after_an_unsubscribe_is_not_counted(part, delay, before, commands):
    listener, speaker = await connect(part)
    await listener(before)
    await send(listener, *commands.split(","))
    assert await speaker("publish room hi") == 0


@pytest.mark.parametrize(
    "commands",
    [
        "subscribe other",
        "psubscribe other*",
        "ssubscribe room",
        "blpop nothing 0,subscribe room",
        "unsubscribe,blpop nothing 0,subscribe room",
        "multi,subscribe room",
    ],
)
@on_gateway()
async def test_publisher_does_not_wait_for_what_cannot_reach_it(part, delay, commands):
    listener, speaker = await connect(part)
    delay["s"] = 2
    await send(listener, *commands.split(","))
    async with asyncio.timeout(1):
        assert await speaker("publish room hi") == 0


@on_gateway()
async def test_publisher_continues_when_the_subscriber_leaves(part, delay):
    listener, speaker = await connect(part)
    delay["s"] = 2
    await send(listener, "subscribe user", "subscribe room")
    await send(speaker, "publish room hi")
    listener.tcp.leave()
    async with asyncio.timeout(1):
        assert await speaker.read() == 0


@on_gateway()
async def test_publisher_continues_when_the_change_is_refused(part, delay):
    listener, speaker = await connect(part)
    await send(listener, "subscribe user", f"subscribe room {'x' * (limits.CHANNEL_BYTES + 1)}")
    assert await speaker("publish room hi") == 0
    assert await read(listener, 2) == [["subscribe", "user", 1], "ERR"]


@on_gateway()
async def test_requests_behind_changes_keep_their_order(part, delay, monkeypatch):
    monkeypatch.setattr(limits, "LOOKAHEAD_REQUESTS", 2)
    listener, _ = await connect(part)
    listener.send("subscribe a", "subscribe b", "unsubscribe a", "unsubscribe b", "ping", "get ready", "get nothing")
    listener.send("subscribe c")
    listener.tcp.send(b"*x\r\n")
    replies = await read(listener, 10)
    assert [reply[1] for reply in replies[:4]] == list("abab")
    assert replies[4:] == ["PONG", "1", None, ["subscribe", "c", 1], "ERR", CLOSED]


@pytest.mark.parametrize(("hold", "outage_s"), [("never", 1), ("always", 4 * limits.DEADLINE_S)])
def test_order_survives_an_outage(hold, outage_s):
    @on_gateway(hold)
    async def check(part):
        listener, speaker = await connect(part)
        part.sim.nodes["server1"].pause()
        await send(listener, "subscribe room")
        speaker.send("publish room hi")
        await asyncio.sleep(outage_s)
        part.sim.nodes["server1"].resume()
        assert await speaker.read() == 1
        assert await read(listener, 2) == [["subscribe", "room", 1], ["message", "room", "hi"]]

    check()


@pytest.mark.parametrize("commands", ["publish room hi", "multi,publish room hi,exec"])
@on_gateway()
async def test_publisher_is_refused_in_time_if_the_change_takes_too_long(part, delay, commands):
    listener, speaker = await connect(part)
    delay["s"] = limits.DEADLINE_S * 0.8
    for channel in ("a", "b", "room"):  # the later two arrive too late to share the wait of the first
        await send(listener, f"subscribe {channel}")
    async with asyncio.timeout(limits.DEADLINE_S + 1):
        assert (await speaker.pipeline(*commands.split(",")))[-1] == "TRYAGAIN"
    await read(listener, 3)
    assert await speaker("publish room again") == 1
    assert await listener.read() == ["message", "room", "again"]


@pytest.mark.parametrize("verb", ["subscribe", "psubscribe", "ssubscribe"])
@on_gateway("always")
async def test_many_changes_share_their_requests_to_the_nodes(part, monkeypatch, verb):
    def count_calls(owner, name):
        def counted(*arguments):
            calls.append(name)
            return original(*arguments)

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, counted)

    calls = []
    count_calls(_Feed, "catch_up")
    count_calls(SubscriberCounts, "_write")
    listener, _ = await connect(part)
    for command in (verb, verb.replace("sub", "unsub")):
        replies = await listener.pipeline(*(f"{command} room{number}" for number in range(300)))
        assert [reply[:2] for reply in replies] == [[command, f"room{number}"] for number in range(300)]
    assert len(calls) < 20


@on_gateway("always")
async def test_acknowledged_subscriptions_are_counted_by_another_gateway(part):
    listener, _ = await connect(part)
    other = Redis(part.targets[1])
    await other("get ready")
    listener.send("subscribe a", "subscribe b", "unsubscribe", "subscribe c", "ping", "subscribe d")
    await read(listener, 5)
    assert await other("pubsub numsub a b c") == ["a", 0, "b", 0, "c", 1]


@on_gateway("always")
async def test_acknowledgement_does_not_wait_for_a_later_blocking_command(part):
    listener, _ = await connect(part)
    listener.send("subscribe a", "unsubscribe a", "blpop nothing 0")
    async with asyncio.timeout(1):
        assert await read(listener, 2) == [["subscribe", "a", 1], ["unsubscribe", "a", 0]]
