"""Tests of multi-shard scans: one reply holds a consistent snapshot of all requested shards that the node serves."""

from __future__ import annotations

from typing import Any

import pytest

from tests.scenario.harness import S2, Bench, S, T
from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.requests.scans import BOTH, left, make_busy, survey
from zkv.core import operations
from zkv.core.node.environment import pacing
from zkv.core.node.scans import whole_shards
from zkv.core.node.serving.decision import MAX_WAIT_MS
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page
from zkv.core.shardmap import shard_of

OTHERS = [f"k{number}" for number in range(300)]


def test_one_reply_covers_all_served_shards() -> None:
    bench = Bench(s="PB", t="PC")
    bench.put("P", [S, S2, T], ["v", b"w", 5], ttls=[0, 0, 5000])
    bench.delete("P", S2)
    ask = survey(bench, "P")
    assert (sorted(ask.value[0]), ask.value[1:]) == (sorted([S, T]), [None] * 5)
    keys, versions, values, expiries, lacking, count = survey(bench, "P", mode=wire.SCAN_ENTRIES).value
    rows = dict(zip(keys, zip(wire.unpack_u64(versions), values, wire.unpack_u64(expiries), strict=True), strict=True))
    held = {key: bench.held_by("P", key) for key in (S, T)}
    assert rows == {S: held[S], T: held[T]}
    assert lacking is count is None
    assert survey(bench, "P", mode=wire.SCAN_COUNT).value == [None, None, None, None, None, 2]
    assert survey(bench, "P", prefix=S).value[0] == [S]


def test_shards_served_elsewhere_are_omitted() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "v")
    bench.put("B", T, "w")
    ask = survey(bench, "P")
    assert (ask.value[0], left(ask)) == ([S], [1])
    nothing = survey(bench, "P", [1])
    assert (nothing.status, nothing.value[0], left(nothing)) == ("OK", [], [1])


def test_rule_19_shard_routed_before_primary_term_is_omitted() -> None:
    bench = Bench(s="PB", t="PB")
    bench.change(t="BP")
    bench.advance(100)
    bench.change(t="PB")
    bench.advance(100)
    old = survey(bench, "P", routed_by=1)
    assert left(old) == [1]
    assert left(survey(bench, "P")) == []


@pytest.mark.parametrize("mode", sorted(whole_shards.MODES))
def test_rule_08_multi_shard_scan_waits_for_commit(mode: int) -> None:
    bench = Bench(s="PB", t="PC")
    bench.put("P", [S, S2], ["v", "w"])
    slow = bench.hold("P", "B", "BATCH")
    bench.delete("P", S)
    ask, of_t = survey(bench, "P", mode=mode), survey(bench, "P", [1], mode=mode)
    bench.advance(1)
    later = survey(bench, "P", mode=mode)
    assert (ask.status, later.status) == ("UNANSWERED",) * 2
    assert of_t.status == "OK", "a shard with other replicas does not wait"
    bench.heal(slow)
    assert ask.status == later.status == "OK"
    assert ask.value[0] == (None if mode == wire.SCAN_COUNT else [S2])


def test_rule_18_waiting_scan_returns_maybe_when_shard_moves() -> None:
    bench = Bench(s="PB", t="PC")
    bench.put("P", [S, T], ["v", "w"])
    slow = bench.hold("B", "P", "ACK")
    bench.put("P", S, "x")
    ask = survey(bench, "P")
    assert ask.status == "UNANSWERED"
    bench.change(t="CP")
    bench.heal(slow)
    assert ask.status == "MAYBE"


def test_multi_shard_scan_waits_for_takeover() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "v")
    bench.put("B", T, "w")
    bench.fail_over("P", s="B", t="B")
    ask = survey(bench, "B")
    bench.advance(50)
    assert (sorted(ask.value[0]), left(ask)) == (sorted([S, T]), [])


def test_large_shard_is_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_shards, "SMALL_SCAN_KEYS", 20)
    monkeypatch.setattr("zkv.core.node.scans.scan.SORTED_AT_ONCE", 100)
    bench = Bench(s="PB", t="PB")
    of_s = [key for key in OTHERS if shard_of(key, 2) == 0]
    assert len(of_s) > 100
    bench.put("P", [*of_s, T], ["v"] * (len(of_s) + 1))
    ask = survey(bench, "P")
    assert (ask.value[0], left(ask)) == ([T], [0])


