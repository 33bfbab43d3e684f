"""Hashes, sets and sorted sets: what the comparison with Redis cannot show."""

import random
from itertools import chain, product

import pytest

from tests.support.collection_traffic import counted_items
from tests.support.gateway import NO_VALUE, error_of
from zkv.core.protocol.collections import MAX_ITEMS, MEMBER_BYTES
from zkv.gateway import limits

pytestmark = pytest.mark.process


def test_python_and_redis_clients_share_collections(ask, kv):
    kv.hash("h").update({"n": 5, "text": "1.5", 7: 0.5})
    kv.set("s").update([1, "a"])
    kv.sorted_set("z").update({"a": 1, 2: 2**53})
    assert [ask("hincrby", "h", "n", 1), ask("hincrbyfloat", "h", "text", 1)] == [6, b"2.5"]
    assert ask("hgetall", "h") == [b"n", b"6", b"text", b"2.5", b"7", b"0.5"]
    assert kv.hash("h").copy() == {"n": 6, "text": 2.5, 7: 0.5}
    assert ask("zrange", "z", 0, -1, "withscores") == [b"a", b"1", b"2", b"9007199254740992"]
    assert sorted(ask("spop", "s", 5)) == [b"1", b"a"]
    assert ask("sadd", "s", "é", b"\xff") == 2
    assert kv.set("s").copy() == {"é", b"\xff"}
    kv.hash("h")["list"] = [1]
    assert error_of(ask("hget", "h", "list")).startswith("WRONGTYPE")
    ask("hello", 3)
    assert ask("zscore", "z", "a") == (",", b"1")


def test_increments_handle_infinity_and_overflow(ask):
    assert [ask("zadd", "z", "-0", "a", "inf", "b"), ask("zscore", "z", "a")] == [2, b"0"]
    assert ask("zincrby", "z", 1, "b") == b"inf"
    assert "NaN" in error_of(ask("zincrby", "z", "-inf", "b"))
    assert [ask("zincrby", "z", "1e308", "a") for _ in range(2)] == [b"1e+308", b"inf"]
    ask("hincrbyfloat", "h", "f", "1e308")
    assert "Infinity" in error_of(ask("hincrbyfloat", "h", "f", "1e308"))
    assert float(ask("hget", "h", "f")) == 1e308


def test_ranges_by_name_order_text_and_binary_members_by_their_bytes(ask):
    pieces = [b"", b"\0", b"a", b"\x80", b"\xc3", b"\xed\xa0", b"\xff", *map(str.encode, "é\ud7ff\ue000\U0010ffff")]
    names, rng = sorted(set(map(b"".join, product(pieces, repeat=2)))), random.Random(0)
    ask("zadd", "z", *chain.from_iterable((0, name) for name in names))
    assert ask("zrangebylex", "z", "-", "+") == names
    below = ask.pipeline([["zlexcount", "z", "-", b"(" + name] for name in names])
    assert below == list(range(len(names)))
    for _ in range(20):
        low, high = sorted(rng.sample(range(len(names)), 2))
        found = ask("zrevrangebylex", "z", b"[" + names[high], b"(" + names[low], "limit", 2, 9)
        assert found == names[high:low:-1][2:11]
    assert ask("zremrangebylex", "z", b"(" + names[3], "+") == len(names) - 4


def test_random_choices_reach_every_member(ask):
    ask.pipeline([["sadd", "s", "a", "b"], ["hset", "h", "a", 1, "b", 1], ["zadd", "z", 1, "a", 1, "b"]])
    for request in (["srandmember", "s"], ["hrandfield", "h"], ["zrandmember", "z"]):
        assert set(ask.pipeline([request] * 40)) == set(ask(*request, -40)) == {b"a", b"b"}
        assert "out of range" in error_of(ask(*request, -limits.RANDOM_ITEMS - 1))
    assert set(ask.pipeline([["sadd", "s", "a", "b"], ["spop", "s"]] * 40)[1::2]) == {b"a", b"b"}
    ask("hset", "large", "f", "x" * 1000)
    assert "would exceed" in error_of(ask("hrandfield", "large", -limits.RANDOM_ITEMS, "withvalues"))


@pytest.mark.parametrize(("name", "option"), [("hrandfield", "withvalues"), ("zrandmember", "withscores")])
def test_random_choice_of_pairs_refuses_the_counts_that_redis_refuses(ask, name, option):
    assert ask(name, "missing", 2**62 - 1, option) == ask(name, "missing", 2**62) == []
    for count in (2**62, -(2**62)):
        assert error_of(ask(name, "missing", count, option)) == "ERR value is out of range"


