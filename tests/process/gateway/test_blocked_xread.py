"""A blocking XREAD misses no entry that Redis would deliver, and gets none that was known to be older."""

import asyncio
import threading

import pytest

from tests.support.gateway import OK, Typed
from tests.support.services import until
from zkv.gateway import limits
from zkv.gateway.execution.database import Database

pytestmark = pytest.mark.process
NIL = Typed("*", b"-1")
POLL = ["xread", "block", 1, "streams", "s", "$"]


def ids_of(reply):
    return [entry[0] for _, entries in reply for entry in entries]


@pytest.mark.parametrize("streams", ["s $", "t s $ $"])
@pytest.mark.parametrize(
    "adding",
    [
        [["xadd", "s", "*", "f", "x"]],
        [["multi"], ["xadd", "s", "*", "f", "x"], ["exec"]],
        [["eval", "redis.call('xadd', 's', '7-1', 'f', 'x')", 0]],
    ],
    ids=["alone", "exec", "script"],
)
def test_reader_gets_an_entry_whose_xadd_overtakes_it(ask, block, gateway, monkeypatch, streams, adding):
    assert ask("xadd", "s", "1-1", "f", "old") == b"1-1"
    has_arrived, may_continue, execute = threading.Event(), threading.Event(), Database.execute

    async def delay_first(self, plan):
        if not has_arrived.is_set():
            has_arrived.set()
            await asyncio.to_thread(may_continue.wait, 60)
        return await execute(self, plan)

    monkeypatch.setattr(Database, "execute", delay_first)
    reader = block(f"xread block 0 streams {streams}", waits=False)
    until(has_arrived.is_set, "the XREAD has arrived")
    ask.pipeline(adding)
    may_continue.set()
    assert ids_of(reader.read()) == [ask("xrange", "s", "(1-1", "+")[0][0]]
    assert not gateway.dollars.at((0, "s"))


def test_poll_continues_where_the_previous_one_has_timed_out(ask, kv, monkeypatch):
    monkeypatch.setattr(limits, "POLL_GAP_S", 600)
    assert ask(*POLL) == ask(*POLL) == NIL
    entry_id = kv.stream("s").add("x")
    assert ids_of(ask(*POLL)) == [entry_id.encode()]
    assert ask(*POLL) == NIL


@pytest.mark.parametrize("entry_id", ["*", "7-1"])
def test_poll_skips_an_entry_whose_xadd_lies_between_two_polls(ask, block, monkeypatch, entry_id):
    monkeypatch.setattr(limits, "POLL_GAP_S", 600)
    assert ask(*POLL) == NIL
    assert type(block(f"xadd s {entry_id} f x", waits=False).read()) is bytes
    assert ask(*POLL) == NIL


def test_poll_begins_anew_after_another_command_or_a_pause(ask, gateway, kv):
    assert ask(*POLL) == NIL
    kv.stream("s").add("x")
    assert ask.pipeline([["xlen", "s"], POLL]) == [1, NIL]
    kv.stream("s").add("y")
    until(lambda: not gateway.dollars.at((0, "s")), "the gateway has forgotten the poll")
    assert ask(*POLL) == NIL


def test_dollar_stands_for_the_last_id_and_not_for_the_last_entry(ask, block):
    assert (ask("xadd", "s", "5-1", "f", "x"), ask("xsetid", "s", "9-1")) == (b"5-1", OK)
    reader = block("xread block 0 streams s $")
    ask.pipeline([["xsetid", "s", "5-1"], ["xadd", "s", "6-1", "f", "x"], ["xadd", "s", "10-1", "f", "x"]])
    assert ids_of(reader.read()) == [b"10-1"]


def test_reader_keeps_waiting_while_its_key_has_another_type(ask, block):
    reader, other = block("xread block 0 streams s $"), block("xread block 0 streams s t $ $")
    assert (ask("set", "s", "text"), ask("xadd", "t", "1-1", "f", "x")) == (OK, b"1-1")
    assert ids_of(other.read()) == [b"1-1"]
    assert (ask("del", "s"), ask("xadd", "s", "2-1", "f", "x")) == (1, b"2-1")
    assert ids_of(reader.read()) == [b"2-1"]
