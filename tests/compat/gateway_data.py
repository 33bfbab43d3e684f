"""Writes data through a gateway for `write_fixtures`, and checks that today's gateway reads it.

Never change a value here, because the committed fixtures contain it.
"""

from contextlib import contextmanager
from hashlib import sha1
from unittest import mock

import pytest

from tests.compat.contents import LONG_S
from tests.compat.support import WAIT_S, cli
from tests.support.gateway import OK, RawClient, Typed, error_of, gateway_in_thread
from zkv.gateway import limits
from zkv.gateway.execution.cursors import CURSORS

SCRIPT = b"return {redis.call('get', KEYS[1]), ARGV[1]}"
RANKS = [b"%04d" % rank for rank in range(1001)]
"""The members of a sorted set that has more than one page of ZSCAN."""
WRITES = [
    ["set", "text", "grüße"],
    ["set", b"\xff key", b"\x00\xff"],
    ["set", "counter", "2"],
    ["incrby", "counter", "3"],
    ["incrbyfloat", "float", "1.5"],
    ["setbit", "bits", "8", "1"],
    ["set", "expiring", "later", "ex", int(LONG_S)],
    ["hset", "hash", "name", "ada", b"\xff", "1"],
    ["hincrby", "hash", "visits", "7"],
    ["rpush", "list", "a", b"\xff"],
    ["linsert", "list", "after", "a", "1"],
    ["sadd", "set", "1", "a", b"\xff"],
    ["zadd", "scores", "-inf", "lowest", "2.5", b"\xff"],
    ["zadd", "ranks", *(word for rank in RANKS for word in (int(rank), rank))],
    ["xadd", "stream", "1-1", "field", "value"],
    ["xadd", "stream", "2-0", "twice", "1", "twice", b"\xff"],
    ["script", "load", SCRIPT],
    ["select", "1"],
    ["set", "text", "in database 1"],
    ["select", "0"],
]
MESSAGES = [["publish", "news", b"\xff"], ["spublish", "shard", "hello"]]
READS = [
    (["dbsize"], 12),
    (["mget", "text", b"\xff key", "counter"], ["grüße".encode(), b"\x00\xff", b"5"]),
    (["mget", "float", "bits", "expiring"], [b"1.5", b"\x00\x80", b"later"]),
    (["hmget", "hash", "name", b"\xff", "visits"], [b"ada", b"1", b"7"]),
    (["lrange", "list", "0", "-1"], [b"a", b"1", b"\xff"]),
    (["smembers", "set"], [b"1", b"a", b"\xff"]),
    (["zrange", "scores", "0", "-1", "withscores"], [b"lowest", b"-inf", b"\xff", b"2.5"]),
    (["zrange", "ranks", "0", "-1"], RANKS),
    (["xrange", "stream", "-", "+"], [[b"1-1", [b"field", b"value"]], [b"2-0", [b"twice", b"1", b"twice", b"\xff"]]]),
    (["evalsha", sha1(SCRIPT).hexdigest(), "1", "counter", "argument"], [b"5", b"argument"]),
    (["type", "list"], Typed("+", b"list")),
    (["incr", "counter"], 6),
    (["select", "1"], OK),
    (["get", "text"], b"in database 1"),
    (["select", "0"], OK),
]


@contextmanager
def connected(manager, secret=None):
    """Yield a connection to a new gateway, whose messages and cursors do not expire. `secret` is a member's file."""
    with (
        mock.patch.multiple(limits, DEADLINE_S=WAIT_S, KEPT_MESSAGES_S=LONG_S, CURSOR_S=LONG_S),
        gateway_in_thread(manager) as gateway,
        RawClient(gateway.port) as ask,
    ):
        if secret:
            assert ask("auth", cli("admin", "secret", "text", secret).stdout.strip()) == OK
        yield ask


def store(ask):
    """Store every type of Redis, a script, messages and a cursor. Return the facts that differ between runs."""
    assert [error for request in WRITES + MESSAGES if (error := error_of(ask(*request)))] == []
    cursor, page = ask("zscan", "ranks", "0")
    assert int(cursor)
    return {"cursor": int(cursor), "scanned": len(page) // 2}


def check(ask, database_0, facts):
    """Check what `store` has stored. `database_0` is a client of that namespace."""
    assert [(request, ask(*request)) for request, _ in READS] == READS
    assert ask("expiretime", "expiring") == pytest.approx(facts["expires_at_s"], abs=2 * WAIT_S)
    cursor, page = ask("zscan", "ranks", facts["gateway"]["cursor"])
    if facts["gateway"]["cursor"] in CURSORS:
        assert (cursor, page[::2]) == (b"0", RANKS[facts["gateway"]["scanned"] :])
    else:  # a cursor of 0.3 starts the scan again, which then returns every member
        last_cursor, last_page = ask("zscan", "ranks", cursor)
        assert (last_cursor, page[::2] + last_page[::2]) == (b"0", RANKS)

    # The gateways of two releases deliver each other's messages only if they store them alike.
    messages = database_0.stream(("zkv:gateway:messages", 0))
    stored = [entry.value for entry in messages]
    assert stored == [[False, b"news", b"\xff"], [True, b"shard", b"hello"]]
    assert ask.pipeline(MESSAGES) == [0, 0]
    assert [entry.value for entry in messages] == stored * 2