def test_commands_cover_collections_of_several_pages(ask, kv):
    names = [b"%05d" % number for number in range(MAX_ITEMS + 100)]
    kv.set("s").update(map(bytes.decode, names))
    kv.hash("h").update(dict.fromkeys(map(bytes.decode, names), 1))
    kv.sorted_set("z").update(dict.fromkeys(map(bytes.decode, names), 0))
    assert ask("smembers", "s") == ask("hkeys", "h") == ask("sinter", "s", "s") == names
    assert ask("zrange", "z", 0, -1) == ask("zrangebylex", "z", "-", "+") == names
    assert ask("hmget", "h", *names) == [b"1"] * len(names)
    assert ask("zmscore", "z", *names, "missing") == [b"0"] * len(names) + [NO_VALUE]
    assert len(set(ask("spop", "s", 1500))) == 1500 == len(names) - ask("scard", "s")
    assert ask("zpopmin", "z", 600)[::2] == names[:600]
    assert ask("zremrangebyrank", "z", 0, 999) == 1000


def test_zmscore_returns_the_score_of_each_name_alone_and_in_multi(ask):
    ask("zadd", "z", 1.5, "a", 2, "b\0c")
    ask("set", "text", 1)
    assert ask("zmscore", "z", "b\0c", "missing", "a", "a") == [b"2", NO_VALUE, b"1.5", b"1.5"]
    assert ask("zmscore", "missing", "a", "b") == [NO_VALUE, NO_VALUE]
    assert error_of(ask("zmscore", "text", "a", "b")).startswith("WRONGTYPE")
    requests = [["multi"], ["zadd", "z", 3, "d"], ["zmscore", "z", "d", "a"], ["exec"]]
    assert ask.pipeline(requests)[-1] == [1, [b"3", b"1.5"]]


def test_a_write_with_an_oversized_member_changes_nothing(ask):
    members = [*range(1500), "x" * (MEMBER_BYTES + 1)]
    assert "too large" in error_of(ask("sadd", "s", *members))
    assert ask("scard", "s") == 0


def test_intersections_and_differences_do_not_go_through_a_large_input(ask, kv):
    large = list(map(str, range(3 * MAX_ITEMS)))
    kv.set("large").update(large), kv.sorted_set("large z").update(dict.fromkeys(large, 2))
    kv.set("small").update(["1", "2", "x"]), kv.sorted_set("small z").update({"1": 1, "2": 1, "x": 1})
    for request, reply in [
        (["sinter", "small", "large"], [b"1", b"2"]),
        (["sinterstore", "out", "large", "small"], 2),
        (["sintercard", 2, "large", "small"], 2),
        (["sdiff", "small", "large"], [b"x"]),
        (["zinter", 2, "large z", "small z", "weights", 10, 1, "withscores"], [b"1", b"21", b"2", b"21"]),
        (["zinter", 3, "small z", "large", "large z", "withscores"], [b"1", b"4", b"2", b"4"]),
        (["zintercard", 2, "large z", "small"], 2),
        (["zinterstore", "out", 2, "small z", "large z"], 2),
        (["zinter", 2, "large z", "missing"], []),
        (["zdiff", 3, "small z", "large z", "large"], [b"x"]),
        (["zdiffstore", "out", 2, "small", "large"], 1),
    ]:
        with counted_items() as traffic:
            assert ask(*request) == reply
        assert 0 < traffic.items <= 100, request

    with counted_items() as traffic:
        assert ask("sintercard", 2, "large", "large", "limit", 1) == 1
    assert traffic.items < 2 * MAX_ITEMS
    assert ask("sintercard", 2, "large", "large") == len(large)


def test_lookups_in_a_large_sorted_set_span_several_rounds_and_see_the_writes_of_an_exec(ask, kv, monkeypatch):
    monkeypatch.setattr(limits, "COMBINED_MEMBERS", 1000)
    kv.sorted_set("large").update({str(number): number for number in range(3 * MAX_ITEMS)})
    kv.set("some").update(map(str, range(-50, 150)))
    assert [ask("zintercard", 2, "some", "large"), ask("zdiffstore", "out", 2, "some", "large")] == [150, 50]
    requests = [["zadd", "large", 1, "-1", 1, "-2"], ["zrem", "large", "7"], ["zintercard", 2, "some", "large"]]
    assert ask.pipeline([["multi"], *requests, ["exec"]])[-1] == [2, 1, 151]
