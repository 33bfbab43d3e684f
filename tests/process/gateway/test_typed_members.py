"""A Redis client gets the replies of Redis, whatever types Python has given the fields, members and items."""

import pytest

from tests.support.gateway import RawClient
from zkv.core.node.collections.names_by_text import RESOLVERS
from zkv.core.protocol import collections

pytestmark = [pytest.mark.process, pytest.mark.essential]

TEXTS = {5: "5", -7: "-7", 2.5: "2.5", 1e22: "1" + "0" * 22, b"abc": "abc", "text": "text"}
COMMANDS = """
SISMEMBER set X; SMISMEMBER set X 05 5.0 missing; SADD set X; SCARD set; SINTER set plain; SINTER plain set
SINTERCARD 2 set plain; SUNION set plain; SDIFF set plain; SDIFF plain set; SUNIONSTORE union set plain
SMOVE set plain X; SMEMBERS plain; SREM set X; SREM union X; SMEMBERS set; SMEMBERS union
HGET hash X; HMGET hash X missing; HEXISTS hash X; HSTRLEN hash X; HSETNX hash X 9; HINCRBY hash X 2
HINCRBYFLOAT hash X 0.5; HSET hash X new; HLEN hash; SORT names BY nosort GET *->X; HDEL hash X; HLEN hash
ZSCORE zset X; ZMSCORE zset X missing; ZRANK zset X; ZREVRANK zset X; ZADD zset NX 9 X; ZADD zset CH 20 X
ZINCRBY zset 1 X; ZADD zset GT INCR 1 X; ZINTER 2 zset plain WITHSCORES; ZUNION 2 zset plain WITHSCORES
ZDIFF 2 zset plain; ZDIFF 2 plain zset; ZREM zset X; ZRANGE zset 0 -1 WITHSCORES
LPOS list X; LINSERT list BEFORE X new; LREM list 0 X; LRANGE list 0 -1
"""


@pytest.fixture
def redis(redis_port):
    with RawClient(redis_port) as client:
        client("FLUSHALL")
        yield client


def fill(kv, ask, redis, text):
    """Store the same texts in both servers. The set `plain` has only strings."""
    kv.set("set").update(TEXTS)
    kv.hash("hash").update(dict.fromkeys(TEXTS, 1))
    kv.sorted_set("zset").update({member: score for score, member in enumerate(TEXTS)})
    kv.deque("list").extend(TEXTS)
    for score, member in enumerate(TEXTS.values()):
        redis("SADD", "set", member)
        redis("HSET", "hash", member, "1")
        redis("ZADD", "zset", str(score), member)
        redis("RPUSH", "list", member)
    for client in (ask, redis):
        client("SADD", "plain", text, "other")
        client("RPUSH", "names", "hash")


def in_any_order(request, reply):
    return sorted(reply) if request[0] in ("SINTER", "SUNION", "SDIFF", "SMEMBERS") else reply


@pytest.mark.parametrize("is_in_exec", [False, True])
@pytest.mark.parametrize("text", TEXTS.values())
def test_commands_find_a_member_by_its_text(kv, ask, redis, text, is_in_exec):
    fill(kv, ask, redis, text)
    lines = COMMANDS.strip().replace("\n", ";").split(";")
    requests = [[text if word == "X" else word.replace(">X", f">{text}") for word in line.split()] for line in lines]
    replies = ask.pipeline([["MULTI"], *requests, ["EXEC"]])[-1] if is_in_exec else ask.pipeline(requests)
    for request, reply, expected in zip(requests, replies, redis.pipeline(requests), strict=True):
        assert in_any_order(request, reply) == in_any_order(request, expected), request


def test_members_keep_their_types_when_they_are_changed_or_combined(kv, ask):
    kv.sorted_set("zset").update({5: 1, b"abc": 2})
    kv.set("set").update([5, b"abc"])
    ask("ZINCRBY", "zset", "2", "5")
    ask("ZUNIONSTORE", "scores", "1", "zset")
    ask("SUNIONSTORE", "members", "set")
    assert kv.sorted_set("scores").range_by_rank() == [(b"abc", 2), (5, 3)]
    assert kv.set("members").copy() == {5, b"abc"}


def test_search_of_a_list_does_not_take_true_for_1(kv, ask):
    kv.deque("list").extend([True, {"a": 1}, 1, 1.0, "1", b"1"])
    assert ask("LPOS", "list", "1") == 2
    assert ask("LREM", "list", "0", "1") == 4
    assert kv.deque("list").length() == 2


def test_every_verb_that_takes_a_field_or_member_resolves_it():
    def takes_names(verb):
        check = verb.arguments[0]
        is_bound = check(b"")
        return not is_bound and any(map(check, (b"name", [b"name"], [[b"name", 1]])))

    kinds = collections.HASH, collections.SET, collections.SORTED_SET
    verbs = {name: verb for name, verb in collections.VERBS.items() if verb.kind in kinds and verb.arguments}
    assert {name for name, verb in verbs.items() if takes_names(verb)} == RESOLVERS.keys()


def test_queue_with_a_binary_counter_is_first_in_first_out(ask):
    members = [number.to_bytes(8) for number in range(120, 140)]
    ask("ZADD", "queue", *(part for member in members for part in ("0", member)))
    assert ask("ZRANGE", "queue", "0", "-1") == members
    assert [ask("ZPOPMIN", "queue")[0] for _ in members] == members
