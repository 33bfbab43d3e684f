"""INCR_WITH_TTL, INCR_IF_PRESENT and PUT_KEEPING_TTL at the nodes: expiry, retries and takeovers."""

import pytest

from tests.scenario.harness import Bench, S
from zkv.core.operations import INCR_IF_PRESENT, INCR_WITH_TTL, PUT_KEEPING_TTL


def incr(bench, at, ttl_ms, **how):
    return bench.op(INCR_WITH_TTL, at, [S], [1], ttls=[ttl_ms], **how)


def take_over(bench):
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="BC", t="C", dead="P")
    bench.advance(50)


def test_incr_with_ttl_counts_until_first_expiry_and_then_starts_again():
    bench = Bench(s="PB", t="BP")
    assert incr(bench, "P", 100).results == [1]
    bench.advance(99)
    assert (incr(bench, "P", 5000).results, bench.ttl("P", S).value) == ([2], 1)
    bench.advance(1)
    assert (incr(bench, "P", 5000).results, bench.ttl("P", S).value) == ([1], 5000)


def test_incr_if_present_does_not_revive_an_expired_key():
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, 1, ttls=[100])
    assert bench.op(INCR_IF_PRESENT, "P", [S], [1]).results == [2]
    bench.advance(100)
    assert (bench.op(INCR_IF_PRESENT, "P", [S], [1]).status, bench.get("P", S).value) == ("UNMET", None)


def test_retry_of_unmet_incr_if_present_does_not_count():
    bench = Bench(s="PB", t="BP")
    first = bench.op(INCR_IF_PRESENT, "P", [S], [1], client="x")
    bench.put("P", S, 5, client="y")
    assert (first.status, bench.again(first, "P").status, bench.get("P", S).value) == ("UNMET", "UNMET", 5)


def test_retry_of_incr_with_ttl_after_expiry_does_not_create_the_key_again():
    bench = Bench(s="PB", t="BP")
    first = incr(bench, "P", 100, client="x")
    bench.advance(200)
    assert (bench.again(first, "P").results, bench.get("P", S).value) == ([1], None)


@pytest.mark.parametrize("op", [INCR_WITH_TTL, INCR_IF_PRESENT])
@pytest.mark.parametrize("replicated", [True, False])
def test_retry_after_takeover_returns_first_sum_and_keeps_expiry(op, replicated):
    bench = Bench(s="PBC", t="CBP")
    if op == INCR_IF_PRESENT:
        bench.put("P", S, 0, ttls=[60_000])
    if not replicated:
        bench.drop("P", "B", "BATCH")
    first = bench.op(op, "P", [S], [1], ttls=[60_000], client="x")
    expires_ms = bench.held_by("C", S)[2]
    take_over(bench)
    assert incr(bench, "B", 5, client="y").results == [2]
    assert bench.again(first, "B").results == [1]
    assert expires_ms > 0
    assert bench.held_by("B", S)[1:] == bench.held_by("C", S)[1:] == (2, expires_ms)


def test_put_keeping_ttl_compares_version_and_leaves_expiry_also_after_takeover():
    bench = Bench(s="PBC", t="CBP")
    version = bench.put("P", S, "a", ttls=[60_000]).version
    expires_ms = bench.held_by("P", S)[2]
    bench.advance(100)
    first = bench.op(PUT_KEEPING_TTL, "P", [S], ["b"], operands=[version], client="x")
    take_over(bench)
    assert bench.op(PUT_KEEPING_TTL, "B", [S], ["c"], operands=[version]).status == "UNMET"
    assert bench.again(first, "B").status == "OK"
    assert bench.held_by("B", S) == (first.version, "b", expires_ms)
