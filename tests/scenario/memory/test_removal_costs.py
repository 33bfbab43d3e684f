"""Removing many keys takes little work for each, and gives way to clients and to backups that lag."""

from cProfile import Profile

import pytest

from tests.scenario.harness import Bench, S, T
from tests.scenario.requests.scans import left, make_busy, survey
from zkv.core import operations
from zkv.core.namespaces import prefix_of
from zkv.core.node.environment import pacing
from zkv.core.node.memory import expiration, tombstone_gc
from zkv.core.protocol import wire

KEYS = [f"session:{number:040}" for number in range(6000)]
TTL_MS = 100


def loaded(keys=KEYS, ttl_ms=TTL_MS, t="PB"):
    bench = Bench(s="PB", t=t, tombstone_ms=TTL_MS)
    bench.put("P", S, 1, ttls=[1])  # the timing wheel learns the time from its first entry
    bench.advance(300)
    for first in range(0, len(keys), 2000):
        some = keys[first : first + 2000]
        assert set(bench.put("P", some, [1] * len(some), ttls=[ttl_ms] * len(some)).statuses) == {"OK"}
    return bench


def stored(bench):
    return [bench.node(pid).state.storage.store.count() for pid in "PB"]


def calls_to_remove(keys, by_client):
    """Return the calls of the nodes' Python functions until the keys and their tombstones are gone."""
    bench = loaded(keys, 10**6 if by_client else TTL_MS)
    versions = bench.get("P", keys).versions if by_client == "flush" else None
    with Profile(builtins=False) as profile:
        if versions:
            bench.op(operations.DELETE_IF_VERSION, "P", keys, None, operands=versions)
        elif by_client:
            bench.delete("P", keys)
        bench.advance(500)
    assert stored(bench) == [0, 0]
    return sum(entry.callcount for entry in profile.getstats() if "zkv/core/node" in entry.code.co_filename)


@pytest.mark.parametrize("by_client", [False, True, "flush"])
def test_removal_needs_less_than_one_call_for_each_key(by_client):
    assert calls_to_remove(KEYS[:2000], by_client) - calls_to_remove(KEYS[:500], by_client) < 1500


@pytest.mark.parametrize("is_busy", [False, True])
def test_slices_of_expiry_are_small_only_beside_a_busy_client(is_busy):
    bench, sizes = loaded(), []
    primary = bench.node("P").primary
    primary.remove = lambda rows, kind, remove=primary.remove: (sizes.append(len(rows)), remove(rows, kind))
    for _ in range(300):
        bench.advance(2)
        for _ in range(6 * is_busy):
            bench.get("P", S)
    assert sum(sizes) == len(KEYS)
    assert max(sizes) == expiration.RECLAIMED_AT_ONCE // (pacing.MAX_DIVISOR if is_busy else 1)


def test_expiry_waits_for_a_backup_that_lags_and_keeps_its_tombstones_together(monkeypatch):
    monkeypatch.setattr(expiration, "RECLAIMED_AT_ONCE", 2048)  # so that one slice is a backlog
    bench = loaded()
    state = bench.node("P").state
    bench.hold("B", "P", "ACK")
    bench.advance(500)
    assert state.stats.expired == 1 + expiration.RECLAIMED_AT_ONCE
    assert stored(bench) == [len(KEYS)] * 2
    assert not state.storage.tombstones.postponed
    bench.heal()
    bench.advance(500)
    assert stored(bench) == [0, 0]


def test_uncommitted_batch_holds_up_the_tombstones_of_other_groups_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(tombstone_gc, "MAX_LAG_MS", 300)
    bench = loaded([T, *KEYS[:500]], t="PC")
    store = bench.node("P").state.storage.store
    uncommitted = store.count_in(0)
    bench.hold("B", "P", "ACK")
    bench.advance(600)
    assert (store.count_in(0), store.count_in(1)) == (uncommitted, 0)


def test_busy_node_that_is_short_of_memory_expires_keys_at_full_speed():
    bench = loaded()
    state = bench.node("P").state
    state.storage.limit_bytes = state.storage.used_bytes // 2
    make_busy(bench)
    while state.stats.expired == 1:
        bench.advance(1)
    bench.advance(10)
    assert state.stats.expired > 2 * expiration.RECLAIMED_AT_ONCE


def test_busy_node_answers_a_count_at_once_beside_a_few_hundred_expired_keys():
    bench = loaded(KEYS[:500])
    make_busy(bench)
    bench.advance(TTL_MS)
    ask = survey(bench, "P", mode=wire.SCAN_COUNT, prefix="session:")
    assert (left(ask), ask.value[5]) == ([], 0)


@pytest.mark.parametrize("prefix", [b"", prefix_of("other")])
def test_mass_expiry_does_not_hold_up_a_scan_that_has_no_keys_to_look_at(prefix):
    bench = loaded()
    make_busy(bench)
    bench.advance(TTL_MS + 10)
    assert left(survey(bench, "P", prefix=prefix)) == []
    assert left(survey(bench, "P")) == [0, 1]
