"""What the gateway has accepted can be read and removed: commands on many items or keys, and on large values.

Each row of a table runs on the gateway and on Redis, which must give the same replies and be left with the same data.
"""

import subprocess
import sys
from itertools import count
from typing import NamedTuple

import pytest

from tests.support.gateway import OK, Typed, error_of
from zkv.client.collections.calls import CollectionCalls
from zkv.core.limits import MIB
from zkv.errors import TimedOut
from zkv.gateway import limits

pytestmark = pytest.mark.process

SCALED = 4200
"""More items than any single request takes."""
SCALED_ENTRIES = 100
FILL = {
    "list": "rpush a NAMES",
    "same": "rpush a SAME",
    "set": "sadd a NAMES",
    "hash": "hset a PAIRS",
    "zset": "zadd a SCORED",
    "lex": "zadd a UNSCORED",
    "keys": "mset PAIRS",
}
READ = {b"list": "lrange {} 0 -1", b"set": "smembers {}", b"hash": "hgetall {}", b"zset": "zrange {} 0 -1 withscores"}
READ |= {b"stream": "xrange {} - +", b"string": "get {}", b"none": "exists {}"}


class Row(NamedTuple):
    """`fill` is a key of `FILL`, or "stream". The commands are separated by semicolons."""

    fill: str
    commands: str


MANY_ITEMS = [
    Row("list", "ltrim a 0 9"),
    Row("list", "ltrim a 5 -1; ltrim a -10 -1"),
    Row("list", "lpop a MOST; lpushx a NAMES; lmpop 2 b a right count ALL"),
    Row("list", "copy a b; renamenx a b; pexpire a 1000000; rename a b; persist b"),
    Row("same", "lrem a 1 x; lrem a -MOST x"),
    Row("set", "sunionstore b a c; srem a NAMES; sadd a x; sunionstore a a b; sdiffstore b b c"),
    Row("set", "sinterstore b a a; del b; rename a b"),
    Row("hash", "copy a b; hdel a NAMES"),
    Row("zset", "zrangestore b a 1 -1; zremrangebyscore a -inf (MOST; zremrangebyrank b 0 -11"),
    Row("zset", "zunionstore a 1 a weights 2; rename a b; zpopmin b MOST"),
    Row("zset", "zinterstore b 2 a a; zrem a NAMES; bzmpop 1 2 a b max count MOST"),
    Row("lex", "zremrangebylex a [000010 +"),
    Row("stream", "copy a b; xtrim a maxlen 10; xadd b maxlen 10 999999-1 f v"),
    Row("stream", "xtrim a minid MOST"),
]
MANY_KEYS = [Row("keys", "mget NAMES; exists NAMES; touch NAMES; del NAMES; msetnx PAIRS; unlink NAMES")]
LARGE_VALUES = [
    "lpush a VALUE; lpush a small; brpop b a 1; brpop b a 1",
    "rpush a VALUE VALUE VALUE small; lmpop 2 b a left; lpop a 2",
    "rpush a VALUE small; blmove a b left right 1; rename b a",
    "hset a f VALUE g VALUE h VALUE; hdel a f; copy a b; hdel a g",
    "set a SHORTER; append a x; setrange a 5 y; getex a ex 1000; rename a b",
    "set a VALUE; getset a VALUE; set a VALUE get; getdel a",
]


def words_for(size):
    names = [b"%06d" % number for number in range(size)]
    return {
        "NAMES": names,
        "SAME": ["x"] * size,
        "PAIRS": [word for name in names for word in (name, b"v" + name)],
        "SCORED": [word for score, name in enumerate(names) for word in (score, name)],
        "UNSCORED": [word for name in names for word in (0, name)],
        "ALL": [2 * size],
        **{f"{sign}MOST": [f"{sign}{size - 10}"] for sign in ("", "-", "(")},
    }


def requests_of(commands, words):
    return [[part for word in text.split() for part in words.get(word, [word])] for text in commands.split(";")]


def contents(client, key):
    kind = client("type", key).value
    reply = client(*READ[kind].format(key).split())
    return (
        sorted(reply) if kind == b"set" else sorted(zip(*[iter(reply)] * 2, strict=True)) if kind == b"hash" else reply
    )


@pytest.fixture
def scaled(monkeypatch):
    """Make the commands that add or remove more items than one request takes use several steps."""
    monkeypatch.setattr(limits, "ATOMIC_ENTRIES", SCALED_ENTRIES)


def compare(ask, redis, requests):
    for request in requests:
        reply = ask(*request)
        assert not error_of(reply), request[:3]
        is_equal = reply == redis(*request)  # pytest would take minutes to show a difference
        assert is_equal, request[:3]
    for key in "ab":
        is_equal = contents(ask, key) == contents(redis, key)
        assert is_equal, key


def run_row(ask, redis, kv, row, size):
    if row.fill == "stream":
        ids = [f"{number}-1" for number in range(size)]
        kv.stream("a").add_many([{"f": "v"}] * size, ids=ids)
        for start in range(0, size, 1000):
            redis.pipeline([["xadd", "a", entry, "f", "v"] for entry in ids[start : start + 1000]])
    commands = row.commands if row.fill == "stream" else f"{FILL[row.fill]}; {row.commands}"
    compare(ask, redis, requests_of(commands, words_for(size)))