@pytest.mark.parametrize(
    ("limit", "told", "lacking"), [(1, set(), [0, 1]), (2000, {T}, [0]), (3000, {S, S2}, [1]), (4000, {S, S2, T}, [])]
)
def test_reply_respects_size_limit(
    monkeypatch: pytest.MonkeyPatch, limit: int, told: set[str], lacking: list[int]
) -> None:
    """If one shard does not fit into the reply, the others that fit are still included."""
    monkeypatch.setattr(whole_shards, "REPLY_BYTES", limit)
    bench = Bench(s="PB", t="PB")
    bench.put("P", [S, S2, T], ["v" * 1000, "w" * 1000, "x" * 1000])
    ask = survey(bench, "P", mode=wire.SCAN_ENTRIES)
    assert (set(ask.value[0]), left(ask)) == (told, lacking)
    if limit > 1:
        assert left(survey(bench, "P")) == [], "keys without their values are short"


def test_only_large_multi_shard_scans_are_paced(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", OTHERS[:20], ["v"] * 20, client="y")
    interval_ms = make_busy(bench)
    assert [survey(bench, "P").status for _ in range(3)] == ["OK"] * 3
    monkeypatch.setattr(whole_shards, "SMALL_SCAN_KEYS", 10)
    asks = [survey(bench, "P") for _ in range(2)]
    assert [ask.status for ask in asks] == ["OK", "UNANSWERED"]
    bench.advance(interval_ms + 1)
    assert len(asks[1].value[0]) == 20


def test_scans_that_queue_up_wait_for_a_limited_time_and_get_full_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whole_shards, "SMALL_SCAN_KEYS", 10)
    bench = Bench(s="PB", t="PB")
    bench.put("P", OTHERS, OTHERS)
    make_busy(bench)
    asks = [survey(bench, "P") for _ in range(100)]
    bench.advance(2 * MAX_WAIT_MS)
    assert {ask.status for ask in asks} == {"OK"}
    assert (left(asks[1]), left(asks[-1])) == ([1], [])


def test_expired_keys_are_not_returned() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", [S, T], ["v", "w"], ttls=[100, 0])
    bench.advance(100)
    assert survey(bench, "P").value[0] == [T]


@pytest.mark.parametrize(
    ("keys", "values", "operands"),
    [
        ([""], None, [0]),
        ([""], [4], [0]),
        ([""], [b"\0"], [0]),
        ([""], [b""], [0]),
        ([""], [wire.pack_u16([2])], [0]),
        ([""], [wire.pack_u16([0])], None),
        ([""], [wire.pack_u16([0])], [wire.SCAN_FROZEN]),
        ([""], [wire.pack_u16([0])], [4]),
        ([5], [wire.pack_u16([0])], [0]),
        ([""] * 65, [wire.pack_u16([0])] * 65, [0] * 65),
    ],
)
def test_malformed_multi_shard_scan_is_refused(
    keys: list[Any], values: list[Any] | None, operands: list[int] | None
) -> None:
    bench = Bench(s="PB", t="BP")
    shards = [0] * len(keys)
    assert bench.op(operations.SURVEY, "P", keys, values, operands=operands, shards=shards).status == "REFUSED"
    assert bench.put("P", S, "v").status == "OK"


def test_scan_does_not_pass_the_expired_keys_of_a_shard_taken_over_in_its_step() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "v", ttls=[10])
    bench.hold("P", "B", "BATCH")
    bench.advance(100)
    node = bench.node("B")
    assert node.expiration.catch_up([1])
    node.state.storage.store.expiry.unpark(0)  # as a takeover does
    assert not node.expiration.catch_up([0])


def test_busy_node_lists_a_small_shard_whole_unless_its_keys_will_be_deleted() -> None:
    bench, keys = Bench(s="PB", t="PB"), [f"k{number}" for number in range(1200)]
    bench.put("P", keys, ["v"] * len(keys))
    make_busy(bench)
    assert left(survey(bench, "P")) == [1]
    bench.delete("P", keys[:2])
    bench.advance(20)
    assert left(survey(bench, "P")) == BOTH


@pytest.mark.parametrize(("matches", "is_whole"), [(1000, True), (whole_shards.SMALL_SCAN_KEYS + 1, False)])
def test_busy_node_returns_a_few_entries_of_its_sole_shard_in_one_reply(matches, is_whole) -> None:
    managed = ManagedCluster(nodes=1, replicas=1, shards=1, scatter_width=0)
    managed.form()
    client = managed.client()
    managed.put(client, {f"other{number}": 1 for number in range(5000)})
    managed.put(client, {f"k{number}": 1 for number in range(matches)})
    for _ in range(pacing.FULL_LOAD_REQUESTS):
        managed.ask(client, operations.GET, ["k0"], None)
    call = managed.ask(client, operations.SURVEY, ["k"], [wire.pack_u16([0])], operands=[wire.SCAN_ENTRIES], shards=[0])
    page = Page(*call.columns()[1][0])
    assert (len(page.keys or ()), page.next is None) == (matches * is_whole, is_whole)
