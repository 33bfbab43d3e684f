"""BITOP on large and foreign values. `test_against_redis` compares the ordinary cases with Redis."""

import random

import pytest

from tests.support.gateway import OK, RawClient, error_of
from zkv.core.limits import MIB
from zkv.gateway.commands import bitmaps

pytestmark = pytest.mark.process


def test_large_bitmaps_give_the_results_of_redis(ask, redis_port):
    rng = random.Random(1)
    requests = [["set", "a", rng.randbytes(MIB)], ["setbit", "b", 9 * MIB, 1], ["set", "c", rng.randbytes(77)]]
    for operation in (["and", "a", "c"], ["or", "a", "b"], ["xor", "a", "b", "c", "a", "result"], ["not", "b"]):
        requests.append(["bitop", operation[0], "result", *operation[1:]])
        requests += [["get", "result"], ["bitpos", "result", 0, 100], ["bitpos", "result", 1, 100]]
    with RawClient(redis_port) as redis:
        redis("flushall")
        for request in requests:
            is_equal = ask(*request) == redis(*request)  # pytest would take long to show the difference
            assert is_equal, request[:2]


def test_bitop_replaces_a_collection_and_its_expiry(ask):
    ask.pipeline([["set", "source", "a"], ["rpush", "target", "x"], ["expire", "target", 1000]])
    assert [ask("bitop", "or", "target", "source"), ask("get", "target"), ask("ttl", "target")] == [1, b"a", -1]


def test_bitop_that_fails_leaves_its_destination(ask, kv, monkeypatch):
    monkeypatch.setattr(bitmaps, "SHARE_BYTES", MIB)
    kv.put("object", {"a": 1})
    assert [ask("set", "large", bytes(MIB)), ask("set", "target", "old")] == [OK, OK]
    assert error_of(ask("bitop", "or", "target", "object")).startswith("WRONGTYPE")
    assert "only bitmaps below" in error_of(ask("bitop", "not", "target", "large"))
    assert ask("get", "target") == b"old"