@pytest.mark.usefixtures("scaled")
@pytest.mark.parametrize("row", MANY_ITEMS, ids=" ".join)
def test_command_in_several_steps_equals_redis(ask, redis, kv, row):
    run_row(ask, redis, kv, row, SCALED)


@pytest.mark.slow
@pytest.mark.parametrize("row", MANY_ITEMS + MANY_KEYS, ids=" ".join)
def test_command_on_100_000_items_equals_redis(ask, redis, kv, row):
    ask.socket.settimeout(2 * (limits.DEADLINE_S + limits.EXTRA_S))  # the gateway enforces its own deadline
    run_row(ask, redis, kv, row, 100_000)


@pytest.mark.slow
@pytest.mark.parametrize("commands", LARGE_VALUES)
def test_command_on_values_of_16_mib_equals_redis(ask, redis, commands):
    compare(ask, redis, requests_of(commands, {"VALUE": [b"x" * 16 * MIB], "SHORTER": [b"x" * (16 * MIB - 1)]}))


def test_item_of_5_mb_does_not_block_its_list(ask, redis):
    compare(ask, redis, requests_of(LARGE_VALUES[0], {"VALUE": [b"x" * 5_000_000]}))


DJANGO_PROGRAM = """
import sys
from django.conf import settings
from django_redis.cache import RedisCache

settings.configure()
cache, size, values = RedisCache(sys.argv[1], {"OPTIONS": {"SOCKET_TIMEOUT": 120}}), int(sys.argv[2]), {}
for start in range(0, size, 5000):
    cache.set_many(part := {f"page:{number}": number for number in range(start, start + 5000)})
    values |= part
print(cache.get_many(list(values)) == values, cache.delete_pattern("page:*", itersize=1000), len(cache.keys("*")))
"""
"""It has a process of its own, because Django's settings are global."""


@pytest.mark.slow
@pytest.mark.parametrize("size", [5000, 100_000])
def test_django_reads_and_deletes_many_keys(gateway, size):
    command = [sys.executable, "-c", DJANGO_PROGRAM, f"redis://127.0.0.1:{gateway.port}/0", str(size)]
    assert subprocess.check_output(command, text=True, timeout=600) == f"True {size} 0\n"


# --- between the steps ------------------------------------------------------------------------------------------------


@pytest.fixture
def before_step(monkeypatch, scaled):
    """Return a function that makes `action` run before the nth call of a verb outside a transaction."""

    def arrange(verb, nth, action):
        numbers, call_collection = count(1), CollectionCalls._call_collection

        def call_after_action(self, key, call, **options):
            if call[0] == verb and next(numbers) == nth:
                action()
            return (yield from call_collection(self, key, call, **options))

        monkeypatch.setattr(CollectionCalls, "_call_collection", call_after_action)

    return arrange


def fill(ask, kind):
    assert not error_of(ask(*requests_of(FILL[kind], words_for(SCALED))[0]))


def time_out():
    raise TimedOut("no reply", outcome_unknown=False)


def test_long_ltrim_keeps_an_item_that_is_pushed_after_pops(ask, kv, before_step):
    def pop_and_push():
        while length := len(kv.deque("a")) - 3:
            kv.deque("a").pop_many(length)
        kv.deque("a").extend(["new"] * 8)
        kv.deque("a").popleft_many(2)

    fill(ask, "list")
    before_step("deque.trim", 2, pop_and_push)
    assert ask("ltrim", "a", 0, 9) == OK
    assert list(kv.deque("a")) == ["000002", *["new"] * 8]


def test_long_removal_by_rank_keeps_the_top_members_when_others_are_popped(ask, kv, before_step):
    fill(ask, "zset")
    before_step("sorted.remove_page", 2, lambda: kv.sorted_set("a").pop_min(50))
    assert (ask("zremrangebyrank", "a", 0, -11), ask("zcard", "a")) == (SCALED - 60, 10)


@pytest.mark.usefixtures("_without_holding")
def test_interrupted_trim_reports_unknown_and_has_made_progress(ask, before_step):
    fill(ask, "list")
    before_step("deque.trim", 2, time_out)
    assert error_of(ask("ltrim", "a", 0, 9)).startswith("UNKNOWN")
    assert 10 < ask("llen", "a") < SCALED
    assert (ask("ltrim", "a", 0, 9), ask("llen", "a")) == (OK, 10)


def test_interrupted_pop_returns_the_items_that_it_has_removed(ask, before_step):
    fill(ask, "set")
    before_step("set.pop_at", 3, time_out)
    popped = ask("spop", "a", SCALED - 1)
    assert 0 < len(popped) == SCALED - ask("scard", "a") < SCALED - 1
    assert sorted(popped + ask("spop", "a", SCALED)) == words_for(SCALED)["NAMES"]


def test_exec_and_scripts_are_never_split(ask, before_step):
    fill(ask, "list")
    before_step("deque.trim", 1, time_out)
    assert ask.pipeline([["multi"], ["ltrim", "a", 0, 2199], ["exec"]])[-1] == [OK]
    assert ask("eval", "return redis.call('ltrim', 'a', 0, 9)", 0) == OK
    assert ask("llen", "a") == 10


@pytest.mark.usefixtures("scaled")
def test_oversized_member_fails_a_long_command_before_its_first_step(ask):
    assert "too large" in error_of(ask("sadd", "a", *range(SCALED), bytes(40_000)))
    assert ask("type", "a") == Typed("+", b"none")
